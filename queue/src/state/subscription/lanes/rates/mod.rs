//! The rate per key: a token bucket for each key that was served lately, and the keys that wait for a token.
//!
//! A key whose bucket is empty *rests*: its lanes have no turns, so dispatch never visits it. A `Wake` record ends the
//! rest. A bucket outlives its key's messages, seeks and purges, and is removed only once it is full again.
//!
//! A change of the rule rewrites no bucket, yet each keeps its tokens (`rates/changes.rs`). The rests get their new
//! times in steps, and a key that is not resting keeps its next delivery. Invariants:
//!
//! - Only a key that has members rests. `rests` and `rests_by_time` hold the same entries.
//! - Each bucket has exactly one entry in `expiries`.
//! - While the rule is unchanged, a key that has members and does not rest has a token.

mod changes;

use millpond_protocol::Timestamp;

use self::changes::Changes;
use crate::level::Level;
use crate::record::KeyHash;
use crate::state::subscription::flow::Bucket;
use crate::table::codec::{Decoder, Encoder, join, split};
use crate::table::{Row, Store, Table, TableId};

/// The number of rows that one `Wake` record takes from each order. Replaying a log depends on this value.
const STEP_KEYS_MAX: usize = 512;
/// A full bucket gets a record of its own only after this time, so that one record removes many.
const SWEEP_DELAY_MS: u64 = 60_000;
/// Begins the encoding of a `Usage::Mark`, in place of a time.
const MARK_TAG: u64 = u64::MAX;

/// A time and a key's hash.
type Entry = (Timestamp, u64);

#[derive(Debug)]
pub struct KeyRates {
    /// Derived from the subscription's rules.
    rule: Option<Bucket>,
    pub(super) buckets: Table<KeyHash, Usage>,
    /// When each bucket is next examined for removal.
    pub(super) expiries: Table<Entry, ()>,
    /// When each resting key gets a token.
    pub(super) rests: Table<KeyHash, Timestamp>,
    pub(super) rests_by_time: Table<Entry, ()>,
    /// At most one row: the rests from this one on may have the time that an earlier rule gave them.
    pub(super) outdated_from: Table<Entry, ()>,
    /// At most one row, with the key 0. It exists once the rule has been changed at `Level::Tasks` or later.
    pub(super) changes: Table<u64, Changes>,
}

/// The state of a key's bucket.
#[derive(Copy, Clone, Debug)]
pub enum Usage {
    /// It was written before there were any `Changes`.
    Times { leased_at: Timestamp, full_at_ns: u64 },
    /// The two halves of its mark. A `u128` would make every row larger by its alignment.
    Mark(u64, u64),
}

impl KeyRates {
    /// Creates the tables 33 to 38.
    pub fn new(rule: Option<Bucket>, table: impl Fn(u8) -> TableId, store: &Store) -> Self {
        Self {
            rule,
            buckets: Table::new(table(33), store),
            expiries: Table::new(table(34), store),
            rests: Table::new(table(35), store),
            rests_by_time: Table::new(table(36), store),
            outdated_from: Table::new(table(37), store),
            changes: Table::new(table(38), store),
        }
    }

    /// Follows a change of the subscription's rules.
    pub fn set_rule(&mut self, rule: Option<Bucket>, now: Timestamp, level: Level) {
        let before = std::mem::replace(&mut self.rule, rule);
        if before == rule {
            return;
        }
        if rule.is_none() {
            self.buckets.clear();
            self.expiries.clear();
            self.changes.clear();
        } else if let Some(before) = before.filter(|_| level >= Level::Tasks) {
            let changes = self.changes().unwrap_or(Changes::none(before));
            self.changes.insert(0, changes.ending(before, now));
        }
        self.outdated_from.clear();
        if let Some(first) = self.rests_by_time.first_in(..) {
            self.outdated_from.insert_new(first, ());
        }
    }

    /// Takes a token for a lease. The key must not be resting, and rests if that was its last token.
    pub fn charge(&mut self, key: KeyHash, now: Timestamp) {
        let Some(rule) = self.rule_for(key) else {
            return;
        };
        let before = self.usage(key);
        let usage = self.written(rule, rule.take(self.read(rule, before), 1, now), now);
        let full_at_ns = self.read(rule, Some(usage));
        if before.is_some() {
            self.buckets.replace(key, usage);
        } else {
            self.buckets.insert_new(key, usage);
            self.expiries.insert_new(expiry(full_at_ns, key), ());
        }
        if rule.tokens(full_at_ns, now) == 0 {
            self.begin_rest(key, rule.first_token_at(full_at_ns));
        }
    }

