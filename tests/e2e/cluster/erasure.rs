//! Every member erases finished messages from its files, also while another member is away.

use std::path::Path;

use millpond_client::{Message, Offset, SubscriptionConfig};

use super::harness::{Cluster, eventually};
use super::{consume, create_orders, payload, publish};

fn is_in_log(data: &Path, text: &str) -> bool {
    let files = std::fs::read_dir(data.join("log")).unwrap().flatten();
    // A file that has just been deleted may have been replaced by one that is not listed, so it counts as holding the text.
    files.into_iter().any(|file| {
        let Ok(bytes) = std::fs::read(file.path()) else {
            return true;
        };
        let blocks = bytes.chunks(4096).filter(|block| **block != [0; 4096]);
        String::from_utf8_lossy(&blocks.collect::<Vec<_>>().concat()).contains(text)
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finished_messages_leave_every_member_and_one_that_was_away_returns_without_them() {
    let mut cluster = Cluster::empty().await;
    cluster.erase_within_ms = 10_000;
    cluster.found_and_grow(3).await;
    let client = cluster.client().await;
    create_orders(&client, SubscriptionConfig::default()).await;
    let producer = client.producer("orders").open().await.unwrap();
    let delayed = Message { delay_ms: 3_600_000, ..Message::new("for later") };
    producer.send(delayed).await.unwrap();
    publish(&client, 1..4, 0).await;
    let finished = payload(2, 0);
    let becomes = async |cluster: &Cluster, number, expected| {
        eventually("the files are as expected", async || {
            let is_expected = is_in_log(&cluster.data(number), &finished) == expected;
            is_expected.then_some(()).ok_or(format!("member {number}"))
        })
        .await;
    };
    becomes(&cluster, 2, true).await;
    cluster.stop(2).await;
    consume(&client, 1..4, 0).await;
    publish(&client, 4..6, 0).await;
    becomes(&cluster, 0, false).await;
    becomes(&cluster, 1, false).await;

    cluster.start(2).await;
    becomes(&cluster, 2, false).await;
    cluster.wait_for_voters(3).await;
    cluster.make_leader(2).await;
    consume(&client, 4..6, 0).await;
    let page = client.peek("orders", Offset(0), 1).await.unwrap();
    assert!(page.messages[0].message.ends_with(b"for later"));
    cluster.shutdown().await;
}
