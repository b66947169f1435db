//! Exchanges health reports: every member asks every other one each second, and times the request.
//!
//! Followers ask each other too. That tests the links which only an election would otherwise use, and lets a member
//! without a leader say whom it cannot reach. Nothing that the cluster does depends on a report.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::node::Node;
use super::peer::messages::{Reply, Request};
use super::peer::transport::Lane;
use crate::clock::{Clock, SystemClock};
use crate::cluster_state::{Contact, ELECTIONS_WINDOW, Report};
use crate::health::{Health, PROBE_WAIT};
use crate::shard::member::MemberId;

const INTERVAL: Duration = Duration::from_secs(1);
/// The time limit for one request, unless it probes the disk.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of round trips that are kept for each member.
const ROUND_TRIPS_KEPT: usize = 5;
/// The number of elections that are remembered.
const ELECTIONS_KEPT: usize = 100;

/// The facts that this member has learned from the others' reports.
pub struct Reports {
    own: Health,
    contacts: Mutex<HashMap<MemberId, Contact>>,
    elections: Mutex<Elections>,
}

/// The recent elections by term, and when each stops being recent. Members pass these on, because a leader that keeps
/// crashing would otherwise forget them.
#[derive(Default)]
struct Elections(BTreeMap<u64, Instant>);

impl Reports {
    pub fn new(own: Health) -> Self {
        Self {
            own,
            contacts: Mutex::default(),
            elections: Mutex::default(),
        }
    }

    pub fn note_election(&self, term: u64) {
        let mut elections = self.elections.lock();
        elections.add(term, Duration::ZERO, Instant::now());
    }

    pub fn recent_elections(&self) -> usize {
        self.elections.lock().ages(Instant::now()).count()
    }

    pub fn contact(&self, id: MemberId) -> Contact {
        self.contacts.lock().get(&id).cloned().unwrap_or_default()
    }
}

/// Asks the other members regularly. A silent one does not delay the others.
pub async fn exchange_regularly(node: Arc<Node>) {
    let mut tasks = JoinSet::new();
    let mut asking: HashMap<MemberId, AbortHandle> = HashMap::new();
    loop {
        while tasks.try_join_next().is_some() {}
        asking.retain(|_, task| !task.is_finished());
        let others = others(&node);
        let is_member = |id: &MemberId, _: &mut Contact| others.contains_key(id);
        node.reports.contacts.lock().retain(is_member);
        for (id, address) in others {
            let node = node.clone();
            let exchanging = async move { exchange(&node, id, &address).await };
            asking.entry(id).or_insert_with(|| tasks.spawn(exchanging));
        }
        sleep(INTERVAL).await;
    }
}

/// Has every member that responds probe its disk and report, and waits until the monitor has published that.
pub async fn refresh(node: &Node) {
    let alive = others(node)
        .into_iter()
        .filter(|&(id, _)| node.is_alive(id));
    let exchanges = alive.map(|(id, address)| async move {
        let transport = &node.context.transport;
        let probing = transport.call(id, &address, Lane::Control, &Request::ProbeDisk, &[]);
        let _ = timeout(PROBE_WAIT, probing).await;
        exchange(node, id, &address).await;
    });
    join_all(exchanges).await;
    let _ = node.health.subscribe().changed().await;
}

/// Handles `Request::ProbeDisk`.
pub async fn probe_disk(node: &Node) -> Reply {
    node.reports.own.probe_disk().await;
    Reply::Done
}

/// Handles `Request::Report`.
pub fn respond(node: &Node) -> io::Result<Reply> {
    let mut report = node.reports.own.own_report();
    report.applied = node.metrics().last_applied.map_or(0, |id| id.index);
    report.elections = node.reports.elections.lock().ages(Instant::now()).collect();
    for peer in &node.health.borrow().peers {
        let error = peer.contact.lasting_error().map(str::to_owned);
        let unreachable = error.map(|error| (peer.address.clone(), error));
        report.unreachable.extend(unreachable);
    }
    Ok(Reply::Report(serde_json::to_string(&report)?))
}

/// Returns the peer addresses of the other members.
fn others(node: &Node) -> BTreeMap<MemberId, String> {
    let members = node.metrics().membership_config;
    let others = members.nodes().filter(|(id, _)| **id != node.context.id);
    others.map(|(&id, at)| (id, at.peer.clone())).collect()
}

