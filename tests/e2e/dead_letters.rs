//! Dead letters: their reasons and headers, listing and purging them, and redrives.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use millpond_client::{
    Client, DeadFilter, DeadLetterView, DeadReason, Delivery, Headers, Message, Nack, Offset,
    RedriveTarget, Reject, StartAt, SubscriptionConfig, Timestamp,
};
use millpond_protocol::frame::FrameType;
use millpond_protocol::hot::{ConsumerCredit, Credit};
use millpond_protocol::limits::{
    DEAD_OFFSETS_MAX, EXTRA_BYTES_MAX, HEADERS_BYTES_ASSURED, KEY_BYTES_MAX, PAYLOAD_BYTES_MAX,
    REASON_BYTES_MAX,
};
use tokio::time::sleep;

use crate::common::{
    TIMEOUT, assert_no_delivery, billing, broker, dead_letters, next, producer, publish,
    quick_retries, subscribe, text, texts, wait_until, wall_us,
};
use crate::raw::Peer;

#[tokio::test]
async fn a_failing_message_is_retried_then_dead_lettered_with_its_reason() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", quick_retries(20, 3)).await;
    publish(&client, &["bad"]).await;
    for attempt in 1..=3 {
        let delivery = next(&mut consumer).await;
        assert_eq!(delivery.attempt(), attempt);
        let reason = format!("no {attempt}");
        delivery.nack(Nack::new(reason)).await.unwrap();
    }
    let page = dead_letters(&client).await;
    assert_eq!(page.len(), 1);
    let letter = &page[0];
    assert_eq!(
        (letter.reason, letter.failures, letter.error.as_str()),
        (DeadReason::MaxAttempts, 3, "no 3")
    );
    assert_eq!(letter.history.len(), 3);

    redrive(&client, DeadFilter::default(), None, RedriveTarget::Subscription).await;
    let delivery = next(&mut consumer).await;
    assert_eq!((text(&delivery).as_str(), delivery.attempt()), ("bad", 1));
    delivery.ack().await.unwrap();
    assert!(dead_letters(&client).await.is_empty());
    broker.shutdown().await.unwrap();
}

