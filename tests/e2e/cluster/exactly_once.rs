//! Idempotency keys, and acks that publish, across a change of leader.

use std::collections::BTreeSet;

use millpond_client::{Job, Message, StartAt, TopicConfig};

use super::create_orders;
use super::harness::{Cluster, eventually, text};
use crate::common::{next, quick_retries};
use crate::exactly_once::{next_offset, send_keys};

#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn the_next_leader_knows_the_claims_and_no_output_is_lost_or_doubled() {
    const COUNT: u32 = 200;
    let mut cluster = Cluster::of_three().await;
    let client = cluster.client().await;
    create_orders(&client, quick_retries(1, 100)).await;
    client.create_topic("invoices", TopicConfig::default()).await.unwrap();
    send_keys(&client, (0..COUNT).flat_map(|key| [key, key / 2])).await;

    let handler = async |job: Job| {
        job.send_on_ack("invoices", Message::new(job.payload().clone())).unwrap();
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        Ok::<(), std::io::Error>(())
    };
    let backlog_below = async |limit: u32| {
        eventually("the backlog shrinks", async || {
            let backlog = client.subscription("orders", "billing").await.map_err(text)?.backlog;
            (backlog < u64::from(limit)).then_some(()).ok_or(format!("{backlog} are left"))
        })
        .await;
    };
    let failover = async {
        backlog_below(COUNT).await;
        let leader = cluster.leader().await;
        cluster.stop(leader).await;
        backlog_below(1).await;
    };
    let worker = client.subscribe("orders", "billing").worker().concurrency(8);
    worker.run(handler, failover).await.unwrap();

    assert_eq!(send_keys(&client, [7]).await, [(7, true)]);
    assert_eq!(next_offset(&client, "invoices").await, u64::from(COUNT));
    let invoices =
        client.subscribe("invoices", "print").create(quick_retries(1, 3), StartAt::Earliest);
    let mut invoices = invoices.open().await.unwrap();
    let mut payloads = BTreeSet::new();
    for _ in 0..COUNT {
        let delivery = next(&mut invoices).await;
        assert!(payloads.insert(delivery.payload().clone()));
        drop(delivery.ack_later());
    }
    client.close().await.unwrap();
    cluster.shutdown().await;
}
