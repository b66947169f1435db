//! The rules of topics and subscriptions, through the client.

use millpond_client::{
    Error, ErrorCode, Filter, Nack, StartAt, SubscriptionConfig, SubscriptionMode,
    SubscriptionPatch, SubscriptionRules, TopicConfig, TopicRules,
};
use millpond_protocol::control::ConsumerNotice;
use millpond_protocol::frame::FrameType;

use crate::common::{broker, publish};
use crate::raw::{Peer, RawStream};

fn described(text: &str) -> SubscriptionRules {
    SubscriptionRules::new().description(text)
}

#[tokio::test]
async fn rules_are_created_updated_and_kept_by_requests_of_protocol_1() {
    let (broker, client) = broker().await;
    let rules = TopicRules::new().description("Audit events");
    let created = client.create_topic_with("audit", TopicConfig::default(), rules.clone());
    created.await.unwrap();
    assert_eq!(client.topic_details("audit").await.unwrap().rules, rules);
    let removed = client.update_topic_rules("audit", TopicRules::new().description(""));
    removed.await.unwrap();
    assert!(client.topic_details("audit").await.unwrap().rules.is_empty());

    publish(&client, &["before"]).await;
    let config = SubscriptionConfig::default();
    let start = StartAt::Latest;
    let created = client.create_subscription_with("orders", "s", config, start, described("one"));
    assert_eq!(created.await.unwrap().backlog, 0);
    let updated = client.update_rules("orders", "s", described("two"));
    updated.await.unwrap();
    let patch = SubscriptionPatch { max_attempts: Some(3), ..SubscriptionPatch::default() };
    let updated = client.update_subscription("orders", "s", patch);
    updated.await.unwrap();
    let too_long = client.update_rules("orders", "s", described(&"x".repeat(1_025)));
    let code = too_long.await.unwrap_err().code();
    assert_eq!(code, Some(ErrorCode::InvalidPolicy));
    let details = client.subscription_details("orders", "s").await.unwrap();
    assert_eq!(details.rules, described("two"));
    assert_eq!(details.view.config.max_attempts, 3);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_consumer_creates_its_subscription_with_rules_and_leaves_an_existing_one_alone() {
    let (broker, client) = broker().await;
    for text in ["first", "second"] {
        let builder = client.subscribe("orders", "s").rules(described(text));
        builder.open_stream().await.unwrap().close().await;
    }
    let details = client.subscription_details("orders", "s").await.unwrap();
    assert_eq!(details.rules, described("first"));
    assert_eq!(details.view.config.mode, SubscriptionMode::Stream);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_consumer_does_not_open_if_the_filter_would_discard_messages_that_it_asks_for() {
    let (broker, client) = broker().await;
    let only = |condition: &str| SubscriptionRules::new().filter(Filter::new([condition]).unwrap());
    let open = |rules| client.subscribe("orders", "s").rules(rules).open();
    open(only("event=created")).await.unwrap().close().await;
    for wider in [only("event=created,deleted"), SubscriptionRules::new().filter(Filter::default())]
    {
        let Err(Error::PolicyMismatch { differences, .. }) = open(wider).await else {
            panic!("the wider filter was ignored");
        };
        assert_eq!(differences[0].setting, "filter");
    }
    // Both releases start once the filter is widened, whatever else an operator has changed.
    let changes = only("event=created,deleted").rate_per_second(5);
    let patch = SubscriptionPatch { max_attempts: Some(3), ..SubscriptionPatch::default() };
    client.update_subscription_with("orders", "s", patch, changes).await.unwrap();
    for rules in [only("event=deleted,created"), only("event=created"), described("no filter")] {
        open(rules).await.unwrap().close().await;
    }
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn consumers_are_notified_when_the_breaker_opens_and_closes() {
    let (broker, client) = broker().await;
    let rules = SubscriptionRules::new().breaker_codes([69]).breaker_probe_ms(3_600_000);
    let config = SubscriptionConfig::default();
    let start = StartAt::Earliest;
    let created = client.create_subscription_with("orders", "s", config, start, rules);
    created.await.unwrap();
    // These consumers grant no credit, so they get only notices.
    let peer = Peer::new(&broker);
    let raw = peer.connect(&broker).await;
    let (mut early, _) = raw.consumer("s").await;

    publish(&client, &["fails"]).await;
    let mut subscription = client.subscribe("orders", "s").open().await.unwrap();
    let delivery = subscription.next().await.unwrap().unwrap();
    delivery.nack(Nack::new("down").code(69)).await.unwrap();
    let (mut late, _) = raw.consumer("s").await;
    for consumer in [&mut early, &mut late] {
        assert!(pause_reason(consumer).await.contains("circuit breaker"));
    }

    client.resume_subscription("orders", "s").await.unwrap();
    for consumer in [&mut early, &mut late] {
        assert_eq!(pause_reason(consumer).await, "");
    }
}

async fn pause_reason(consumer: &mut RawStream) -> String {
    match consumer.expect(FrameType::ConsumerNotice).await {
        ConsumerNotice::Paused { reason } => reason,
        other => panic!("{other:?}"),
    }
}
