//! The rows of a topic's claims that belong to coalesce keys. Their digests have other salts than those of other keys.
//!
//! Messages that replace each other form a *series*, and each has a row under its offset. That of the first names the
//! newest, and those of the others name the first. Two lookups thus lead from any of them to the newest. A series
//! belongs to one subscription, or with `None` to the whole topic.
//!
//! Offsets rise within a series, and each message joins it once. A *separate* row names the successor of a message that does
//! not fit: a copy that a job at a lower offset replaces, or a job that an operator has brought back since it was replaced.

use millpond_protocol::{SubscriptionId, Timestamp};

use super::{Claim, Claims, salted_digest};
use crate::level::Level;

/// Added to a message's offset, it gives the key of its separate row.
const SEPARATE: u64 = 1 << 63;

impl Claims {
    /// Returns the last claim on a coalesce key, which may have ended.
    pub fn coalescing(&self, key: &[u8]) -> Option<Claim> {
        self.get(self.key_digest(key))
    }

    /// Claims a coalesce key for a message that is due by `deadline`. The claim expires `overtime_ms` after that.
    pub fn claim_coalescing(
        &mut self,
        key: &[u8],
        offset: u64,
        deadline: Timestamp,
        overtime_ms: u64,
    ) {
        let overtime_ms = u32::try_from(overtime_ms).unwrap_or(u32::MAX);
        let claim = Claim {
            offset,
            expires_at: deadline.plus_ms(overtime_ms.into()),
            is_unique: false,
            overtime_ms,
        };
        self.claim(self.key_digest(key), claim, u64::MAX);
    }

    /// Remembers, at least until `expires_at`, that the message at `new` has replaced the one at `old`.
    pub fn note_replacement(
        &mut self,
        sub: Option<SubscriptionId>,
        old: u64,
        new: u64,
        expires_at: Timestamp,
        level: Level,
    ) {
        // Extending the series of a job that has returned would give its other members a wrong successor.
        let was_replaced = |offset| self.replacement_of(sub, offset).is_some();
        let has_returned = level >= Level::Holds && (was_replaced(old) || was_replaced(new));
        let first = self.link(sub, old).unwrap_or(old).min(old);
        let links: &[_] = if old < new && !has_returned {
            &[(old, first), (new, first), (first, new)]
        } else {
            &[(old | SEPARATE, new)]
        };
        for &(from, offset) in links {
            let link = Claim { offset, expires_at, is_unique: false, overtime_ms: 0 };
            self.claim(self.link_digest(sub, from), link, u64::MAX);
        }
    }

    /// Returns a successor of the message at `offset`, if it was replaced and that is still known. In a series, that is the newest.
    pub fn replacement_of(&self, sub: Option<SubscriptionId>, offset: u64) -> Option<u64> {
        self.link(sub, offset | SEPARATE).or_else(|| self.later_in_series(sub, offset))
    }

    fn later_in_series(&self, sub: Option<SubscriptionId>, offset: u64) -> Option<u64> {
        let newest = match self.link(sub, offset)? {
            first if first < offset => self.link(sub, first)?,
            newest => newest,
        };
        (newest > offset).then_some(newest)
    }

    fn link(&self, sub: Option<SubscriptionId>, offset: u64) -> Option<u64> {
        Some(self.get(self.link_digest(sub, offset))?.offset)
    }

    fn key_digest(&self, key: &[u8]) -> u128 {
        salted_digest((self.salt.0, !self.salt.1), key)
    }

    fn link_digest(&self, sub: Option<SubscriptionId>, offset: u64) -> u128 {
        let owner = sub.map_or(0, |id| (u64::from(id.0) + 1) << 32);
        salted_digest((!self.salt.0, self.salt.1 ^ owner), &offset.to_le_bytes())
    }
}

impl Claim {
    /// Returns the time by which the claimant of a coalesce key was to be due.
    pub fn deadline(&self) -> Timestamp {
        let overtime_us = u64::from(self.overtime_ms) * 1_000;
        Timestamp(self.expires_at.0.saturating_sub(overtime_us))
    }
}
