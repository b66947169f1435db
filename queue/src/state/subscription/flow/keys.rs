//! The outages of single keys, in a subscription with fair sharing and a circuit breaker.
//!
//! A key that has an outage gets only probes, one at a time, while the other keys are served as usual. The rules that
//! begin and end an outage are in `apply/consume/flow.rs`.
//!
//! Invariant: at most `KEY_OUTAGES_MAX` keys have an outage, and none without fair sharing.

use std::collections::{BTreeMap, BTreeSet};

use millpond_protocol::Timestamp;
use millpond_protocol::control::LeaseName;
use millpond_protocol::rules::SubscriptionRules;
use serde::{Deserialize, Serialize};

use super::Outage;
use crate::record::KeyHash;
use crate::state::subscription::Subscription;
use crate::state::subscription::lanes::Turn;

/// Each dispatch pass steps over these keys. If more fail, the breaker opens for the whole subscription. Records depend
/// on it.
pub const KEY_OUTAGES_MAX: usize = 256;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyBreakers {
    /// The keys of the failures that have counted towards opening the breaker since the last ack.
    pub failing: BTreeSet<KeyHash>,
    pub outages: BTreeMap<KeyHash, Outage>,
}

impl KeyBreakers {
    /// Begins a key's outage, unless it has one. Returns false if too many keys have one.
    pub fn open(&mut self, key: KeyHash, rules: &SubscriptionRules, now: Timestamp) -> bool {
        if self.outages.len() < KEY_OUTAGES_MAX {
            let begin = || Outage::begin(rules, now);
            self.outages.entry(key).or_insert_with(begin);
        }
        self.outages.contains_key(&key)
    }
}

impl Subscription {
    /// Returns the key of an unfinished message, if keys share deliveries fairly and the message has been sorted.
    pub fn fair_key(&self, offset: u64) -> Option<KeyHash> {
        let lanes = self.lanes.as_ref().filter(|_| self.rules.is_fair())?;
        Some(lanes.members.get(offset)?.lane().key)
    }

    pub fn has_key_outages(&self) -> bool {
        !self.flow.keys.outages.is_empty()
    }

    pub fn has_key_outage(&self, key: KeyHash) -> bool {
        self.flow.keys.outages.contains_key(&key)
    }

    /// Returns the key of an unfinished message if that key has an outage.
    pub fn key_in_outage(&self, offset: u64) -> Option<KeyHash> {
        let key = self.has_key_outages().then(|| self.fair_key(offset))??;
        self.has_key_outage(key).then_some(key)
    }

    /// Returns whether a message may be leased as far as its key's outage is concerned.
    pub fn key_outage_admits(&self, offset: u64, now: Timestamp) -> bool {
        self.key_in_outage(offset)
            .is_none_or(|key| self.may_probe(&self.flow.keys.outages[&key], now))
    }

    /// Notes a new lease, which is a probe if its key has an outage.
    pub fn note_key_probe(&mut self, lease: LeaseName, now: Timestamp) {
        if let Some(key) = self.key_in_outage(lease.offset.0)
            && let Some(outage) = self.flow.keys.outages.get_mut(&key)
        {
            outage.begin_probe(lease, now);
        }
    }

    /// Returns the turn of the lane from which a key's probe comes, or `None` if no probe is due. That is the highest
    /// priority with an untried message, or else the lane that has waited longest.
    pub fn key_probe_turn(&self, key: KeyHash, now: Timestamp) -> Option<Turn> {
        let outage = self.flow.keys.outages.get(&key)?;
        let lanes = self.lanes.as_ref().filter(|_| self.may_probe(outage, now))?;
        let row = lanes.keys.get(key)?;
        let turns = row.turns();
        let turns = turns.map(|(turn, lane)| (turn, !lane.main.is_empty()));
        let untried = turns.clone().filter(|(_, is_untried)| *is_untried).min();
        let (turn, _) = untried.or_else(|| turns.min_by_key(|(turn, _)| turn.ticket))?;
        (turn.leases < self.key_leases_max()).then_some(turn)
    }

    /// Returns the turn of the key whose probe has been due longest.
    pub fn most_overdue_key_probe(&self, now: Timestamp) -> Option<Turn> {
        let outages = self.flow.keys.outages.iter();
        let due = outages
            .filter_map(|(key, outage)| Some((outage.probe_at, self.key_probe_turn(*key, now)?)));
        due.min().map(|(_, turn)| turn)
    }

    /// Returns the next time after `now` at which a key's probe comes due.
    pub fn next_key_probe_at(&self, now: Timestamp) -> Option<Timestamp> {
        let outages = self.flow.keys.outages.values();
        let times = outages.map(|outage| outage.probe_at);
        times.filter(|at| *at > now).min()
    }
}