    /// Returns a token to a key that has members. The caller then reviews the key's turn.
    pub fn refund(&mut self, key: KeyHash, now: Timestamp) {
        let Some((rule, usage)) = self.rule_for(key).zip(self.usage(key)) else {
            return;
        };
        let usage = self.written(rule, rule.refund(self.read(rule, Some(usage))), now);
        self.buckets.replace(key, usage);
        self.renew_rest(key, now);
    }

    /// Makes a key rest that is not resting.
    pub fn begin_rest(&mut self, key: KeyHash, until: Timestamp) {
        self.rests.insert_new(key, until);
        self.rests_by_time.insert_new((until, key.0), ());
    }

    /// Ends a key's rest, if it has one.
    pub fn end_rest(&mut self, key: KeyHash) {
        if let Some(until) = self.rests.remove(key) {
            self.rests_by_time.delete((until, key.0));
        }
    }

    /// Ends all rests, because the lanes have lost their members. The buckets stay.
    pub fn end_all_rests(&mut self) {
        self.rests.clear();
        self.rests_by_time.clear();
        self.outdated_from.clear();
    }

    /// Takes one step through the rests that are over or outdated, and returns the keys that no longer rest.
    pub fn wake(&mut self, now: Timestamp) -> Vec<KeyHash> {
        let mut keys = Vec::from_iter(self.rested(now).take(STEP_KEYS_MAX));
        if let Some((from, ())) = self.outdated_from.pop_first_in(..) {
            let mut outdated = self.rests_by_time.keys(from.max((now.next(), 0))..);
            let step = outdated.by_ref().take(STEP_KEYS_MAX);
            keys.extend(step.map(|(_, key)| KeyHash(key)));
            if let Some(next) = outdated.next() {
                self.outdated_from.insert_new(next, ());
            }
        }
        keys.retain(|key| !self.renew_rest(*key, now));
        keys
    }

    /// Makes a key that has members rest until its next token, or not at all. Returns whether it rests.
    fn renew_rest(&mut self, key: KeyHash, now: Timestamp) -> bool {
        self.end_rest(key);
        let until = self.empty_until(key, now);
        until.inspect(|at| self.begin_rest(key, *at)).is_some()
    }

    /// Takes one step in removing the buckets that are full.
    pub fn sweep(&mut self, now: Timestamp) {
        let Some(rule) = self.rule else {
            return;
        };
        for ((_, key), ()) in self.expiries.pop_many(..=(now, u64::MAX), STEP_KEYS_MAX) {
            let key = KeyHash(key);
            let usage = self.usage(key);
            match usage.map(|usage| expiry(self.read(rule, Some(usage)), key)) {
                Some(later) if later.0 > now => self.expiries.insert_new(later, ()),
                Some(_) => self.buckets.delete(key),
                None => {}
            }
        }
    }

    /// Returns whether the rule limits a key. It does not limit the messages without one.
    pub fn limits(&self, key: KeyHash) -> bool {
        self.rule_for(key).is_some()
    }

    pub fn is_resting(&self, key: KeyHash) -> bool {
        self.rests.contains(key)
    }

    pub fn has_rests(&self) -> bool {
        !self.rests.is_empty()
    }

    /// Returns when a key gets its next token, if it has none at `now`.
    pub fn empty_until(&self, key: KeyHash, now: Timestamp) -> Option<Timestamp> {
        let rule = self.rule_for(key)?;
        let full_at_ns = self.full_at_ns(rule, key);
        (rule.tokens(full_at_ns, now) == 0).then(|| rule.first_token_at(full_at_ns))
    }

    /// Returns until when the rate holds back a key that has members, if it does.
    pub fn held_until(&self, key: KeyHash, now: Timestamp) -> Option<Timestamp> {
        self.is_resting(key).then(|| self.empty_until(key, now))?
    }

    /// Returns how many leases a key that has members may get at `now`, once any rest that is over has been ended.
    pub fn allowance(&self, key: KeyHash, now: Timestamp) -> u64 {
        let Some(rule) = self.rule_for(key) else {
            return u64::MAX;
        };
        match rule.tokens(self.full_at_ns(rule, key), now) {
            0 => u64::from(!self.is_resting(key)),
            tokens => tokens,
        }
    }

    /// Returns the highest allowance that a limited key can have.
    pub fn burst(&self) -> u64 {
        self.rule.map_or(u64::MAX, Bucket::burst)
    }

    /// Returns the keys whose rest is over, although no record has ended it.
    pub fn rested(&self, now: Timestamp) -> impl Iterator<Item = KeyHash> {
        let over = self.rests_by_time.keys(..=(now, u64::MAX));
        over.map(|(_, key)| KeyHash(key))
    }

    pub fn rested_count(&self, now: Timestamp) -> u64 {
        self.rests_by_time.count(..=(now, u64::MAX))
    }

