//! Rust tasks through a failover.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use millpond_client::{HandlerError, JobPhase, Task, TaskJob, Tasks};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::harness::{Cluster, eventually};
use crate::common::TIMEOUT;

#[derive(Serialize, Deserialize)]
struct Double {
    number: u32,
}

impl Task for Double {
    const NAME: &str = "double";
    type Output = u32;
}

/// No worker has this task.
#[derive(Serialize, Deserialize)]
struct Foreign;

impl Task for Foreign {
    const NAME: &str = "foreign";
    type Output = ();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_keeps_its_jobs_through_a_failover_and_gets_no_foreign_one() {
    let mut cluster = Cluster::of_three().await;
    let client = cluster.client().await;
    let state = Arc::new((AtomicU32::new(0), Semaphore::new(0)));
    let tasks = Tasks::new(Arc::clone(&state)).handle(|job: TaskJob<Double>, state| async move {
        state.0.fetch_add(1, Ordering::Relaxed);
        drop(state.1.acquire().await?);
        Ok::<_, HandlerError>(2 * job.args.number)
    });
    let worker = client.task_worker(tasks).concurrency(4).start();
    let worker = worker.await.unwrap();
    let foreign = client.send(&Foreign).await.unwrap();
    let mut jobs = Vec::new();
    for number in 0..12 {
        jobs.push(client.send(&Double { number }).await.unwrap());
    }
    let runs = || state.0.load(Ordering::Relaxed);
    let is_full = async || (runs() == 4).then_some(()).ok_or(runs().to_string());
    eventually("four jobs run", is_full).await;

    let failover = async {
        let leader = cluster.leader().await;
        cluster.stop(leader).await;
        state.1.add_permits(4);
    };
    let results = futures_util::future::try_join_all(jobs.iter().map(|job| job.result(TIMEOUT)));
    let (results, ()) = tokio::join!(results, failover);

    assert!(results.unwrap().into_iter().eq((0..24).step_by(2)));
    assert_eq!(foreign.status().await.unwrap().state, JobPhase::Ready);
    let stats = worker.stop().await.unwrap();
    assert_eq!((runs(), stats.acked, stats.released), (12, 12, 0));
    client.close().await.unwrap();
    cluster.shutdown().await;
}
