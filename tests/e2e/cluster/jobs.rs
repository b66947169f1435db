//! Jobs across a change of leader.

use millpond_client::{BulkActionState, BulkEdit, EditAction, Selection};

use super::create_orders;
use super::harness::{Cluster, eventually, text};
use crate::common::quick_retries;
use crate::edits::{fill, listed, third};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_leader_finishes_a_job() {
    let mut cluster = Cluster::of_three().await;
    let client = cluster.client().await;
    create_orders(&client, quick_retries(3_600_000, 2)).await;
    fill(&client, 300).await;
    let cancel =
        BulkEdit::new("orders", Some("billing"), EditAction::Cancel, third("0,1")).rate_per_s(50);
    let job = client.start_job(&cancel).await.unwrap().job;
    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    let ended =
        eventually("the job ends", async || match client.job_status(job).await.map_err(text)? {
            status if status.state == BulkActionState::Running => Err(format!("{status:?}")),
            status => Ok(status),
        });
    assert_eq!(ended.await.changed, 200);
    assert_eq!(listed(&client, &Selection::all()).await, Vec::from_iter((2..300).step_by(3)));
    client.close().await.unwrap();
    cluster.shutdown().await;
}
