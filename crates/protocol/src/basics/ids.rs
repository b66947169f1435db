//! Newtypes for identifiers, positions and timestamps, so that one cannot be passed in place of another.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(
            Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl $name {
            /// Returns the next value, saturating at the maximum.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0.saturating_add(1))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number! {
    /// Identifies a topic. Never reused, even after the topic is deleted.
    TopicId(u32)
}
number! {
    /// Identifies a subscription. Never reused.
    SubscriptionId(u32)
}
number! {
    /// A message's position in its topic. Offsets start at 0 and have no gaps. Only a restore gives one out again.
    Offset(u64)
}
number! {
    /// The number that a producer assigns to a message. Sequences start at 1 and increase, possibly with gaps. 0 means
    /// that no message has been sent.
    Sequence(u64)
}
number! {
    /// The generation of a producer ID. Opening the ID again raises the epoch and fences all lower epochs.
    Epoch(u32)
}
number! {
    /// The broker's internal ID for a (producer ID, topic) pair. Never reused.
    ProducerKey(u64)
}
number! {
    /// Identifies a producer within one publish stream. The client assigns handles in increasing order, starting at 1,
    /// and never reuses one on the same stream.
    ProducerHandle(u32)
}
number! {
    /// Identifies a consumer session. The upper 32 bits hold the broker's recovery epoch, so IDs stay unique across
    /// restarts.
    SessionId(u64)
}
number! {
    /// Counts the deliveries of one message in one subscription. The first delivery is 1.
    Delivery(u32)
}
number! {
    /// The position of an entry in the log. The first entry is 1, and 0 means no entry.
    LogIndex(u64)
}
number! {
    /// Broker time in microseconds since the Unix epoch. The broker's timestamps never decrease.
    ///
    /// Converts to and from [`SystemTime`] with `into()`.
    Timestamp(u64)
}

impl Timestamp {
    /// Adds `ms` milliseconds, saturating at the maximum.
    #[must_use]
    pub const fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms.saturating_mul(1_000)))
    }

    /// Returns the whole milliseconds elapsed since `earlier`, or 0 if `earlier` is later.
    #[must_use]
    pub const fn ms_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0) / 1_000
    }
}

impl From<SystemTime> for Timestamp {
    /// Converts times before 1970 to 0.
    fn from(time: SystemTime) -> Self {
        let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        Self(u64::try_from(since.as_micros()).unwrap_or(u64::MAX))
    }
}

impl From<Timestamp> for SystemTime {
    fn from(timestamp: Timestamp) -> Self {
        UNIX_EPOCH + Duration::from_micros(timestamp.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_convert_to_and_from_system_time() {
        let time = UNIX_EPOCH + Duration::from_millis(1_500);
        assert_eq!(Timestamp::from(time), Timestamp(1_500_000));
        assert_eq!(SystemTime::from(Timestamp(1_500_000)), time);
        let before = UNIX_EPOCH - Duration::from_secs(1);
        assert_eq!(Timestamp::from(before), Timestamp(0));
    }
}
