//! Every member reclaims disk space, and one that has fallen too far behind gets a copy of the log.

use std::path::Path;

use millpond_client::{Message, SubscriptionConfig};

use super::harness::{Cluster, eventually};
use super::{consume, create_orders, publish};

const MESSAGE_BYTES: usize = 50_000;

pub fn segment_bytes(data: &Path) -> u64 {
    let files = std::fs::read_dir(data.join("log")).unwrap().flatten();
    let segments =
        files.filter(|file| file.path().extension().is_some_and(|extension| extension == "log"));
    segments.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn space_is_reclaimed_while_a_member_is_away_and_it_returns_by_a_copy() {
    let mut cluster = Cluster::empty().await;
    cluster.catch_up_bytes = 1 << 20;
    cluster.found_and_grow(3).await;
    let client = cluster.client().await;
    create_orders(&client, SubscriptionConfig::default()).await;
    // A message that stays keeps the topic from being trimmed, so followers must ask the leader to log what may go.
    let producer = client.producer("orders").open().await.unwrap();
    let delayed = Message { delay_ms: 3_600_000, ..Message::new("for later") };
    producer.send(delayed).await.unwrap();
    cluster.stop(2).await;

    // 12 MB are published and consumed, and 1 MB more is left waiting.
    for first in (1..241).step_by(20) {
        publish(&client, first..first + 20, MESSAGE_BYTES).await;
        consume(&client, first..first + 20, MESSAGE_BYTES).await;
    }
    publish(&client, 241..261, MESSAGE_BYTES).await;
    let is_small = async |number| {
        eventually("space is reclaimed", async || match segment_bytes(&cluster.data(number)) {
            bytes if bytes < 8 << 20 => Ok(()),
            bytes => Err(format!("member {number} has {bytes} bytes of segments")),
        })
        .await;
    };
    tokio::join!(is_small(0), is_small(1));

    cluster.start(2).await;
    cluster.wait_for_voters(3).await;
    cluster.make_leader(2).await;
    consume(&client, 241..261, MESSAGE_BYTES).await;
    let page = client.peek("orders", millpond_client::Offset(0), 1).await.unwrap();
    assert!(page.messages[0].message.ends_with(b"for later"));
    cluster.shutdown().await;
}