/// Both messages are dead-lettered when their session ends. Only the started one is charged a failure.
#[tokio::test]
async fn a_dead_letter_has_only_its_own_failure_history() {
    let (broker, client) = broker().await;
    let config = SubscriptionConfig { max_deliveries: 1, lease_ms: 1_000, ..quick_retries(1, 3) };
    let creating = client.create_subscription("orders", "billing", config, StartAt::Earliest);
    creating.await.unwrap();
    publish(&client, &["begun", "held"]).await;
    let raw = Peer::new(&broker).connect(&broker).await;
    let (mut wire, _) = raw.consumer("billing").await;
    let credit = Credit { max_messages: 2, max_bytes: 1 << 20 };
    for begun in [0, 1] {
        wire.bytes(&ConsumerCredit { credit, begun }.encode()).await;
        if begun == 0 {
            wire.next_of(FrameType::Deliver).await;
        }
    }
    // The message that was never started survives the loss of its consumer, and dies of its next delivery.
    wait_until(&client, |billing| (billing.dead, billing.ready) == (1, 1)).await;
    let mut consumer = client.subscribe("orders", "billing").open().await.unwrap();
    let held = next(&mut consumer).await;
    held.release(Some(Duration::ZERO)).await.unwrap();
    wait_until(&client, |billing| billing.dead == 2).await;
    let page = dead_letters(&client).await;
    let reported = page.iter().map(|one| (one.failures, one.history.len()));
    assert_eq!(reported.collect::<Vec<_>>(), [(1, 1), (0, 0)]);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_message_that_is_always_released_is_dead_lettered_for_max_deliveries() {
    let (broker, client) = broker().await;
    let config = SubscriptionConfig { max_deliveries: 2, ..quick_retries(1, 1) };
    let mut consumer = subscribe(&client, "billing", config).await;
    publish(&client, &["unwanted"]).await;
    for _ in 0..2 {
        let delivery = next(&mut consumer).await;
        delivery.release(Some(Duration::ZERO)).await.unwrap();
    }
    wait_until(&client, |billing| billing.dead == 1).await;
    let page = dead_letters(&client).await;
    let letter = &page[0];
    assert_eq!(
        (letter.reason, letter.failures, letter.error.as_str()),
        (DeadReason::MaxDeliveries, 0, "it was handed out too often without being finished")
    );
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_redrive_moves_only_the_dead_letters_that_match_its_filter() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", quick_retries(1, 1)).await;
    publish(&client, &["rejected", "failed", "failed too", "failed as well"]).await;
    let delivery = next(&mut consumer).await;
    delivery.reject(Reject::new("no")).await.unwrap();
    for _ in 0..3 {
        next(&mut consumer).await.nack(Nack::new("no")).await.unwrap();
    }
    let by_reason = DeadFilter {
        reason: Some(DeadReason::MaxAttempts),
        limit: Some(1),
        ..DeadFilter::default()
    };
    redrive(&client, by_reason, None, RedriveTarget::Subscription).await;
    let delivery = next(&mut consumer).await;
    assert_eq!(text(&delivery), "failed");
    delivery.ack().await.unwrap();
    let left = dead_letters(&client).await;
    assert_eq!(texts(&left), ["rejected", "failed too", "failed as well"]);

    let by_offset = DeadFilter { offsets: vec![left[2].offset], ..DeadFilter::default() };
    redrive(&client, by_offset, None, RedriveTarget::Subscription).await;
    let delivery = next(&mut consumer).await;
    assert_eq!(text(&delivery), "failed as well");
    delivery.nack(Nack::new("again")).await.unwrap();
    let left = dead_letters(&client).await;
    assert_eq!(texts(&left), ["rejected", "failed too", "failed as well"]);
    assert_eq!((left[2].redrives, left[2].failures), (1, 1));
    assert_no_delivery(&mut consumer, Duration::from_millis(50)).await;

    let count = client.purge_dead_letters("orders", "billing", DeadFilter::all()).await.unwrap();
    assert_eq!(count, 3);
    assert!(dead_letters(&client).await.is_empty());
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_redrive_to_the_topic_reaches_every_subscription_as_a_new_message() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", quick_retries(1, 1)).await;
    let mut audit = subscribe(&client, "audit", quick_retries(1, 1)).await;
    publish(&client, &["m"]).await;
    next(&mut audit).await.ack().await.unwrap();
    next(&mut consumer).await.nack(Nack::new("no")).await.unwrap();
    redrive(&client, DeadFilter::default(), None, RedriveTarget::Topic).await;
    for subscription in [&mut audit, &mut consumer] {
        let delivery = next(subscription).await;
        assert_eq!(delivery.offset(), Offset(1));
        assert_eq!((text(&delivery).as_str(), delivery.attempt()), ("m", 1));
        delivery.ack().await.unwrap();
    }
    assert!(dead_letters(&client).await.is_empty());
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_redrive_keeps_to_its_rate_and_can_be_stopped_half_way() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", quick_retries(1, 1)).await;
    let total = 20;
    publish(&client, &["a", "b", "c"]).await;
    publish(&client, &vec!["more"; total as usize - 3]).await;
    for _ in 0..total {
        next(&mut consumer).await.nack(Nack::new("no")).await.unwrap();
    }
    let start = Instant::now();
    let all = DeadFilter::default();
    let job = client
        .redrive("orders", "billing", all, Some(5), RedriveTarget::Subscription)
        .await
        .unwrap();
    assert_eq!(job.total, total);
    for want in ["a", "b", "c"] {
        let delivery = next(&mut consumer).await;
        assert_eq!(text(&delivery), want);
        delivery.ack().await.unwrap();
    }
    // At five per second, the third dead letter comes at least 400 ms after the first.
    assert!(start.elapsed() >= Duration::from_millis(390), "{:?}", start.elapsed());
    let stopped = client.cancel_redrive(job.job).await.unwrap();
    assert!(stopped.cancelled && stopped.done < total, "{stopped:?}");
    let mut redriven = 3;
    while stopped.done > redriven {
        next(&mut consumer).await.ack().await.unwrap();
        redriven += 1;
    }
    assert_no_delivery(&mut consumer, Duration::from_millis(400)).await;
    assert_eq!(dead_letters(&client).await.len() as u64, total - redriven);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_dead_letter_topic_is_read_like_any_other_with_failure_headers() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", quick_retries(1, 2)).await;
    publish(&client, &["bad"]).await;
    let mut published_at = None;
    for n in 1..=2 {
        let delivery = next(&mut consumer).await;
        published_at = Some(delivery.published_at());
        let failed = Nack::new(format!("no {n}")).code(40 + n);
        delivery.nack(failed).await.unwrap();
    }
    let dead = billing(&client).await.dead_letter;
    assert_eq!(dead, "orders.billing.dead");
    client
        .create_subscription(&dead, "watch", SubscriptionConfig::default(), StartAt::Earliest)
        .await
        .unwrap();
    let mut watch = client.subscribe(&dead, "watch").open().await.unwrap();
    let delivery = next(&mut watch).await;
    assert_eq!((text(&delivery).as_str(), delivery.attempt()), ("bad", 1));
    let published_at = published_at.unwrap().to_string();
    for (name, want) in [
        ("mp-dead-reason", "max_attempts"),
        ("mp-dead-error-code", "42"),
        ("mp-dead-error", "no 2"),
        ("mp-dead-topic", "orders"),
        ("mp-dead-offset", "0"),
        ("mp-dead-subscription", "billing"),
        ("mp-dead-failures", "2"),
        ("mp-dead-deliveries", "2"),
        ("mp-dead-releases", "0"),
        ("mp-dead-redrives", "0"),
        ("mp-dead-published-at", published_at.as_str()),
    ] {
        assert_eq!(header(&delivery, name), want, "{name}");
    }
    for name in ["mp-dead-first-attempt-at", "mp-dead-dead-at"] {
        assert!(header(&delivery, name).parse::<u64>().unwrap() > 0, "{name}");
    }
    assert!(!header(&delivery, "mp-dead-consumer").is_empty());
    assert_eq!(header(&delivery, "mp-dead-history").lines().count(), 2);
    assert_eq!(dead_letters(&client).await.len(), 1, "reading must not remove the dead letter");
    let peeked = client.peek(&dead, Offset(0), 10).await.unwrap();
    let mut extra = Headers::new(&peeked.messages[0].extra).map(Result::unwrap);
    assert!(extra.any(|header| header == ("mp-dead-error", &b"no 2"[..])));
    delivery.ack().await.unwrap();
    broker.shutdown().await.unwrap();
}

/// The rejects share a few records, and the broker reads the failures of several dead letters at once.
#[tokio::test]
async fn dead_letters_that_died_together_each_keep_their_own_body_and_error() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", SubscriptionConfig::default()).await;
    let bodies: Vec<_> = (0..200).map(|n| format!("body {n}")).collect();
    publish(&client, &Vec::from_iter(bodies.iter().map(String::as_str))).await;
    let mut deliveries = Vec::new();
    for _ in &bodies {
        deliveries.push(next(&mut consumer).await);
    }
    let error_of = |body: &str| format!("{body} {}", "!".repeat(500));
    let rejects = deliveries.into_iter().rev().map(|delivery| {
        let error = error_of(&text(&delivery));
        delivery.reject(Reject::new(error))
    });
    assert!(join_all(rejects).await.iter().all(Result::is_ok));
    let listed = client.dead_letters("orders", "billing", Offset(0), 50).await;
    let listed = listed.unwrap().letters;
    assert!(listed.len() > 1);
    for letter in listed {
        let body = &bodies[letter.source_offset.0 as usize];
        assert_eq!(letter.error, error_of(body));
    }
    let watch = client.subscribe("orders.billing.dead", "watch");
    let watch = watch.create(SubscriptionConfig::default(), StartAt::Earliest);
    let mut watch = watch.open().await.unwrap();
    for _ in &bodies {
        let delivery = next(&mut watch).await;
        let body = text(&delivery);
        assert_eq!(body, format!("body {}", header(&delivery, "mp-dead-offset")));
        assert_eq!(header(&delivery, "mp-dead-error"), error_of(&body));
        drop(delivery.ack());
    }
    broker.shutdown().await.unwrap();
}