/// Asks one member for its report, and records the outcome.
async fn exchange(node: &Node, id: MemberId, address: &str) {
    let clock = SystemClock::new();
    let (started, sent_us) = (Instant::now(), clock.wall_us());
    let result = Box::pin(fetch(node, id, address)).await;
    let (round_trip, received_us) = (started.elapsed(), clock.wall_us());

    let mut contacts = node.reports.contacts.lock();
    let contact = contacts.entry(id).or_default();
    let is_same_outcome = contact.error.is_some() == result.is_err();
    contact.streak = match is_same_outcome {
        true => contact.streak.saturating_add(1),
        false => 1,
    };
    let report = match result {
        Ok(report) => report,
        Err(error) => {
            contact.error = Some(error.to_string());
            return contact.round_trips.clear();
        }
    };
    (contact.error, contact.is_old) = (None, report.is_none());
    if let Some(report) = &report {
        if contact.round_trips.len() == ROUND_TRIPS_KEPT {
            contact.round_trips.pop_front();
        }
        contact.round_trips.push_back(round_trip);
        contact.clock_ahead_ms = ahead_ms(report.wall_us, sent_us, received_us);
        let mut elections = node.reports.elections.lock();
        for &(term, age_ms) in &report.elections {
            elections.add(term, Duration::from_millis(age_ms), Instant::now());
        }
    }
    contact.report = report.map(Arc::new);
}

/// Returns `None` if the member can be reached, but its version has no reports.
async fn fetch(node: &Node, id: MemberId, address: &str) -> io::Result<Option<Report>> {
    let transport = &node.context.transport;
    let call = transport.call(id, address, Lane::Control, &Request::Report, &[]);
    match timeout(REQUEST_TIMEOUT, call).await {
        Ok(Ok(Reply::Report(json))) => Ok(Some(serde_json::from_str(&json)?)),
        Ok(Ok(other)) => Err(other.into_error()),
        Ok(Err(error)) if error.kind() == io::ErrorKind::Unsupported => Ok(None),
        Ok(Err(error)) => Err(error),
        Err(_) => Err(io::Error::other(format!(
            "no response from {address} (UDP)"
        ))),
    }
}

/// Returns how far another clock is ahead at least. It was read between two readings of this machine's clock, so no
/// delay can make it look wrong.
fn ahead_ms(other_us: u64, sent_us: u64, received_us: u64) -> i64 {
    let nearest_us = other_us.max(sent_us).min(received_us);
    (other_us / 1_000) as i64 - (nearest_us / 1_000) as i64
}

impl Elections {
    /// Adds an election that a member saw `age` ago. The earliest sighting counts.
    fn add(&mut self, term: u64, age: Duration, now: Instant) {
        let until = now + ELECTIONS_WINDOW.saturating_sub(age);
        let known = self.0.entry(term).or_insert(until);
        *known = until.min(*known);
        if self.0.len() > ELECTIONS_KEPT {
            self.0.pop_first();
        }
    }

    /// Returns the term of each recent election, and its age in milliseconds.
    fn ages(&self, now: Instant) -> impl Iterator<Item = (u64, u64)> {
        let recent = self.0.iter().filter(move |(_, until)| **until > now);
        recent.map(move |(&term, &until)| {
            let age = ELECTIONS_WINDOW.saturating_sub(until - now);
            (term, age.as_millis() as u64)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_response_is_not_mistaken_for_a_wrong_clock() {
        let ahead = |seconds: u64| ahead_ms(seconds * 1_000_000, 100_000_000, 109_000_000);
        assert_eq!(
            [70, 100, 105, 109, 139].map(ahead),
            [-30_000, 0, 0, 0, 30_000]
        );
    }

    #[test]
    fn an_election_counts_once_and_expires_although_members_repeat_it() {
        let (mut elections, start) = (Elections::default(), Instant::now());
        let minute = Duration::from_secs(60);
        elections.add(7, 14 * minute, start);
        elections.add(7, Duration::ZERO, start);
        elections.add(8, Duration::ZERO, start);
        assert_eq!(elections.ages(start).count(), 2);
        elections.add(7, minute, start + 2 * minute);
        let ages: Vec<_> = elections.ages(start + 2 * minute).collect();
        assert_eq!(ages, [(8, 120_000)]);
    }
}
