//! A message body is corrupted on disk while the broker runs. The other messages must still be delivered.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use millpond_client::{StartAt, SubscriptionConfig};

use crate::common::{broker_with, next, publish, text};
use crate::health::get;

/// Overwrites the first byte of `text` where it occurs in the log's segments.
pub fn corrupt(data: &Path, text: &str) {
    for entry in fs::read_dir(data.join("log")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|extension| extension != "log") {
            continue;
        }
        let bytes = fs::read(&path).unwrap();
        let mut windows = bytes.windows(text.len());
        if let Some(position) = windows.position(|there| there == text.as_bytes()) {
            let file = fs::OpenOptions::new().write(true).open(&path).unwrap();
            file.write_all_at(b"!", position as u64).unwrap();
            file.sync_all().unwrap();
            return;
        }
    }
    panic!("no segment has {text:?}");
}

/// The corrupt message is leased but never sent. The consumer does not know about it and so never replaces its credit.
#[tokio::test]
async fn a_corrupt_message_is_counted_and_costs_its_consumer_no_credit() {
    let mut data = PathBuf::new();
    let (broker, client) = broker_with(|config| {
        data = config.data.clone();
        config.http = Some(([127, 0, 0, 1], 0).into());
    })
    .await;
    // Publish before subscribing, so that the bodies are not cached.
    publish(&client, &["the first", "the second", "the third"]).await;
    corrupt(&data, "the first");
    client
        .create_subscription("orders", "billing", SubscriptionConfig::default(), StartAt::Earliest)
        .await
        .unwrap();
    let one = client.subscribe("orders", "billing").prefetch(1);
    let mut billing = one.open().await.unwrap();
    for want in ["the second", "the third"] {
        let delivery = next(&mut billing).await;
        assert_eq!(text(&delivery), want);
        delivery.ack().await.unwrap();
    }
    let (_, metrics) = get(broker.broker().http_addr().unwrap(), "/metrics").await;
    let counted = "millpond_damaged_reads_total 1\n";
    assert!(metrics.contains(counted), "{metrics}");
    broker.shutdown().await.unwrap();
}
