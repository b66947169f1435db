//! The call that lists a subscription's keys, and the figures of its lanes.

use bytes::Bytes;

use crate::basics::ids::{Offset, Timestamp};
use crate::wire::fields::tagged;

tagged! {
    /// Lists the keys of a subscription that has order by key or fair sharing.
    pub struct ListKeys {
        1 => topic: String,
        2 => subscription: String,
        3 => only_blocked: bool,
        /// 0 for the first page, and then the `next` of the previous one.
        4 => from: u64,
        /// At most 1,000.
        5 => limit: u32,
    }
}

tagged! {
    /// The reply to [`ListKeys`]. It may be short or empty although more keys follow.
    #[non_exhaustive]
    pub struct KeyList {
        /// In no meaningful order.
        1 => keys: Vec<KeyStatus>,
        /// The position of the next page, unless this is the last one.
        2 => next: Option<u64>,
    }
}

tagged! {
    /// A key that has unfinished messages, or dead letters that block it.
    #[non_exhaustive]
    pub struct KeyStatus {
        /// Empty for the messages without a key. The broker reads it from one of the key's messages, so it is `None`
        /// if that message is corrupt or has been removed.
        1 => key: Option<Bytes>,
        /// The number of unfinished messages.
        2 => backlog: u64,
        /// The number of leased messages.
        3 => in_flight: u32,
        /// With order by key, the message that the others wait for, if it has been delivered or is delayed.
        4 => holder: Option<Offset>,
        /// When the holder is due, if it waits for a retry or for the end of its delay.
        5 => holder_due: Option<Timestamp>,
        /// The holder's failed attempts.
        6 => holder_failures: u32,
        /// The number of dead letters that block the key.
        7 => dead_letters: u64,
        /// Whether the key waits for a holder that has failed or is not due, for a dead letter, for its limit of
        /// leases, or for its rate.
        8 => is_blocked: bool,
        /// When the rate per key next allows a delivery, if it allows none now.
        9 => rate_limited_until: Option<Timestamp>,
    }
}

tagged! {
    /// The figures of a subscription that has order by key, fair sharing, priorities or a filter.
    #[non_exhaustive]
    pub struct LaneCounts {
        /// The number of unfinished messages whose key, priority and headers the broker has yet to read.
        1 => unsorted: u64,
        /// The offset up to which messages have been sorted.
        2 => sorted_to: Offset,
        /// With order by key or fair sharing, the number of keys that have unfinished messages. The messages without a
        /// key count as one.
        3 => keys: Option<u64>,
        /// With priorities, the number of sorted, unfinished messages of each priority from 0 to 9. Otherwise empty.
        4 => priorities: Vec<u64>,
        /// The number of messages that the filter has excluded since the broker started.
        5 => filtered: u64,
        /// The number of messages that the filter has tested since it was set, or 0 if it has matched any.
        6 => unmatched: u64,
    }
}

/// The number of messages that a filter must exclude, without matching any, before it is reported.
pub const UNMATCHED_REPORTED_MIN: u64 = 20;
