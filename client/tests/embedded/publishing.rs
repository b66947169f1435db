//! Tests `Client::publish` against a real broker.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use millpond_client::{Error, ErrorCode, Message, Offset, SendReceipt, TopicConfig};

use crate::embedded::start;

#[tokio::test]
async fn concurrent_publishes_share_one_producer() {
    let (_broker, client) = start().await;
    let sent = join_all((0..50).map(|_| client.publish("orders", Message::new("m")))).await;
    let mut sequences = Vec::from_iter(sent.into_iter().map(|it| it.unwrap().sequence.0));
    sequences.sort_unstable();
    assert_eq!(sequences, Vec::from_iter(1..=50));
    assert_eq!(client.topic("orders").await.unwrap().next, Offset(50));
    client.clone().close().await.unwrap();
    assert_eq!(client.publish("orders", Message::new("m")).await, Err(Error::Closed));
}

#[tokio::test]
async fn a_missing_topic_is_not_created_and_works_once_it_exists() {
    let (_broker, client) = start().await;
    for _ in 0..2 {
        let missing = client.publish("ordres", Message::new("m")).await.unwrap_err();
        assert_eq!(missing.code(), Some(ErrorCode::UnknownTopic));
        assert_eq!(client.topic("ordres").await.unwrap_err().code(), missing.code());

        client.ensure_topic("ordres", TopicConfig::default()).await.unwrap();
        let sent = client.publish("ordres", Message::new("m")).await.unwrap();
        assert_eq!(sent.offset, Some(Offset(0)));
        client.delete_topic("ordres", true).await.unwrap();
    }
    assert_eq!(client.close().await, Ok(()));
}

/// Returns the messages per second of `senders` concurrent loops.
async fn rate(senders: usize, send: impl AsyncFn(Message) -> Result<SendReceipt, Error>) -> f64 {
    let started = Instant::now();
    let sending = async |_| {
        let mut sent = 0;
        while started.elapsed() < Duration::from_secs(1) {
            send(Message::new(&[0u8; 128][..])).await.unwrap();
            sent += 1;
        }
        sent
    };
    let sent: u32 = join_all((0..senders).map(sending)).await.into_iter().sum();
    f64::from(sent) / started.elapsed().as_secs_f64()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement: run it with --release and --nocapture"]
async fn publish_is_about_as_fast_as_a_kept_producer() {
    let (_broker, client) = start().await;
    let producer = client.producer("orders").open().await.unwrap();
    for senders in [1, 1_000] {
        let mut ratios = Vec::new();
        for _ in 0..5 {
            let kept = rate(senders, async |message| producer.send(message).await).await;
            let named =
                rate(senders, async |message| client.publish("orders", message).await).await;
            eprintln!("{senders} in flight: kept producer {kept:.0}/s, publish {named:.0}/s");
            ratios.push(named / kept);
        }
        ratios.sort_by(f64::total_cmp);
        eprintln!("{senders} in flight: the median ratio is {:.2}", ratios[2]);
        assert!(ratios[2] > 0.8);
    }
}
