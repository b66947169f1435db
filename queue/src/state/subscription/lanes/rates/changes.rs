//! Lets the bucket of every key keep its tokens across any number of changes of the rule, without rewriting any.
//!
//! One *count* adds up the tokens that the successive rules have issued to each key. A bucket is stored as its *mark*: the
//! count at which it was empty. Its tokens are the count minus its mark, up to the burst. A burst that has limited them
//! earlier has limited those of an unused key too, so that key's mark is the lowest that any can have.

use millpond_protocol::Timestamp;
use serde::{Deserialize, Serialize};

use crate::state::subscription::flow::{Bucket, nanos};
use crate::table::Row;
use crate::table::codec::{Decoder, Encoder};

/// One token in the units of the count. Even at the slowest rate a unit is less than a nanosecond, so times convert exactly.
const TOKEN: u128 = 1 << 48;
/// The count at time 0. It exceeds every burst, so that no mark is negative.
const FIRST_COUNT: u128 = TOKEN << 32;

/// The sum of all changes of a rate per key. The methods take the rule that is in force since the last one.
#[derive(Copy, Clone, Debug, Serialize, Deserialize)]
pub struct Changes {
    /// The rule before the first change.
    pub first: Bucket,
    last_at: Timestamp,
    /// The count at `last_at`.
    count: u128,
    unused_mark: u128,
}

impl Changes {
    /// Returns the state in which `first` has always been the rule.
    pub fn none(first: Bucket) -> Self {
        Self { first, last_at: Timestamp(0), count: FIRST_COUNT, unused_mark: 0 }
    }

    /// Returns the state after `rule` has been replaced at `now`.
    pub fn ending(self, rule: Bucket, now: Timestamp) -> Self {
        Self {
            last_at: now,
            count: self.count_at(rule, nanos(now)),
            unused_mark: self.unused_mark.max(self.mark(rule, nanos(now))),
            ..self
        }
    }

    /// Returns the mark of a bucket that is full at this time.
    pub fn mark(self, rule: Bucket, full_at_ns: u64) -> u128 {
        let count = self.count_at(rule, full_at_ns);
        count.saturating_sub(u128::from(rule.burst()) * TOKEN)
    }

    /// Reverses [`Self::mark`]. A key that has no bucket has the mark 0.
    pub fn full_at_ns(self, rule: Bucket, mark: u128) -> u64 {
        let full = mark.max(self.unused_mark) + u128::from(rule.burst()) * TOKEN;
        let missing = full.saturating_sub(self.count);
        let wait_ns = missing.saturating_mul(rule.token_ns().into()).div_ceil(TOKEN);
        nanos(self.last_at).saturating_add(wait_ns.try_into().unwrap_or(u64::MAX))
    }

    fn count_at(self, rule: Bucket, at_ns: u64) -> u128 {
        let elapsed_ns = at_ns.saturating_sub(nanos(self.last_at));
        self.count + u128::from(elapsed_ns) * TOKEN / u128::from(rule.token_ns())
    }
}

impl Row for Changes {
    fn encode(&self, out: &mut Vec<u8>) {
        out.value(self);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let changes: Self = input.value()?;
        (changes.first.token_ns() > 0).then_some(changes)
    }
}
