//! Schedules on an embedded broker with a manual clock.

use std::time::Duration;

use millpond_broker::EmbeddedBroker;
use millpond_client::{
    Client, ErrorCode, MessageView, Offset, Overlap, RedriveTarget, Reject, Replacement,
    ScheduleSettings, SubscriptionConfig, TopicConfig,
};

use crate::common::{connect, next, subscribe, text};

const HOUR: Duration = Duration::from_secs(3_600);

async fn broker() -> (EmbeddedBroker, Client) {
    let broker = EmbeddedBroker::start_with_manual_clock().await.unwrap();
    let client = connect(&broker).await;
    client.create_topic("orders", TopicConfig::default()).await.unwrap();
    (broker, client)
}

/// Returns the slot of each message in `orders`, and checks that none was published early.
pub async fn slots(client: &Client) -> Vec<jiff::Timestamp> {
    let page = client.peek("orders", Offset(0), 1_000).await.unwrap();
    assert!(!page.more);
    let slot = |message: &millpond_client::PeekedMessage| {
        let (view, _) = MessageView::split(&message.message).unwrap();
        let mut headers = view.headers().flatten();
        let (_, slot) = headers.find(|(name, _)| *name == "mp-scheduled-for").unwrap();
        let slot: jiff::Timestamp = std::str::from_utf8(slot).unwrap().parse().unwrap();
        assert!(slot.as_microsecond() as u64 <= message.published_at.0);
        slot
    };
    page.messages.iter().map(slot).collect()
}

#[tokio::test]
async fn a_weekly_schedule_fires_once_a_week_for_a_year_across_clock_changes_and_restarts() {
    let (mut broker, client) = broker().await;
    // Berlin skips this time on one Sunday, and repeats it on another.
    let settings = ScheduleSettings::new().cron("30 2 * * SUN").time_zone("Europe/Berlin");
    client.create_schedule("report", "orders", settings).await.unwrap();
    client.close().await.unwrap();
    for _ in 0..2 {
        broker.advance(HOUR * 24 * 7 * 27).await.unwrap();
        broker = broker.restart().await.unwrap();
    }
    let client = connect(&broker).await;
    let zone = millpond_broker::internal::calendar::time_zone("Europe/Berlin").unwrap();
    let local: Vec<_> = slots(&client).await.iter().map(|slot| zone.to_datetime(*slot)).collect();
    let report = client.schedule("report").await.unwrap();
    assert_eq!((report.fired, report.dropped_missed), (local.len() as u64, 0));
    // The span may begin or end within the hour by which the offsets differ.
    assert!((53..=55).contains(&local.len()), "{local:?}");
    assert!(
        local.windows(2).all(|pair| (pair[1].date() - pair[0].date()).get_days() == 7),
        "{local:?}"
    );
    for at in local {
        let is_skipped = at.month() == 3 && at.day() > 24;
        assert_eq!((at.hour(), at.minute()), if is_skipped { (3, 0) } else { (2, 30) }, "{at}");
    }
    client.close().await.unwrap();
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_consumer_gets_the_message_of_each_slot_that_is_not_paused_or_overlapping() {
    let (broker, client) = broker().await;
    let settings = ScheduleSettings::new()
        .every(HOUR)
        .overlap(Overlap::Skip)
        .payload("sync")
        .key("k")
        .header("h", "v")
        .priority(7);
    client.create_schedule("sync", "orders", settings).await.unwrap();
    broker.advance(HOUR * 3).await.unwrap();
    let mut consumer = subscribe(&client, "billing", SubscriptionConfig::default()).await;
    let first = next(&mut consumer).await;
    assert_eq!((text(&first), first.key()), ("sync".to_owned(), &b"k"[..]));
    for (name, value) in [("mp-schedule", "sync"), ("mp-priority", "7"), ("h", "v")] {
        assert_eq!(first.header(name), Some(value.as_bytes()));
    }
    first.ack().await.unwrap();

    client.pause_schedule("sync").await.unwrap();
    broker.advance(HOUR * 5).await.unwrap();
    let changed = ScheduleSettings::new().payload("new");
    client.update_schedule("sync", changed).await.unwrap();
    let ran = client.run_schedule_now("sync").await.unwrap();
    let second = next(&mut consumer).await;
    assert_eq!((ran.last_offset, text(&second)), (Some(second.offset()), "new".to_owned()));
    assert_eq!((second.header("mp-run-now"), second.key()), (Some(&b"true"[..]), &b"k"[..]));
    second.ack().await.unwrap();

    client.resume_schedule("sync").await.unwrap();
    broker.advance(HOUR).await.unwrap();
    next(&mut consumer).await.ack().await.unwrap();
    let found = client.schedule("sync").await.unwrap();
    assert_eq!((found.fired, found.dropped_overlap, found.dropped_paused), (2, 2, 5));
    client.delete_schedule("sync").await.unwrap();
    let missing = client.schedule("sync").await.unwrap_err();
    assert_eq!(missing.code(), Some(ErrorCode::OffsetOutOfRange));
    client.close().await.unwrap();
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn more_schedules_than_fit_in_a_commit_all_fire_at_the_same_slot() {
    let (broker, client) = broker().await;
    let create = async |number: usize| {
        let payload = vec![number as u8; if number < 20 { 64 << 10 } else { 1 }];
        let settings = ScheduleSettings::new().cron("@hourly").payload(payload);
        client.create_schedule(&format!("s{number}"), "orders", settings).await.unwrap();
    };
    futures_util::future::join_all((0..300).map(create)).await;
    broker.advance(HOUR).await.unwrap();
    let all = client.schedules(Some("orders")).await.unwrap();
    assert_eq!(all.iter().filter(|one| one.fired == 1).count(), 300);
    assert_eq!(client.topic("orders").await.unwrap().next, Offset(300));
    let huge = ScheduleSettings::new().payload(vec![0; 1 << 20]);
    let refused = client.update_schedule("s0", huge).await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::TooLarge));
    client.close().await.unwrap();
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_edited_copy_of_a_dead_scheduled_message_keeps_the_headers_of_its_schedule() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", SubscriptionConfig::default()).await;
    let settings = ScheduleSettings::new().every(HOUR).payload("typo").header("a", "1");
    client.create_schedule("s", "orders", settings).await.unwrap();
    client.run_schedule_now("s").await.unwrap();
    let edits = [
        Replacement::new().payload("fixed"),
        Replacement::new().headers(vec![("a".to_owned(), "2".into())]),
    ];
    let mut delivery = next(&mut consumer).await;
    for (letter, edit) in (0..).zip(edits) {
        delivery.reject(Reject::new("bad")).await.unwrap();
        let target = RedriveTarget::Subscription;
        client.resend_dead_letter("orders", "billing", Offset(letter), edit, target).await.unwrap();
        delivery = next(&mut consumer).await;
    }
    assert_eq!(text(&delivery), "fixed");
    assert_eq!(
        [delivery.header("mp-schedule"), delivery.header("a")],
        [Some(&b"s"[..]), Some(b"2")]
    );
    delivery.ack().await.unwrap();
    client.close().await.unwrap();
    broker.shutdown().await.unwrap();
}
