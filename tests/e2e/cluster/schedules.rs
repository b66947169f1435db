//! Schedules across a change of leader.

use std::time::Duration;

use millpond_client::{ScheduleSettings, SubscriptionConfig};

use super::create_orders;
use super::harness::{Cluster, eventually, text};
use crate::cron::slots;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_leader_goes_on_with_a_schedule_and_repeats_no_slot() {
    let mut cluster = Cluster::of_three().await;
    let client = cluster.client().await;
    create_orders(&client, SubscriptionConfig::default()).await;
    let settings = ScheduleSettings::new().every(Duration::from_secs(1));
    let created = client.create_schedule("tick", "orders", settings).await.unwrap();
    let fired_more_than = async |count| {
        eventually("a slot fires", async || match client.schedule("tick").await.map_err(text)? {
            found if found.fired > count => Ok(found),
            found => Err(format!("{found:?}")),
        })
        .await
    };
    fired_more_than(0).await;
    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    let after = fired_more_than(fired_more_than(0).await.fired).await;
    let passed_us = after.next_at.unwrap().0 - created.next_at.unwrap().0;
    assert_eq!((after.fired + after.dropped_missed) * 1_000_000, passed_us);
    let paused = client.pause_schedule("tick").await.unwrap();
    let slots = slots(&client).await;
    assert_eq!(slots.len() as u64, paused.fired);
    assert!(slots.is_sorted_by(|one, next| one < next), "{slots:?}");
    client.close().await.unwrap();
    cluster.shutdown().await;
}