/// Dead letters and redriven copies have no publish record under their topic in which to look up the time.
#[tokio::test]
async fn a_start_time_finds_dead_letters_and_redriven_copies() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", quick_retries(1, 1)).await;
    publish(&client, &["bad", "worse"]).await;
    for _ in 0..2 {
        let delivery = next(&mut consumer).await;
        delivery.reject(Reject::new("no")).await.unwrap();
    }
    let dead = "orders.billing.dead";
    let config = SubscriptionConfig::default;
    client.create_subscription(dead, "watch", config(), StartAt::Earliest).await.unwrap();
    let an_hour_ago = StartAt::Time(Timestamp(wall_us() - 3_600_000_000));
    client.seek(dead, "watch", an_hour_ago).await.unwrap();
    let mut watch = client.subscribe(dead, "watch").open().await.unwrap();
    let seen = [next(&mut watch).await, next(&mut watch).await];
    assert_eq!(seen.each_ref().map(text), ["bad", "worse"]);

    let now = StartAt::Time(Timestamp(wall_us() - 1_000));
    redrive(&client, DeadFilter::default(), None, RedriveTarget::Topic).await;
    client.create_subscription("orders", "audit", config(), now).await.unwrap();
    let mut audit = client.subscribe("orders", "audit").open().await.unwrap();
    let seen = [next(&mut audit).await, next(&mut audit).await];
    assert_eq!(seen.each_ref().map(text), ["bad", "worse"]);
    broker.shutdown().await.unwrap();
}

