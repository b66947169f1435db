//! Pauses the broker for seconds with SIGSTOP, as swapping or a suspended machine would.

use std::time::Duration;

use millpond_client::{
    Client, Delivery, Error, Message, StartAt, Subscription, SubscriptionConfig, TopicConfig,
};
use tokio::time::timeout;

use crate::machine::world::World;

/// One pause below the client's idle timeout, and one above.
const PAUSES_S: [u64; 2] = [3, 8];
/// Short enough to expire during a pause.
const LEASE_MS: u64 = 2_000;
const TIMEOUT: Duration = Duration::from_secs(20);

#[test]
#[ignore = "needs root and a dedicated machine; .ci/machine runs it"]
fn a_pause_of_seconds_loses_and_duplicates_nothing() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut world = World::new(dir.path().join("data"), 1);
    let mut pauses = 0;
    for seconds in PAUSES_S {
        world.load_for_a_while();
        let (client, subscription, held) =
            world.with_client(async |client| lease_one(client).await);
        world.pause(Duration::from_secs(seconds));
        pauses += 1;
        world.load(Duration::from_millis(200));
        world.with_client(async |_| settle_or_again(client, subscription, held).await);
    }
    world.finish_and_check();
    println!("durability: standstills {pauses}");
}

/// Publishes one message and receives it under a short lease.
async fn lease_one(client: Client) -> (Client, Subscription, Delivery) {
    // The topic already exists on later calls.
    let _ = client.create_topic("leased", TopicConfig::default()).await;
    let config = SubscriptionConfig { lease_ms: LEASE_MS, ..SubscriptionConfig::default() };
    let subscribing = client.subscribe("leased", "short");
    let opened = subscribing.create(config, StartAt::Earliest).open().await;
    let mut subscription = opened.expect("a consumer");
    let producer = client.producer("leased").open().await.expect("a producer");
    let sent = producer.send(Message::new("once")).await;
    sent.expect("an acknowledgement");
    let held = next(&mut subscription).await.expect("a delivery");
    (client, subscription, held)
}

/// Acks the held delivery. Either that succeeds, or the lease was lost and the message must be redelivered.
async fn settle_or_again(client: Client, mut subscription: Subscription, held: Delivery) {
    let offset = held.offset();
    match held.ack().await {
        Ok(()) => {}
        Err(Error::LeaseLost { .. }) => {
            let again = next(&mut subscription).await.expect("a redelivery");
            assert_eq!(again.offset(), offset);
            assert_eq!(again.attempt(), 1, "a broker pause must not count as an attempt");
            again.ack().await.expect("an acknowledgement");
        }
        Err(error) => panic!("{error}"),
    }
    let view = client.subscription("leased", "short").await.expect("a view");
    assert_eq!((view.backlog, view.dead), (0, 0), "{view:?}");
    subscription.close().await;
}

async fn next(subscription: &mut Subscription) -> Option<Delivery> {
    let next = timeout(TIMEOUT, subscription.next()).await;
    next.ok()??.ok()
}
