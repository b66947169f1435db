//! Tests the events of a stream's consumer, and its checkpoint, across takeovers, seeks and restarts.

use futures_util::FutureExt;
use millpond_client::{
    Client, Error, Message, Offset, StartAt, StreamCheckpoint, StreamEvent, StreamMessage,
    StreamSubscription, SubscriptionConfig,
};
use tokio::time::timeout;

use super::{TIMEOUT, publish, start};

async fn open(client: &Client) -> StreamSubscription {
    let audit = client.subscribe("orders", "audit");
    audit.create(SubscriptionConfig::default(), StartAt::Earliest).open_stream().await.unwrap()
}

async fn publish_some(client: &Client, count: usize) {
    publish(client, vec![Message::new("order"); count]).await;
}

async fn events(stream: &mut StreamSubscription, count: usize) -> Vec<String> {
    let mut found = Vec::new();
    for _ in 0..count {
        found.push(match timeout(TIMEOUT, stream.next_event()).await.unwrap().unwrap().unwrap() {
            StreamEvent::Activated { from } => format!("from {from}"),
            StreamEvent::Message(message) => message.offset().to_string(),
            StreamEvent::Revoked => "revoked".to_owned(),
        });
    }
    found
}

async fn next(stream: &mut StreamSubscription) -> StreamMessage {
    timeout(TIMEOUT, stream.next()).await.unwrap().unwrap().unwrap()
}

#[tokio::test]
async fn a_takeover_and_a_seek_are_activations_but_a_restart_is_none() {
    let (broker, client) = start().await;
    let mut first = open(&client).await;
    let mut second = open(&client).await;
    publish_some(&client, 3).await;
    assert_eq!(events(&mut first, 3).await, ["from 0", "0", "1"]);
    assert!(second.next_event().now_or_never().is_none());
    first.commit(Offset(1)).await.unwrap();
    first.close().await;
    assert_eq!(events(&mut second, 3).await, ["from 1", "1", "2"]);

    second.seek(StartAt::Offset(Offset(2))).await.unwrap();
    assert_eq!(events(&mut second, 3).await, ["revoked", "from 2", "2"]);
    client.seek("orders", "audit", StartAt::Offset(Offset(2))).await.unwrap();
    assert_eq!(events(&mut second, 3).await, ["revoked", "from 2", "2"]);

    let _broker = broker.restart().await.unwrap();
    publish_some(&client, 1).await;
    assert_eq!(events(&mut second, 1).await, ["3"]);
    client.close().await.unwrap();
    assert_eq!(events(&mut second, 1).await, ["revoked"]);
    assert!(second.next_event().await.is_none());
}

#[tokio::test]
async fn a_checkpoint_refuses_only_the_gap_that_a_consumer_has_committed() {
    let (broker, client) = start().await;
    let mut stream = open(&client).await;
    publish_some(&client, 4).await;
    let mut current = StreamCheckpoint::default();
    assert_eq!(current.try_advance(&next(&mut stream).await), Ok(true));
    let mut stale = current;
    for _ in 0..2 {
        assert_eq!(current.try_advance(&next(&mut stream).await), Ok(true));
    }
    stream.commit(Offset(2)).await.unwrap();
    stream.close().await;

    let _broker = broker.restart().await.unwrap();
    let mut stream = open(&client).await;
    let repeated = next(&mut stream).await;
    assert_eq!(current.try_advance(&repeated), Ok(false));
    let refused = stale.try_advance(&repeated);
    assert!(matches!(refused, Err(Error::StreamGap { committed: Offset(2), .. })), "{refused:?}");
    assert_eq!(stale.next_offset, Offset(1));
    stream.close().await;

    client.purge_topic("orders").await.unwrap();
    publish_some(&client, 1).await;
    assert_eq!(current.try_advance(&next(&mut open(&client).await).await), Ok(true));
    assert_eq!(current.next_offset, Offset(5));
}