fn header(delivery: &Delivery, name: &str) -> String {
    let value = delivery.header(name).unwrap_or_else(|| panic!("header {name} is missing"));
    String::from_utf8(value.to_vec()).unwrap()
}

/// A new topic with the same name is a different topic.
#[tokio::test]
async fn a_redrive_is_refused_if_the_source_topic_was_deleted() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", quick_retries(1, 1)).await;
    publish(&client, &["bad"]).await;
    let delivery = next(&mut consumer).await;
    delivery.reject(Reject::new("no")).await.unwrap();
    let deleted = client.delete_subscription("orders", "billing");
    deleted.await.unwrap();
    client.delete_topic("orders", false).await.unwrap();
    let created = client.create_topic("orders", Default::default());
    created.await.unwrap();
    drop(subscribe(&client, "billing", quick_retries(1, 1)).await);
    for target in [RedriveTarget::Subscription, RedriveTarget::Topic] {
        let redriven = client.redrive("orders", "billing", DeadFilter::default(), None, target);
        let error = redriven.await.unwrap_err();
        assert!(error.to_string().contains("publish them again"), "{error}");
    }
    assert_eq!(texts(&dead_letters(&client).await), ["bad"]);
    broker.shutdown().await.unwrap();
}

/// Starts a redrive and waits for it to finish.
async fn redrive(client: &Client, filter: DeadFilter, rate: Option<u32>, target: RedriveTarget) {
    let mut view = client.redrive("orders", "billing", filter, rate, target).await.unwrap();
    let deadline = Instant::now() + TIMEOUT;
    while !view.finished {
        assert!(Instant::now() < deadline, "the redrive did not finish: {view:?}");
        sleep(Duration::from_millis(10)).await;
        view = client.redrive_status(view.job).await.unwrap();
    }
}

