//! Measures clusters of three nodes on loopback: each server's throughput, then Millpond's failover and memory.
//!
//! A cluster is slow to start, so it serves all workloads of a round, each on a new queue.

pub mod failover;
pub mod memory;
mod millpond;
mod nats;
mod rabbitmq;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow};
use tokio::time::sleep;

use self::failover::Fault;
use self::millpond::MillpondCluster;
use self::nats::NatsCluster;
use self::rabbitmq::RabbitMqCluster;
use crate::args::Args;
use crate::http;
use crate::load::{Workload, within};
use crate::measure::Sample;
use crate::peer::{Durability, Peer};
use crate::report::Report;
use crate::servers::nats_batch::Batched;
use crate::servers::{self, DISK_PAUSE, Runs, STOP_MAX, temporary_dir};

/// A server with [`NODES`] nodes. It starts without a queue, and its producers and consumers connect to the leader.
trait Cluster: Peer {
    /// Creates the queue, and waits until the server reports a replica on every node.
    async fn create_queue(&mut self) -> Result<()>;

    async fn delete_queue(&self) -> Result<()>;
}

/// Runs all measurements on the servers that are selected and installed.
pub async fn run_all(args: &Args, report: &mut Report) -> Result<()> {
    servers::nats::choose(&args.nats_server);
    let mut runs = Runs { args, round: 0, report };
    let has_millpond = runs.has_millpond()?;
    let has_nats = runs.has("nats", &args.nats_server.to_string_lossy(), &["--version"]);
    let has_nats_batch = runs.has_nats_batch();
    let has_rabbitmq = runs.has_rabbitmq();
    for round in 1..=args.rounds {
        runs.round = round;
        if has_millpond {
            run::<MillpondCluster>(&mut runs, "millpond", Durability::Strict).await;
        }
        if has_nats {
            run::<NatsCluster>(&mut runs, "nats", Durability::Strict).await;
            run::<NatsCluster>(&mut runs, "nats", Durability::Default).await;
        }
        if has_nats_batch {
            run::<Batched<NatsCluster>>(&mut runs, "nats-batch", Durability::Strict).await;
            run::<Batched<NatsCluster>>(&mut runs, "nats-batch", Durability::Default).await;
        }
        if has_rabbitmq {
            run::<RabbitMqCluster>(&mut runs, "rabbitmq", Durability::Strict).await;
        }
    }
    if has_millpond {
        run_faults(args, report).await;
    }
    Ok(())
}

/// Runs one round of the throughput workloads on a new cluster.
async fn run<C: Cluster>(runs: &mut Runs<'_>, name: &'static str, durability: Durability) {
    let args = runs.args;
    let mut workloads = Workload::THROUGHPUT.into_iter();
    let measured = with_cluster(args, durability, async |cluster: &mut C| {
        for workload in &mut workloads {
            let sample = measure(cluster, workload, args.time()).await;
            runs.record(name, durability, workload, sample);
        }
        Ok(())
    });
    if let Err(error) = measured.await {
        if workloads.len() == 0 {
            runs.report.cluster.add_failure(name, &error);
        }
        for workload in workloads {
            runs.record(name, durability, workload, Err(anyhow!("{error:#}")));
        }
    }
}

async fn measure(
    cluster: &mut impl Cluster,
    workload: Workload,
    time: Duration,
) -> Result<Option<Sample>> {
    within("replicate its queue", START_MAX, cluster.create_queue()).await?;
    let sample = workload.measure(cluster, time).await;
    let deleted = within("delete its queue", START_MAX, cluster.delete_queue()).await;
    sleep(DISK_PAUSE).await;
    sample.and_then(|sample| deleted.map(|()| sample))
}

/// Measures Millpond's memory and each kind of failover, each on a new cluster.
async fn run_faults(args: &Args, report: &mut Report) {
    let results = &mut report.cluster;
    match with_cluster(args, Durability::Strict, memory::measure).await {
        Ok(memory) => results.set_memory(memory),
        Err(error) => results.add_failure("memory", &error),
    }
    if args.failovers == 0 {
        return;
    }
    for fault in Fault::ALL {
        let measured =
            with_cluster(args, Durability::Strict, async |cluster: &mut MillpondCluster| {
                cluster.create_queue().await?;
                for round in 1..=args.failovers {
                    let outage =
                        within("fail over", START_MAX, failover::measure(cluster, fault)).await?;
                    let name = fault.name();
                    let ms = outage.as_millis();
                    eprintln!("round {round}: millpond {name}: {ms} ms");
                    results.add_failover(fault, outage);
                }
                Ok(())
            });
        if let Err(error) = measured.await {
            results.add_failure(fault.name(), &error);
        }
    }
}

/// Starts a cluster in a temporary directory, runs `work` on it, and removes both.
async fn with_cluster<C: Cluster, T>(
    args: &Args,
    durability: Durability,
    work: impl AsyncFnOnce(&mut C) -> Result<T>,
) -> Result<T> {
    let dir = temporary_dir(args)?;
    let starting = Box::pin(C::start(durability, dir.path()));
    let mut cluster = within("start", START_MAX, starting).await?;
    let result = Box::pin(work(&mut cluster)).await;
    let stopped = within("stop", STOP_MAX, cluster.stop()).await;
    drop(dir);
    sleep(DISK_PAUSE).await;
    result.and_then(|value| stopped.map(|()| value))
}

/// Creates a node's own directory.
fn node_dir(dir: &Path, number: usize) -> Result<PathBuf> {
    let dir = dir.join(format!("node{number}"));
    std::fs::create_dir(&dir)?;
    Ok(dir)
}

/// Returns the body of a successful response from a node's monitoring port.
async fn http_get(port: u16, path: &str) -> Result<String> {
    let response = http::send(http::get(format!("127.0.0.1:{port}"), path)).await?;
    anyhow::ensure!(response.status == 200, "{path} failed: {}", response.body);
    Ok(response.body)
}

pub const NODES: usize = 3;
/// Time limit for starting a cluster, and for each later step that is not a workload.
const START_MAX: Duration = Duration::from_secs(240);
