//! Measures each Millpond broker's peak memory under load while a follower is down, and while that one catches up.
//!
//! The load publishes more than the budget, so a broker that kept the missed entries in memory would exceed it.

use std::time::{Duration, Instant};

use anyhow::Result;
use serde::Serialize;
use tokio::time::sleep;

use super::millpond::MillpondCluster;
use super::{Cluster, NODES};
use crate::load::{PREFETCH, consume_and_ack, publish_until, within};
use crate::measure::resident_anon_mib;
use crate::peer::Peer;

#[derive(Serialize)]
pub struct Memory {
    /// The size of the payloads that the follower missed.
    pub missed_mib: f64,
    /// The time from restarting the follower until it had caught up, without load.
    pub catch_up_s: f64,
    pub brokers: Vec<BrokerMemory>,
}

/// One broker's peak resident memory without mapped files.
#[derive(Serialize)]
pub struct BrokerMemory {
    /// The broker's role at the start.
    pub role: &'static str,
    pub budget_mib: f64,
    /// `None` for the follower that is down.
    pub under_load_mib: Option<f64>,
    pub during_catch_up_mib: Option<f64>,
}

pub async fn measure(cluster: &mut MillpondCluster) -> Result<Memory> {
    cluster.create_queue().await?;
    let leader = cluster.wait_until_caught_up().await?;
    let down = (leader + 1) % NODES;
    let follower = (leader + 2) % NODES;
    let mut budgets = Vec::new();
    for member in &cluster.members {
        budgets.push(member.budget_bytes().await?);
    }

    cluster.members[down].kill().await?;
    let loading = Box::pin(load(cluster, budgets[leader]));
    let (messages, under_load) =
        with_peaks(cluster, within("finish", LOAD_MAX * 5, loading)).await?;
    eprintln!("millpond memory: {messages} messages published while a follower was down");

    let restarted = Instant::now();
    cluster.members[down].start(None).await?;
    let (_, during_catch_up) = with_peaks(cluster, cluster.wait_until_caught_up()).await?;
    let roles = [(leader, "leader"), (follower, "follower"), (down, "follower that was down")];
    let brokers = roles.map(|(index, role)| BrokerMemory {
        role,
        budget_mib: budgets[index] / MIB,
        under_load_mib: under_load[index],
        during_catch_up_mib: during_catch_up[index],
    });
    Ok(Memory {
        missed_mib: messages as f64 * PAYLOAD_BYTES as f64 / MIB,
        catch_up_s: restarted.elapsed().as_secs_f64(),
        brokers: brokers.into(),
    })
}

/// Publishes twice the budget, or for [`LOAD_MAX`], while a consumer acks. Returns the number of messages.
async fn load(cluster: &MillpondCluster, budget_bytes: f64) -> Result<u64> {
    let mut producer = cluster.producer().await?;
    let mut consumer = cluster.consumer(PREFETCH).await?;
    let messages_max = 2 * budget_bytes as u64 / PAYLOAD_BYTES as u64;
    let is_enough = |sent, elapsed| sent >= messages_max || elapsed >= LOAD_MAX;
    tokio::select! {
        published = publish_until(cluster, &mut producer, PAYLOAD_BYTES, is_enough) => Ok(published?.messages),
        Err(error) = consume_and_ack(cluster, &mut consumer, u64::MAX, LOAD_MAX) => Err(error),
    }
}

/// Runs `work`, and returns its result with the peak memory of each running broker, in MiB.
async fn with_peaks<T>(
    cluster: &MillpondCluster,
    work: impl Future<Output = Result<T>>,
) -> Result<(T, [Option<f64>; NODES])> {
    let mut work = std::pin::pin!(work);
    let mut peaks = [None; NODES];
    loop {
        for (peak, member) in peaks.iter_mut().zip(&cluster.members) {
            if let Some(pid) = member.pid() {
                *peak = Some(resident_anon_mib(pid)?.max(peak.unwrap_or(0.0)));
            }
        }
        tokio::select! {
            result = &mut work => return Ok((result?, peaks)),
            () = sleep(SAMPLE_INTERVAL) => {}
        }
    }
}

const PAYLOAD_BYTES: usize = 1_024;
const LOAD_MAX: Duration = Duration::from_secs(20);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
const MIB: f64 = 1_048_576.0;
