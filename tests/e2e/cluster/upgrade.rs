//! A rolling upgrade. The members stand in for two versions by claiming different feature levels.

use millpond_client::{Client, SubscriptionConfig};
use millpond_protocol::call::{RemoveMember, UpgradeCluster};

use super::harness::{Cluster, eventually, text};
use super::{consume, create_orders, publish};

const OLD: u32 = millpond_queue::Level::NEWEST.number();
const NEW: u32 = OLD + 1;

async fn restart_with_level(cluster: &mut Cluster, number: usize, level_max: u32) {
    cluster.stop(number).await;
    cluster.level_max = level_max;
    cluster.start(number).await;
    let address = cluster.address(number);
    let is_current = |member: &millpond_client::MemberView| {
        (&member.address, member.level_max) == (&address, level_max)
    };
    cluster.wait_for("the new version is seen", |view| view.members.iter().any(is_current)).await;
}

async fn level(client: &Client) -> u32 {
    client.cluster_status().await.unwrap().level
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_canary_can_go_back_until_every_member_is_upgraded_and_the_level_is_raised() {
    let mut cluster = Cluster::of_three().await;
    let client = cluster.client().await;
    create_orders(&client, SubscriptionConfig::default()).await;

    // The canary leads for a while, and then returns to the old version.
    restart_with_level(&mut cluster, 2, NEW).await;
    cluster.make_leader(2).await;
    publish(&client, 0..5, 50_000).await;
    eventually("the upgrade is refused", async || match client.upgrade_cluster().await {
        Err(error) if error.to_string().contains(&format!("support level {NEW}")) => Ok(()),
        other => Err(format!("{:?}", other.expect_err("two members are old"))),
    })
    .await;
    restart_with_level(&mut cluster, 2, OLD).await;
    assert_eq!(level(&client).await, OLD);

    for number in 0..3 {
        restart_with_level(&mut cluster, number, NEW).await;
    }
    eventually("a dry run passes", async || client.dry_run(&UpgradeCluster {}).await.map_err(text))
        .await;
    let member = cluster.address(0);
    eventually("a dry run of a removal passes", async || {
        let member = member.clone();
        client.dry_run(&RemoveMember { member }).await.map_err(text)
    })
    .await;
    let status = client.cluster_status().await.unwrap();
    assert_eq!((status.level, status.members.len()), (OLD, 3));
    let upgraded =
        eventually("the level is raised", async || client.upgrade_cluster().await.map_err(text));
    assert_eq!(upgraded.await.level, NEW);
    // Enough for snapshots, so that the level is restored from one.
    publish(&client, 5..65, 50_000).await;
    cluster.wait_for_voters(3).await;

    cluster.stop(1).await;
    cluster.level_max = OLD;
    eventually("the old version is refused", async || {
        match cluster.builder(1).start().await.map_err(text) {
            Err(error) if error.contains(&format!("feature level {NEW}")) => Ok(()),
            other => Err(other.err().expect("the old version must not start")),
        }
    })
    .await;
    cluster.level_max = NEW;
    cluster.start(1).await;
    cluster.make_leader(1).await;
    assert_eq!(level(&client).await, NEW);
    consume(&client, 0..65, 50_000).await;
    cluster.shutdown().await;
}
