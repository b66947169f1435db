//! Keeps the health reports that the `survey` brings from the other members. Nothing in Raft depends on a report.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::health::Health;
use crate::shard::member::MemberId;
use crate::status::cluster_state::{Contact, ELECTIONS_WINDOW, Report};
use crate::status::packet_loss::PacketCounts;

/// Exchanges that are closer together count once in a streak. The survey is faster around an election.
const STREAK_STEP: Duration = Duration::from_millis(750);
/// The number of round trips that are kept for each member.
const ROUND_TRIPS_KEPT: usize = 5;
/// The number of elections that are remembered.
const ELECTIONS_KEPT: usize = 100;

/// The facts that this member has learned from the others' reports.
pub struct Reports {
    pub own: Health,
    /// The contact with each member, and when its streak last changed.
    contacts: Mutex<HashMap<MemberId, (Contact, Option<Instant>)>>,
    /// When each member's last report arrived.
    heard_at: Mutex<HashMap<MemberId, tokio::time::Instant>>,
    elections: Mutex<Elections>,
}

/// A member's report in JSON, and the measurements of the exchange that brought it.
pub struct Heard {
    pub report: String,
    pub round_trip: Duration,
    pub clock_ahead_ms: i64,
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
            heard_at: Mutex::default(),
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

    /// Returns the term of each recent election, and its age in milliseconds.
    pub fn election_ages(&self) -> Vec<(u64, u64)> {
        self.elections.lock().ages(Instant::now()).collect()
    }

    pub fn contact(&self, id: MemberId) -> Contact {
        let contacts = self.contacts.lock();
        let known = contacts.get(&id).map(|(contact, _)| contact.clone());
        known.unwrap_or_default()
    }

    /// Returns whether a report of the member has arrived within `limit`. An exchange that hangs fails only much later.
    pub fn has_heard_within(&self, id: MemberId, limit: Duration) -> bool {
        let heard_at = self.heard_at.lock().get(&id).copied();
        heard_at.is_some_and(|at| at.elapsed() < limit)
    }

    /// Forgets the members that have left.
    pub fn retain(&self, is_member: impl Fn(&MemberId) -> bool) {
        self.contacts.lock().retain(|id, _| is_member(id));
        self.heard_at.lock().retain(|id, _| is_member(id));
    }

    /// Records the counts of the connection to a member, if one is open.
    pub fn note_packets(&self, id: MemberId, counts: Option<PacketCounts>) {
        if let Some(((contact, _), counts)) = self.contacts.lock().get_mut(&id).zip(counts) {
            contact.loss.note(counts, Instant::now());
        }
    }

    /// Records the outcome of an exchange.
    pub fn note(&self, id: MemberId, outcome: io::Result<Heard>) {
        let decode = |heard: Heard| {
            let report: Report = serde_json::from_str(&heard.report)?;
            io::Result::Ok((report, heard))
        };
        let outcome = outcome.and_then(decode);
        let mut contacts = self.contacts.lock();
        let now = Instant::now();
        let (contact, counted_at) = contacts.entry(id).or_default();
        if contact.error.is_some() != outcome.is_err() {
            contact.streak = 0;
            *counted_at = None;
        }
        if counted_at.is_none_or(|at| now - at >= STREAK_STEP) {
            contact.streak = contact.streak.saturating_add(1);
            *counted_at = Some(now);
        }
        match outcome {
            Err(error) => {
                contact.error = Some(error.to_string());
                contact.round_trips.clear();
            }
            Ok((report, heard)) => {
                if contact.round_trips.len() == ROUND_TRIPS_KEPT {
                    contact.round_trips.pop_front();
                }
                contact.round_trips.push_back(heard.round_trip);
                contact.clock_ahead_ms = heard.clock_ahead_ms;
                let mut elections = self.elections.lock();
                for &(term, age_ms) in &report.elections {
                    elections.add(term, Duration::from_millis(age_ms), now);
                }
                contact.error = None;
                contact.report = Some(Arc::new(report));
                self.heard_at.lock().insert(id, tokio::time::Instant::now());
            }
        }
    }
}

/// Returns how far another clock is ahead at least. It was read between two readings of this machine's clock, so no
/// delay can make it look wrong.
pub fn ahead_ms(other_us: u64, sent_us: u64, received_us: u64) -> i64 {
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
        assert_eq!([70, 100, 105, 109, 139].map(ahead), [-30_000, 0, 0, 0, 30_000]);
    }

    #[test]
    fn an_election_counts_once_and_expires_although_members_repeat_it() {
        let mut elections = Elections::default();
        let start = Instant::now();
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
