//! Finding messages across topics, running them again and cancelling running ones, through the client.

use std::time::Duration;

use millpond_client::{
    BulkEdit, Client, DeadFilter, Edit, EditAction, EditResult, Error, ErrorCode, FoundMessage,
    LostReason, Message, MessageQuery, MessageState, Nack, Offset, PendingState, RedriveTarget,
    Reject, Selection, StartAt, TopicConfig,
};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::common::{
    TIMEOUT, billing, broker, next, publish, quick_retries, subscribe, text, wait_until,
};

pub fn retained() -> TopicConfig {
    TopicConfig { retention_ms: 3_600_000, ..TopicConfig::default() }
}

pub fn places(found: &[FoundMessage]) -> Vec<(String, u64)> {
    let place = |one: &FoundMessage| (one.topic.clone(), one.offset.0);
    found.iter().map(place).collect()
}

/// Returns all matches from `from` on, read in pages of `limit`.
pub async fn find_all(
    client: &Client,
    query: &MessageQuery,
    mut from: Option<String>,
    limit: u32,
) -> Vec<FoundMessage> {
    let mut found = Vec::new();
    loop {
        let page = client.find_messages(query, from.as_deref(), limit).await;
        let page = page.unwrap();
        assert!(page.messages.len() <= limit as usize);
        found.extend(page.messages);
        from = page.next;
        if from.is_none() {
            return found;
        }
    }
}

pub async fn edit(client: &Client, topic: &str, edit: impl Into<Edit>, offset: u64) -> EditResult {
    let offsets = [Offset(offset)];
    let edited = client.edit_messages(topic, Some("billing"), edit, &offsets);
    edited.await.unwrap()[0].result
}

fn states(found: &FoundMessage) -> Vec<(&str, Option<MessageState>)> {
    let fates = found.subscriptions.iter();
    fates.map(|fate| (&*fate.subscription, fate.explanation.state)).collect()
}

#[tokio::test]
async fn the_id_of_a_sent_message_finds_it() {
    let (_broker, client) = broker().await;
    client.create_topic("mails", retained()).await.unwrap();
    let producer = client.producer("mails").open().await.unwrap();
    for key in ["a", "b", "c"] {
        let message = Message::new("x").with_idempotency_key(key);
        producer.send(message).await.unwrap();
    }
    let id = |offset| client.message_id("mails", Offset(offset));
    let all = MessageQuery::all;
    for (query, expected) in [
        (all().id(id(1).await.unwrap()), Some(Offset(1))),
        (all().id(id(3).await.unwrap()), None),
        (all().idempotency_key("a"), Some(Offset(0))),
        (all(), Some(Offset(2))),
    ] {
        let found = client.find_message(&query).await.unwrap();
        assert_eq!(found.map(|it| it.offset), expected, "{query:?}");
    }
    // The client of 0.3.0 computes an ID, which finds the message under its own.
    let store_id = client.welcome().unwrap().store_id;
    let topic = client.topic("mails").await.unwrap().id;
    let computed = millpond_protocol::message_id::MessageId::new(&store_id, topic, Offset(1));
    let found = client.find_message(&all().id(computed.to_string())).await.unwrap();
    assert_eq!(found.unwrap().id, id(1).await.unwrap());
}

