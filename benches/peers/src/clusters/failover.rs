//! Measures how long a producer waits when Millpond's leader fails or hands over.
//!
//! One producer publishes one message at a time, from before the fault until another member has led for a while.
//! The outage is the longest gap between two acknowledgements. The first acknowledgement after the fault need not end
//! it, because the old leader may have sent that one.

use std::cell::Cell;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use millpond_client::Error;
use millpond_drill::local::Signal;
use serde::Serialize;
use tokio::time::sleep;

use super::millpond::MillpondCluster;
use crate::child::eventually;
use crate::peer::{Peer, Producer};
use crate::servers::millpond::TOPIC;

#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    Kill,
    Stop,
    Transfer,
}

impl Fault {
    pub const ALL: [Self; 3] = [Self::Kill, Self::Stop, Self::Transfer];

    pub fn name(self) -> &'static str {
        match self {
            Self::Kill => "leader killed",
            Self::Stop => "leader paused",
            Self::Transfer => "planned transfer",
        }
    }
}

/// Measures one failover. Restarts the old leader afterwards, and waits until it has caught up.
pub async fn measure(cluster: &mut MillpondCluster, fault: Fault) -> Result<Duration> {
    let leader = cluster.wait_until_caught_up().await?;
    let stored_before = stored(cluster).await?;
    let mut producer = cluster.producer().await?;
    let payload = Bytes::from(vec![0x5a; 1_024]);
    producer.send(payload.clone()).await?.await?;
    let mut acks = vec![Instant::now()];
    let is_over = Cell::new(false);
    let publish = async {
        loop {
            // The last message is sent after the failover, so only the new leader can acknowledge it.
            let is_last = is_over.get();
            producer.send(payload.clone()).await?.await?;
            acks.push(Instant::now());
            if is_last {
                return anyhow::Ok(());
            }
        }
    };
    let disturb = async {
        sleep(BEFORE).await;
        let began = Instant::now();
        depose(cluster, leader, fault).await?;
        sleep(AFTER).await;
        is_over.set(true);
        Ok(began)
    };
    let ((), began) = tokio::try_join!(publish, disturb)?;
    let added = stored(cluster).await?.checked_sub(stored_before);
    ensure!(
        added == Some(acks.len() as u64),
        "{} messages were acknowledged, but the topic grew by {added:?}",
        acks.len()
    );
    if fault != Fault::Transfer {
        cluster.members[leader].kill().await?;
        cluster.members[leader].start(None).await?;
    }
    cluster.wait_until_caught_up().await?;
    outage(fault, began, &acks).context("no publish was acknowledged after the fault")
}

/// Applies the fault to the leader, and waits until another member leads.
async fn depose(cluster: &MillpondCluster, leader: usize, fault: Fault) -> Result<()> {
    let old = &cluster.members[leader];
    match fault {
        Fault::Kill => old.signal(Signal::KILL)?,
        Fault::Stop => old.signal(Signal::STOP)?,
        Fault::Transfer => match cluster.admin.transfer_leader(None).await {
            // The leader may close the connection before its reply arrives. The status below shows the outcome.
            Ok(_) | Err(Error::Ambiguous) => {}
            Err(error) => return Err(error.into()),
        },
    }
    eventually(async || {
        let status = cluster.admin.cluster_status().await?;
        ensure!(status.leader != old.flags.address, "{} still leads", status.leader);
        Ok(())
    })
    .await
}

/// Returns the number of messages that the topic has accepted.
async fn stored(cluster: &MillpondCluster) -> Result<u64> {
    eventually(async || Ok(cluster.admin.topic(TOPIC).await?.next.0)).await
}

/// Returns the longest gap between acknowledgements for a transfer, and otherwise the time from `began` to its end.
fn outage(fault: Fault, began: Instant, acks: &[Instant]) -> Option<Duration> {
    let gaps = acks.windows(2).map(|pair| pair[0]..pair[1]);
    let length = |gap: &Range<Instant>| gap.end - gap.start;
    let longest = gaps.filter(|gap| gap.end > began).max_by_key(length)?;
    Some(match fault {
        Fault::Kill | Fault::Stop => longest.end - began,
        Fault::Transfer => length(&longest),
    })
}

/// How long the producer runs before the fault.
const BEFORE: Duration = Duration::from_millis(300);
/// How long it runs once another member leads.
const AFTER: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_acknowledgement_from_the_old_leader_does_not_end_the_outage() {
        let origin = Instant::now();
        let at = |ms| origin + Duration::from_millis(ms);
        let acks = [0, 5_000, 5_003, 5_903, 5_904].map(at);
        let outage_ms = |fault| outage(fault, at(5_001), &acks).unwrap().as_millis();
        assert_eq!(outage_ms(Fault::Kill), 902);
        assert_eq!(outage_ms(Fault::Transfer), 900);
        assert_eq!(outage(Fault::Stop, at(6_000), &acks), None);
    }
}
