//! Decides, as the leader, whether another member keeps up with the log.
//!
//! A member that is catching up responds like any other. But it loses an election, and a majority that needs it commits
//! nothing. So a leader that has the choice neither hands over to such a member, nor gives up a voter in its favor.
//!
//! The lag is measured in time, because a number of entries says nothing about their size or about the member's link.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::latency::is_responding;
use super::silence::OBSERVE_INTERVAL;
use crate::cluster::node::{Node, confirmed};
use crate::cluster::raft::Metrics;
use crate::shard::member::MemberId;

/// How long a request waits for members to catch up. It is half of a client's default timeout.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// A member that keeps up may lag by this many of its writes: the one in progress, the next, and one to spare.
const WRITES_BEHIND_MAX: u32 = 3;

/// Measures the lag of every other member. A leader calls this regularly.
pub fn observe(node: &Node) {
    let metrics = node.metrics();
    for (&id, _) in metrics.membership_config.nodes().filter(|(id, _)| **id != node.context.id) {
        lag(node, &metrics, id);
    }
}

/// Returns whether `member` would have the whole log before the others give up waiting for it to take over.
pub fn is_caught_up(node: &Node, member: MemberId) -> bool {
    if member == node.context.id {
        return true;
    }
    let store_us = node.reports.contact(member).current().and_then(|it| it.latency.store_us);
    let write = Duration::from_micros(store_us.unwrap_or(0));
    let limit = node.silence_limit(member, 1) + WRITES_BEHIND_MAX * write;
    lag(node, &node.metrics(), member).is_some_and(|lag| lag < limit)
}

/// Waits until a majority of `members` has all that is committed now, and keeps up. If that takes too long, returns one
/// that is behind.
pub async fn wait_for_majority(node: &Node, members: &BTreeSet<MemberId>) -> Result<(), MemberId> {
    // A burst that has just been committed does not show in the lag yet.
    let goal = committed(&node.metrics());
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        let metrics = node.metrics();
        let is_ready = |id| {
            confirmed(&metrics, id) >= goal && is_responding(node, id) && is_caught_up(node, id)
        };
        let others = members.iter().copied().filter(|&id| id != node.context.id);
        let behind: Vec<_> = others.filter(|&id| !is_ready(id)).collect();
        let has_majority = members.len() - behind.len() > members.len() / 2;
        let awaited = behind.into_iter().max_by_key(|&id| is_responding(node, id));
        match awaited.filter(|_| !has_majority) {
            Some(member) if Instant::now() >= deadline => return Err(member),
            Some(_) => sleep(OBSERVE_INTERVAL).await,
            None => return Ok(()),
        }
    }
}

/// Updates and returns the lag of `member`. It is `None` if the member has yet to catch up for the first time.
fn lag(node: &Node, metrics: &Metrics, member: MemberId) -> Option<Duration> {
    let mut lag = None;
    node.context.update_peer(member, |peer| {
        lag = peer.lag.observe(confirmed(metrics, member), committed(metrics));
    });
    lag
}

fn committed(metrics: &Metrics) -> u64 {
    metrics.local_committed.map_or(0, |id| id.index)
}