    /// Returns when deliveries next need a `Wake` record.
    pub fn wake_at(&self) -> Option<Timestamp> {
        self.rests_by_time.first_in(..).map(|(at, _)| at)
    }

    /// Returns when a `Wake` record is next needed even without consumers: to follow a new rule, or to remove buckets.
    pub fn maintenance_at(&self) -> Option<Timestamp> {
        if !self.outdated_from.is_empty() {
            return Some(Timestamp(0));
        }
        let (at, _) = self.expiries.first_in(..)?;
        Some(at.plus_ms(SWEEP_DELAY_MS))
    }

    /// Panics if an invariant is violated. `has_members` tells whether a key has any.
    pub fn check(&self, rule: Option<Bucket>, has_members: impl Fn(KeyHash) -> bool) {
        assert_eq!(self.rule, rule, "the rate per key follows the rules");
        let mut rests = self.rests.range(..);
        assert!(
            rests.all(|(key, at)| has_members(key) && self.rests_by_time.contains((*at, key.0)))
                && self.rests.len() == self.rests_by_time.len(),
            "a resting key has members, and is in both orders"
        );
        let mut expiring = Vec::from_iter(self.expiries.keys(..).map(|(_, key)| KeyHash(key)));
        expiring.sort_unstable();
        assert!(self.buckets.keys(..).eq(expiring), "each bucket has one expiry");
        assert!(self.outdated_from.len() <= 1 && self.changes.len() <= 1);
    }

    #[cfg(test)]
    pub fn bucket_count(&self) -> u64 {
        self.buckets.len()
    }

    fn rule_for(&self, key: KeyHash) -> Option<Bucket> {
        self.rule.filter(|_| key != KeyHash::NONE)
    }

    fn changes(&self) -> Option<Changes> {
        let table = Some(&self.changes).filter(|table| !table.is_empty())?;
        table.get(0).map(|changes| *changes)
    }

    fn usage(&self, key: KeyHash) -> Option<Usage> {
        self.buckets.get(key).map(|usage| *usage)
    }

    fn full_at_ns(&self, rule: Bucket, key: KeyHash) -> u64 {
        self.read(rule, self.usage(key))
    }

    /// Returns when a bucket is full under `rule`, which is in force. `None` stands for a key that has no row.
    fn read(&self, rule: Bucket, usage: Option<Usage>) -> u64 {
        let Some(changes) = self.changes() else {
            return usage.map_or(0, |usage| usage.full_at_ns(rule));
        };
        let first = changes.first;
        let mark = usage.map_or(0, |usage| match usage {
            Usage::Mark(high, low) => join(high, low),
            Usage::Times { .. } => Changes::none(first).mark(first, usage.full_at_ns(first)),
        });
        changes.full_at_ns(rule, mark)
    }

    /// Reverses [`Self::read`].
    fn written(&self, rule: Bucket, full_at_ns: u64, now: Timestamp) -> Usage {
        let Some(changes) = self.changes() else {
            let leased_at = now;
            return Usage::Times { leased_at, full_at_ns };
        };
        let (high, low) = split(changes.mark(rule, full_at_ns));
        Usage::Mark(high, low)
    }
}

impl Usage {
    /// Returns when a bucket without a mark is full under `rule`. Below `Level::Tasks` it may have been written under
    /// another rule, and the debt of a slow rate must not hold up a faster one.
    fn full_at_ns(self, rule: Bucket) -> u64 {
        match self {
            Self::Times { leased_at, full_at_ns } => full_at_ns.min(rule.empty_at(leased_at)),
            Self::Mark(..) => 0,
        }
    }
}

fn expiry(full_at_ns: u64, key: KeyHash) -> Entry {
    (Timestamp(full_at_ns.div_ceil(1_000)), key.0)
}

impl Row for Usage {
    const PARTITION_ROWS: usize = 1_024;

    fn encode(&self, out: &mut Vec<u8>) {
        match *self {
            Self::Times { leased_at, full_at_ns } => {
                out.fixed(leased_at.0);
                out.number(full_at_ns.wrapping_sub(leased_at.0.wrapping_mul(1_000)));
            }
            Self::Mark(high, low) => {
                for part in [MARK_TAG, high, low] {
                    out.fixed(part);
                }
            }
        }
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let leased_at = match input.fixed()? {
            MARK_TAG => return Some(Self::Mark(input.fixed()?, input.fixed()?)),
            time => Timestamp(time),
        };
        let debt_ns: u64 = input.number()?;
        let full_at_ns = debt_ns.wrapping_add(leased_at.0.wrapping_mul(1_000));
        Some(Self::Times { leased_at, full_at_ns })
    }
}
