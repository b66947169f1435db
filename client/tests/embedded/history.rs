//! Lists and removes finished messages.

use millpond_client::{
    ErrorCode, Message, MessageOutcome, Offset, PurgeFinished, StartAt, SubscriptionConfig,
    TopicConfig,
};

use super::{drained, start};

#[tokio::test]
async fn finished_messages_are_counted_and_then_removed_in_steps() {
    let (_broker, client) = start().await;
    let topic = TopicConfig { retention_ms: 3_600_000, ..TopicConfig::default() };
    client.ensure_topic("t", topic).await.unwrap();
    let config = SubscriptionConfig::default();
    let created = client.ensure_subscription("t", "s", config, StartAt::Earliest);
    created.await.unwrap();
    let mut producer = client.producer("t").open().await.unwrap();
    let mut subscription = client.subscribe("t", "s").open().await.unwrap();
    for _ in 0..3 {
        let receipt = producer.enqueue(Message::new("x")).await.unwrap();
        receipt.await.unwrap();
        let delivery = subscription.next().await.unwrap().unwrap();
        delivery.ack().await.unwrap();
    }
    drained(&client, "t", "s").await;
    let step = async |purge: &PurgeFinished| {
        let purged = client.purge_finished(purge).await.unwrap();
        let page = client.finished_messages("t", "s", None, None, 10).await;
        let left = Vec::from_iter(page.unwrap().messages.iter().map(|it| it.offset.0));
        (purged.count, purged.next, left)
    };

    let mut purge = PurgeFinished::new("t", "s", &[MessageOutcome::Acked]);
    purge.dry_run = true;
    assert_eq!(step(&purge).await, (3, None, vec![2, 1, 0]));
    purge.dry_run = false;
    purge.limit = Some(2);
    assert_eq!(step(&purge).await, (2, Some(Offset(2)), vec![2]));
    purge.from = Offset(2);
    assert_eq!(step(&purge).await, (1, None, vec![]));

    purge.outcomes.push(MessageOutcome::Purged);
    let refused = client.purge_finished(&purge).await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::Malformed));
}
