//! A topic's claims: for each idempotency, unique or coalesce key, the message that was last stored with it.
//!
//! A key is stored as a salted 128-bit digest. A row stays in the table until a sweep finds it expired, or the next
//! message with its key replaces it. There is no index by expiry, which would double the cost of every publish.
//!
//! An expired row makes no message a repeat. It stays while its message is kept, so that the key still finds that.
//!
//! Random digests spread new rows over all pages, so that every publish reads one once the table outgrows its memory.
//! The libraries therefore generate UUIDs of version 7, which begin with a time. From `Level::Causes` on, the digest of
//! such a key begins with that time too, so new rows share the last few pages however many claims there are.

mod coalesce;
mod outbox_rows;
mod sends;

use std::collections::BTreeSet;
use std::hash::Hasher;

use millpond_protocol::{Offset, Timestamp};
use siphasher::sip128::{Hasher128, SipHasher13};

use self::outbox_rows::OutboxRows;
use super::Topic;
use crate::level::Level;
use crate::state::pins::Pins;
use crate::table::codec::{Decoder, Encoder};
use crate::table::{Owner, Row, Store, Table, TableId};

/// A table is not swept for its growth until it has this many rows.
const SWEPT_ROWS_MIN: u64 = 4_096;
/// A row that is kept only for its message is examined again after its topic's history, within these limits.
const RECHECK_MS_MIN: u64 = 3_600_000;
const RECHECK_MS_MAX: u64 = 24 * 3_600_000;
/// The bits of a digest that remain for the hash after a time of 48 bits.
const HASH_BITS: u32 = 80;

#[derive(Debug)]
pub struct Claims {
    pub(crate) rows: Table<u128, Claim>,
    pub(crate) outbox: OutboxRows,
    /// Publishers do not know the salt, so they cannot choose keys with the same digest.
    salt: (u64, u64),
    pub sweep: Sweep,
    /// Volatile: the topic's next offset at the last start. A lease of an earlier message may have been lost.
    pub next_at_start: u64,
    /// Volatile: a publish that is admitted and not applied yet may replace a delayed message.
    pub is_replacement_admitted: bool,
    /// Volatile: the digests of the coalesce keys with which such publishes may store a message.
    pub admitted_keys: BTreeSet<u128>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    pub offset: u64,
    pub expires_at: Timestamp,
    /// The claim holds only while its message is unfinished.
    pub is_unique: bool,
    /// For a coalesce key, the time from the message's [deadline](Self::deadline) to `expires_at`. Otherwise 0.
    pub overtime_ms: u32,
}

/// The schedule of the passes that remove expired rows. Volatile.
///
/// A pass reads the whole table. The next one is due when every row that it kept has expired, or when the table has
/// doubled and some row has expired. So a row is read about twice, and the table stays within twice its needed size.
#[derive(Debug, Default)]
pub struct Sweep {
    /// The digest at which the pass in progress continues.
    pub cursor: Option<u128>,
    /// The number of rows that the last pass kept, and their latest expiry. Without any, those of the next new row.
    pub kept: u64,
    pub kept_until: Timestamp,
    /// No row expires before this time.
    pub earliest: Timestamp,
}

impl Claims {
    /// Creates the owner's tables 7, and 33 to 35.
    pub fn new(owner: Owner, salt: (u64, u64), store: &Store) -> Self {
        Self {
            rows: Table::new(TableId(owner, 7), store),
            outbox: OutboxRows::new(owner, store),
            salt,
            sweep: Sweep::default(),
            next_at_start: 0,
            is_replacement_admitted: false,
            admitted_keys: BTreeSet::new(),
        }
    }

    #[inline]
    pub fn digest(&self, key: &[u8]) -> u128 {
        salted_digest(self.salt, key)
    }

    /// Returns the digest under which a key's claim is stored from `Level::Causes` on.
    #[inline]
    fn ordered_digest(&self, key: &[u8]) -> u128 {
        let digest = self.digest(key);
        let with_time = |ms| u128::from(ms) << HASH_BITS | digest & ((1 << HASH_BITS) - 1);
        time_of_uuid(key).map_or(digest, with_time)
    }

    #[inline]
    fn get(&self, digest: u128) -> Option<Claim> {
        self.rows.get(digest).map(|claim| *claim)
    }

    /// Stores a claim, unless the key belongs to a message at or after `recent`. Returns that message's offset.
    #[inline]
    fn claim(&mut self, digest: u128, claim: Claim, recent: u64) -> Option<u64> {
        if self.rows.is_empty() {
            self.sweep = Sweep::idle();
        }
        match self.rows.get_or_insert(digest, claim) {
            Some(found) if found.offset >= recent => return Some(found.offset),
            Some(_) => self.rows.replace(digest, claim),
            None => {}
        }
        self.sweep.earliest = self.sweep.earliest.min(claim.expires_at);
        None
    }

