//! Amounts of messages and bytes, and the cache of how much of a topic is unfinished.
//!
//! The cache is volatile and follows from the state alone. Whatever changes which messages are unfinished marks their
//! blocks as stale; `crate::rules::capacity::usage` measures stale blocks again when a figure is needed. A topic that has no
//! limit and is never inspected is never measured.

use std::collections::BTreeMap;
use std::iter::Sum;
use std::ops::{Add, AddAssign, Range, Sub, SubAssign};

use millpond_protocol::{SubscriptionId, TopicConfig};

use crate::state::offsets::set::{CHUNK, OffsetSet};

/// A number of messages and their encoded size.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    pub messages: u64,
    pub bytes: u64,
}

impl Usage {
    /// Returns the usage of `count` messages of `size` bytes each. Size 0 stands for no message.
    pub(crate) fn of(count: u64, size: u64) -> Self {
        Self { messages: count * size.min(1), bytes: count * size }
    }

    /// Returns whether this is more than a topic with this configuration may hold.
    pub(crate) fn exceeds(self, config: &TopicConfig) -> bool {
        config.max_messages.is_some_and(|max| self.messages > max)
            || config.max_bytes.is_some_and(|max| self.bytes > max)
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { messages: self.messages + other.messages, bytes: self.bytes + other.bytes }
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl SubAssign for Usage {
    fn sub_assign(&mut self, other: Self) {
        *self = *self - other;
    }
}

/// Saturates at zero.
impl Sub for Usage {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            messages: self.messages.saturating_sub(other.messages),
            bytes: self.bytes.saturating_sub(other.bytes),
        }
    }
}

impl Sum for Usage {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), Add::add)
    }
}

/// The messages that a block, or a whole topic, must keep.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Needed {
    /// Messages that at least one subscription has not finished; all unhandled ones if there is no subscription.
    pub unfinished: Usage,
    /// Unhandled messages that no subscription awaits.
    pub unclaimed: Usage,
    /// The size of a block's largest message. Not summed.
    pub largest: u64,
    /// For each subscription, the bytes that it alone has not finished. Never 0.
    pub pinned: BTreeMap<SubscriptionId, u64>,
}

impl Needed {
    pub fn total(&self) -> Usage {
        self.unfinished + self.unclaimed
    }
}

#[derive(Debug, Default)]
pub struct UsageCache {
    /// Keyed by `offset / CHUNK`. Blocks that need nothing are left out.
    pub blocks: BTreeMap<u64, Needed>,
    /// The sum of `blocks`.
    pub sum: Needed,
    /// Keys of the blocks that must be measured again.
    stale: OffsetSet,
    /// Offsets from here on have never been measured.
    measured_end: u64,
}

impl UsageCache {
    /// Marks the blocks that hold `offsets` as stale.
    pub fn invalidate(&mut self, offsets: Range<u64>) {
        let end = offsets.end.min(self.measured_end);
        if offsets.start < end {
            self.stale.insert_range(offsets.start / CHUNK, end.div_ceil(CHUNK));
        }
    }

    /// Removes the stale blocks of a topic that ends at `next`, and returns their offsets. The caller must measure
    /// them and [`insert`](Self::insert) the results.
    pub fn take_stale(&mut self, next: u64) -> Vec<Range<u64>> {
        let appended = std::mem::replace(&mut self.measured_end, next)..next;
        self.invalidate(appended);
        let stale = std::mem::take(&mut self.stale);
        let mut ranges = Vec::new();
        let mut end = 0;
        while let Some(first) = stale.next_present(end) {
            end = stale.next_absent(first);
            while let Some((&key, _)) = self.blocks.range(first..end).next() {
                self.remove(key);
            }
            ranges.push(first * CHUNK..end.saturating_mul(CHUNK));
        }
        ranges
    }

    pub fn insert(&mut self, key: u64, block: Needed) {
        if block.total().messages == 0 {
            return;
        }
        self.sum.unfinished += block.unfinished;
        self.sum.unclaimed += block.unclaimed;
        for (id, bytes) in &block.pinned {
            *self.sum.pinned.entry(*id).or_default() += bytes;
        }
        self.blocks.insert(key, block);
    }

    fn remove(&mut self, key: u64) {
        let block = self.blocks.remove(&key).unwrap_or_default();
        self.sum.unfinished -= block.unfinished;
        self.sum.unclaimed -= block.unclaimed;
        for (id, bytes) in block.pinned {
            match self.sum.pinned.get_mut(&id) {
                Some(sum) if *sum > bytes => *sum -= bytes,
                _ => drop(self.sum.pinned.remove(&id)),
            }
        }
    }
}