#[tokio::test]
async fn pages_of_any_size_give_every_match_once_and_newest_first() {
    let (broker, client) = broker().await;
    let topics = ["orders", "payments", "mails"];
    let mut producers = Vec::new();
    for topic in &topics[1..] {
        client.create_topic(topic, retained()).await.unwrap();
    }
    for topic in topics {
        producers.push(client.producer(topic).open().await.unwrap());
    }
    // Batches of uneven sizes take turns, so that the topics interleave and messages share their timestamps.
    let mut sent = Vec::new();
    let mut ends = [0; 3];
    for round in 0..20 {
        let nth = round * round % 7 % 3;
        for _ in 0..1 + round * 5 % 23 {
            let key = format!("order-{}", sent.len() % 4);
            sent.push((key.clone(), (topics[nth].to_owned(), ends[nth])));
            ends[nth] += 1;
            let message = Message { key: key.into(), ..Message::new("x") };
            drop(producers[nth].enqueue(message).await.unwrap());
        }
        producers[nth].flush().await.unwrap();
    }
    let newest_first = |is_wanted: &dyn Fn(&str, &str) -> bool| {
        let matches = sent.iter().rev().filter(|(key, at)| is_wanted(key, &at.0));
        Vec::from_iter(matches.map(|(_, at)| at.clone()))
    };
    let by_key = MessageQuery::all().key("order-1");
    let cases = [
        (MessageQuery::all(), newest_first(&|_, _| true)),
        (by_key.clone(), newest_first(&|key, _| key == "order-1")),
        (by_key.topic("mails"), newest_first(&|key, topic| (key, topic) == ("order-1", "mails"))),
    ];
    for (query, expected) in cases {
        assert!(!expected.is_empty());
        for limit in [3, 17, 1_000] {
            let found = find_all(&client, &query, None, limit).await;
            assert_eq!(places(&found), expected, "{query:?} in pages of {limit}");
        }
    }
    let first = client.find_messages(&MessageQuery::all(), None, 1).await;
    let first = first.unwrap();
    assert!(first.examined > 0 && first.remaining > first.examined);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_match_has_its_state_in_each_subscription_and_a_dead_one_outlasts_the_retention() {
    let (broker, client) = broker().await;
    let mut subscription = subscribe(&client, "billing", quick_retries(0, 5)).await;
    let mut audit = subscribe(&client, "audit", quick_retries(0, 5)).await;
    publish(&client, &["order 4711"]).await;
    let query = MessageQuery::all().search("4711");
    let failed = next(&mut subscription).await.nack(Nack::new("timed out"));
    failed.await.unwrap();
    let failed = next(&mut subscription).await.reject(Reject::new("no card"));
    failed.await.unwrap();
    let held = next(&mut audit).await;
    let found = find_all(&client, &query, None, 10).await;
    let leased = Some(MessageState::Leased);
    let dead = Some(MessageState::Dead);
    assert_eq!(places(&found), [("orders".to_owned(), 0)]);
    assert_eq!(states(&found[0]), [("audit", leased), ("billing", dead)]);
    let history = &found[0].subscriptions[1].explanation.history;
    let errors = Vec::from_iter(history.iter().map(|attempt| &*attempt.error));
    assert_eq!(errors, ["timed out", "no card"]);

    held.ack().await.unwrap();
    assert_eq!(client.topic("orders").await.unwrap().first, Offset(1));
    let found = find_all(&client, &query, None, 10).await;
    assert_eq!(states(&found[0])[1], ("billing", dead));

    // A copy that is redriven to the topic has no body of its own, and is found where it has died again.
    let all = DeadFilter::default();
    let to = RedriveTarget::Topic;
    let redriven = client.redrive("orders", "billing", all, None, to).await;
    redriven.unwrap();
    let failed = next(&mut subscription).await.reject(Reject::new("again"));
    failed.await.unwrap();
    next(&mut audit).await.ack().await.unwrap();
    let found = find_all(&client, &query, None, 1).await;
    assert_eq!(places(&found), [("orders".to_owned(), 1)]);
    assert_eq!(states(&found[0])[1], ("billing", dead));
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_bad_cursor_and_a_job_that_runs_messages_again_are_refused() {
    let (broker, client) = broker().await;
    drop(subscribe(&client, "billing", quick_retries(0, 1)).await);
    let all = MessageQuery::all();
    let job = BulkEdit::new("orders", Some("billing"), EditAction::RunAgain, Selection::all());
    let errors = [
        client.find_messages(&all, Some("7"), 1).await.unwrap_err(),
        client.start_job(&job).await.unwrap_err(),
    ];
    for error in errors {
        assert_eq!(error.code(), Some(ErrorCode::Malformed), "{error}");
    }
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_cancelled_message_is_lost_to_its_consumer_and_can_run_again() {
    let (broker, client) = broker().await;
    client.create_topic("kept", retained()).await.unwrap();
    let config = quick_retries(0, 2);
    let created = client.create_subscription("kept", "billing", config, StartAt::Earliest);
    created.await.unwrap();
    let mut subscription = client.subscribe("kept", "billing").open().await.unwrap();
    let producer = client.producer("kept").open().await.unwrap();
    producer.send(Message::new("order")).await.unwrap();

    let running = next(&mut subscription).await;
    let cancelled = edit(&client, "kept", Edit::cancel_running(), 0).await;
    assert_eq!(cancelled, EditResult::Changed);
    let reason = timeout(TIMEOUT, running.must_stop()).await.unwrap();
    assert_eq!(reason, LostReason::Purged);
    let acked = running.ack().await;
    assert!(matches!(acked, Err(Error::LeaseLost { .. })), "{acked:?}");

    for _ in 0..2 {
        let result = edit(&client, "kept", EditAction::RunAgain, 0).await;
        assert_eq!(result, EditResult::Changed);
        let again = next(&mut subscription).await;
        assert_eq!((&*text(&again), again.attempt()), ("order", 1));
        again.ack().await.unwrap();
    }
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_job_that_cancels_running_messages_stops_the_handlers_of_a_worker() {
    let (broker, client) = broker().await;
    let created = subscribe(&client, "billing", quick_retries(0, 2)).await;
    created.close().await;
    publish(&client, &["a", "b"]).await;
    // A handler keeps its sender until it is stopped.
    let (started, mut handlers) = mpsc::unbounded_channel();
    let handler = move |_job| {
        let (alive, stopped) = mpsc::channel::<()>(1);
        started.send(stopped).unwrap();
        async move {
            tokio::time::sleep(Duration::from_secs(3_600)).await;
            drop(alive);
        }
    };
    let cancel_both = async {
        let running = [handlers.recv().await, handlers.recv().await];
        wait_until(&client, |view| view.in_flight == 2).await;
        let leased = Selection::all().state(PendingState::Leased);
        let job = BulkEdit::new("orders", Some("billing"), Edit::cancel_running(), leased);
        let job = client.start_job(&job).await.unwrap().job;
        assert_eq!(client.wait_for_job(job).await.unwrap().changed, 2);
        for stopped in running {
            assert_eq!(stopped.unwrap().recv().await, None);
        }
    };
    let worker = client.subscribe("orders", "billing").worker();
    let stats = timeout(TIMEOUT, worker.concurrency(2).run(handler, cancel_both)).await;
    assert_eq!(stats.unwrap().unwrap().acked, 0);
    let view = billing(&client).await;
    assert_eq!((view.backlog, view.dead), (0, 0));
    broker.shutdown().await.unwrap();
}