    /// Returns when the next step of a sweep is due, or `None` if there is nothing to sweep.
    pub fn sweep_at(&self) -> Option<Timestamp> {
        let sweep = &self.sweep;
        let has_doubled = self.rows.len() >= SWEPT_ROWS_MIN.max(2 * sweep.kept);
        let at = match sweep.cursor {
            Some(_) => Timestamp(0),
            None if has_doubled => sweep.earliest,
            None => sweep.earliest.max(sweep.kept_until),
        };
        (!self.rows.is_empty()).then_some(at)
    }
}

impl Topic {
    /// Returns the last claim on a key, which may have ended.
    #[inline]
    pub fn claim_on(&self, key: &[u8]) -> Option<Claim> {
        let claim = self.claims.get(self.digest_of(key));
        claim.or_else(|| self.claim_before_upgrade(key))
    }

    /// Stores a claim, unless the key belongs to a message at or after `recent`. Returns that message's offset.
    #[inline]
    pub fn claim(&mut self, key: &[u8], claim: Claim, recent: u64) -> Option<u64> {
        match self.claim_before_upgrade(key) {
            Some(older) if older.offset >= recent => Some(older.offset),
            _ => self.claims.claim(self.digest_of(key), claim, recent),
        }
    }

    /// Returns when a sweep should examine a row again, or `None` if it should remove the row now.
    pub fn keeps_claim_until(
        &self,
        claim: &Claim,
        now: Timestamp,
        level: Level,
        pins: &Pins,
    ) -> Option<Timestamp> {
        if claim.expires_at > now {
            return Some(claim.expires_at);
        }
        let is_kept = match level {
            // The body of a dead letter, and of a message that was redriven, is pinned.
            Level::Tasks | Level::Outages | Level::Failures | Level::Holds | Level::Successors => {
                self.remembers(claim.offset) || pins.has_body((self.id, Offset(claim.offset)))
            }
            Level::Causes => {
                self.rules.history_ms.is_some_and(|ms| ms > 0) && self.remembers(claim.offset)
            }
            Level::First | Level::Accounting => false,
        };
        is_kept.then(|| now.plus_ms(self.history_ms().clamp(RECHECK_MS_MIN, RECHECK_MS_MAX)))
    }

    #[inline]
    fn digest_of(&self, key: &[u8]) -> u128 {
        match self.ledger {
            Some(_) => self.claims.ordered_digest(key),
            None => self.claims.digest(key),
        }
    }

    /// Returns the claim that a key with a time made below `Level::Causes`, when it had another digest.
    #[inline]
    fn claim_before_upgrade(&self, key: &[u8]) -> Option<Claim> {
        let upgraded_at = self.ledger.as_ref()?.head.counts.since;
        let may_have_one = self.created_at < upgraded_at && time_of_uuid(key).is_some();
        may_have_one.then(|| self.claims.get(self.claims.digest(key)))?
    }
}

impl Sweep {
    /// Returns the schedule of a table in which no row has been seen.
    pub fn idle() -> Self {
        Self { earliest: Timestamp(u64::MAX), ..Self::default() }
    }

    /// Notes a row that the pass in progress keeps.
    pub fn keep(&mut self, expires_at: Timestamp) {
        self.kept += 1;
        self.kept_until = self.kept_until.max(expires_at);
        self.earliest = self.earliest.min(expires_at);
    }
}

/// The first number has `is_unique` in its lowest bit and `overtime_ms` above that, so it is 0 or 1 in older formats.
impl Row for Claim {
    const PARTITION_ROWS: usize = 1_024;
    const HAS_DIGEST_KEYS: bool = true;

    fn encode(&self, out: &mut Vec<u8>) {
        out.number(u64::from(self.overtime_ms) << 1 | u64::from(self.is_unique));
        out.fixed(self.expires_at.0);
        out.number(self.offset);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let first: u64 = input.number()?;
        Some(Self {
            is_unique: first & 1 == 1,
            overtime_ms: (first >> 1).try_into().ok()?,
            expires_at: Timestamp(input.fixed()?),
            offset: input.number()?,
        })
    }
}

#[inline]
fn salted_digest(salt: (u64, u64), bytes: &[u8]) -> u128 {
    let mut hasher = SipHasher13::new_with_keys(salt.0, salt.1);
    hasher.write(bytes);
    hasher.finish128().as_u128()
}

/// Returns the milliseconds with which a key begins, if it has the form of a UUID of version 7 (RFC 9562). The
/// libraries append `@` and a name to the key of a task's job.
#[inline]
fn time_of_uuid(key: &[u8]) -> Option<u64> {
    let is_whole = key.len() == 36 || key.get(36) == Some(&b'@');
    if !is_whole || key[8] != b'-' || key[13..15] != *b"-7" {
        return None;
    }
    let mut digits = key[..8].iter().chain(&key[9..13]);
    digits.try_fold(0, |ms, digit| Some(ms << 4 | u64::from(char::from(*digit).to_digit(16)?)))
}
