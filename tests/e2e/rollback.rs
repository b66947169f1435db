//! A consumer outlives a broker whose data directory is put back from a copy. Its late ack finishes no other message.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use millpond_broker::EmbeddedBroker;
use millpond_client::{Client, Delivery, Subscription, SubscriptionConfig, TopicConfig};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use crate::common::{TIMEOUT, billing, connect, next, publish, start_broker, subscribe, text};
use crate::port::stable_address;

struct Site {
    directory: TempDir,
    listen: SocketAddr,
}

impl Site {
    fn new() -> Self {
        let directory = TempDir::new().unwrap();
        let listen = stable_address();
        Self { directory, listen }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Starts a broker on the directory `name`, once the previous one has closed its socket.
    async fn start(&self, name: &str) -> EmbeddedBroker {
        let deadline = Instant::now() + TIMEOUT;
        while std::net::UdpSocket::bind(self.listen).is_err() && Instant::now() < deadline {
            sleep(Duration::from_millis(10)).await;
        }
        let started = start_broker(|config| {
            config.data = self.path(name);
            config.listen = self.listen;
            config.log.segment_bytes = 1 << 20;
            config.log.spare_segments = 1;
            config.shutdown_grace_ms = 100;
        });
        started.await.unwrap()
    }

    /// Puts the copy back while the consumer holds `old`, and gives the same offset to a new message.
    async fn roll_back(&self, broker: EmbeddedBroker, consumer: &mut Subscription, old: Delivery) {
        broker.shutdown().await.unwrap();
        let broker = self.start("copy").await;
        let client = connect(&broker).await;
        publish(&client, &["new"]).await;
        let new = next(consumer).await;
        assert_eq!((text(&new), new.offset()), ("new".to_owned(), old.offset()));
        assert!(old.ack().await.is_err());
        assert_eq!(billing(&client).await.backlog, 1);
        new.ack().await.unwrap();
        broker.shutdown().await.unwrap();
    }
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().flatten() {
        let from = entry.path();
        let to = to.join(entry.file_name());
        if from.is_dir() {
            copy(&from, &to);
        } else if let Err(error) = std::fs::copy(from, to) {
            // A running broker renames its temporary files.
            assert_eq!(error.kind(), std::io::ErrorKind::NotFound);
        }
    }
}

async fn consumer_of(broker: &EmbeddedBroker) -> (Client, Subscription) {
    let client = connect(broker).await;
    let created = client.create_topic("orders", TopicConfig::default());
    created.await.unwrap();
    let config = SubscriptionConfig { lease_ms: 3_000, ..SubscriptionConfig::default() };
    let consumer = subscribe(&client, "billing", config).await;
    (client, consumer)
}

#[tokio::test]
async fn a_session_in_the_copy_of_a_stopped_broker_is_not_resumed() {
    let site = Site::new();
    let broker = site.start("data").await;
    let (client, mut consumer) = consumer_of(&broker).await;
    broker.shutdown().await.unwrap();
    copy(&site.path("data"), &site.path("copy"));
    let broker = site.start("data").await;
    publish(&client, &["old"]).await;
    let old = next(&mut consumer).await;
    site.roll_back(broker, &mut consumer, old).await;
}

#[tokio::test]
async fn a_session_from_after_the_copy_is_not_mistaken_for_a_new_one() {
    let site = Site::new();
    let broker = site.start("data").await;
    let (client, consumer) = consumer_of(&broker).await;
    consumer.close().await;
    broker.shutdown().await.unwrap();
    copy(&site.path("data"), &site.path("copy"));
    let broker = site.start("data").await;
    publish(&client, &["old"]).await;
    let mut consumer = client.subscribe("orders", "billing").open().await.unwrap();
    let old = next(&mut consumer).await;
    site.roll_back(broker, &mut consumer, old).await;
}

#[tokio::test]
async fn a_consumer_leaves_a_session_in_the_copy_of_a_running_broker() {
    let site = Site::new();
    let broker = site.start("data").await;
    let (client, mut consumer) = consumer_of(&broker).await;
    copy(&site.path("data"), &site.path("copy"));
    publish(&client, &["old"]).await;
    let old = next(&mut consumer).await;
    site.roll_back(broker, &mut consumer, old).await;
}