#[tokio::test]
async fn dead_letters_of_any_size_can_be_listed_and_peeked() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", quick_retries(1, 1)).await;
    let sizes = [1 << 10, 16 << 20, 5 << 20, 1 << 10, 3 << 20, 2 << 10];
    let producer = producer(&client).await;
    for (fill, size) in (b'a'..).zip(sizes) {
        producer.send(Message::new(vec![fill; size])).await.unwrap();
    }
    let reason = "x".repeat(1_024);
    for _ in sizes {
        let delivery = next(&mut consumer).await;
        delivery.nack(Nack::new(reason.clone())).await.unwrap();
    }
    let found = all_pages(&client).await;
    let lengths: Vec<_> = texts(&found).iter().map(String::len).collect();
    assert_eq!(lengths, sizes);
    assert!(found.iter().all(|letter| letter.error == reason));

    let mut peeked = Vec::new();
    let mut from = Offset(0);
    loop {
        let page = client.peek("orders.billing.dead", from, 1_000);
        let page = page.await.unwrap();
        peeked.extend(page.messages.iter().map(|message| message.message.len()));
        if !page.more {
            break;
        }
        from = page.next;
    }
    assert!(peeked.iter().zip(sizes).all(|(have, size)| *have >= size));
    assert_eq!(peeked.len(), sizes.len());
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_page_of_long_failure_histories_fits_its_frame() {
    let (broker, client) = broker().await;
    drop(subscribe(&client, "billing", quick_retries(0, 10)).await);
    let named = client.subscribe("orders", "billing");
    let mut consumer = named.consumer_name("c".repeat(200)).open().await.unwrap();
    let total = 1_000;
    let mut producer = producer(&client).await;
    for _ in 0..total {
        drop(producer.enqueue(Message::new(vec![b'm'; 1_500])).await.unwrap());
    }
    producer.flush().await.unwrap();
    let reason = "x".repeat(1_024);
    for _ in 0..total * 10 {
        let delivery = next(&mut consumer).await;
        drop(delivery.nack(Nack::new(reason.clone())));
    }
    wait_until(&client, |view| view.dead == total).await;
    let found = all_pages(&client).await;
    assert!(found.iter().map(|letter| letter.offset.0).eq(0..total));
    assert!(found.iter().all(|letter| letter.history.len() == 10));
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_peek_skips_purged_offsets_page_by_page() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", quick_retries(1, 1)).await;
    let total = 1_501;
    let mut producer = producer(&client).await;
    for nth in 0..total {
        drop(producer.enqueue(Message::new(nth.to_string())).await.unwrap());
    }
    producer.flush().await.unwrap();
    for _ in 0..total {
        drop(next(&mut consumer).await.nack(Nack::new("no")));
    }
    wait_until(&client, |view| view.dead == total).await;
    // A purged run at the start of a page is skipped in one step, so the first letter stays.
    for offsets in [1..751, 751..total - 1] {
        let count = offsets.end - offsets.start;
        let offsets = offsets.map(Offset).collect();
        let filter = DeadFilter { offsets, ..DeadFilter::default() };
        let purged = client.purge_dead_letters("orders", "billing", filter);
        assert_eq!(purged.await.unwrap(), count);
    }

    let mut from = Offset(0);
    for (offset, more) in [(0, true), (total - 1, false)] {
        let page = client.peek("orders.billing.dead", from, 10).await.unwrap();
        let found: Vec<_> = page.messages.iter().map(|message| message.offset).collect();
        assert_eq!((found, page.more), (vec![Offset(offset)], more));
        from = page.next;
    }
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn purging_dead_letters_of_a_dead_letter_topic_is_refused_with_the_reason() {
    let (broker, client) = broker().await;
    drop(subscribe(&client, "billing", quick_retries(1, 1)).await);
    let dead = "orders.billing.dead";
    let config = quick_retries(1, 1);
    let creating = client.create_subscription(dead, "readers", config, StartAt::Earliest);
    creating.await.unwrap();
    let purged = client.purge_dead_letters(dead, "readers", DeadFilter::all());
    let error = purged.await.unwrap_err();
    assert!(error.to_string().contains("stay in the topic"), "{error}");
    broker.shutdown().await.unwrap();
}

/// The offsets are limited because the job stores them, and so does every snapshot.
#[tokio::test]
async fn dead_letters_are_chosen_by_a_bounded_number_of_offsets() {
    let (broker, client) = broker().await;
    drop(subscribe(&client, "billing", quick_retries(1, 1)).await);
    let filter = |count| DeadFilter { offsets: vec![Offset(1); count], ..DeadFilter::default() };
    let purged = client.purge_dead_letters("orders", "billing", filter(DEAD_OFFSETS_MAX));
    assert_eq!(purged.await.unwrap(), 0);
    let too_many = filter(DEAD_OFFSETS_MAX + 1);
    let purged = client.purge_dead_letters("orders", "billing", too_many.clone());
    let error = purged.await.unwrap_err();
    assert!(error.to_string().contains("1000 offsets"), "{error}");
    let target = RedriveTarget::Subscription;
    let redriven = client.redrive("orders", "billing", too_many, None, target);
    let error = redriven.await.unwrap_err();
    assert!(error.to_string().contains("1000 offsets"), "{error}");
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn the_largest_message_with_the_longest_history_is_delivered_as_a_dead_letter() {
    let (broker, client) = broker().await;
    let name = "b".repeat(150);
    let failing = client.subscribe("orders", &name).consumer_name("c".repeat(200));
    let failing = failing.create(quick_retries(0, 10), StartAt::Earliest);
    let mut consumer = failing.open().await.unwrap();
    let mut largest = Message::new(vec![7; PAYLOAD_BYTES_MAX]);
    largest.key = vec![8; KEY_BYTES_MAX].into();
    let value = vec![9; HEADERS_BYTES_ASSURED - 7];
    largest.headers.push(("h".to_owned(), value.into()));
    producer(&client).await.send(largest).await.unwrap();
    for _ in 0..10 {
        let nack = Nack::new("x".repeat(REASON_BYTES_MAX)).code(u32::MAX);
        next(&mut consumer).await.nack(nack).await.unwrap();
    }

    let dead = client.subscribe(format!("orders.{name}.dead"), "look");
    let dead = dead.create(SubscriptionConfig::default(), StartAt::Earliest);
    let letter = next(&mut dead.open().await.unwrap()).await;
    assert_eq!(letter.payload().len(), PAYLOAD_BYTES_MAX);
    let reported = letter.headers().filter(|(name, _)| name.starts_with("mp-"));
    let bytes: usize = reported.map(|(name, value)| 6 + name.len() + value.len()).sum();
    assert!((4_100..EXTRA_BYTES_MAX).contains(&bytes), "{bytes} bytes");
    let history = letter.header("mp-dead-history").unwrap();
    assert_eq!(history.iter().filter(|&&byte| byte == b'\n').count(), 10);
    letter.ack().await.unwrap();
    broker.shutdown().await.unwrap();
}

/// Returns every dead letter of `billing`, reading page by page.
async fn all_pages(client: &Client) -> Vec<DeadLetterView> {
    let mut found = Vec::new();
    let mut from = Offset(0);
    loop {
        let page = client.dead_letters("orders", "billing", from, 1_000);
        let page = page.await.unwrap();
        found.extend(page.letters);
        if !page.more {
            return found;
        }
        assert!(page.next > from, "each page must advance");
        from = page.next;
    }
}
