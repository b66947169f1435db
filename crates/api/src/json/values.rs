//! The values that many responses hold: times, bytes and the names of variants.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use millpond_protocol::call::{
    BulkActionState as JobState, EditAction, EditResult, FailureCause, MessageOutcome, MissedSlots,
    Overlap, PendingState, ScheduledJobState,
};
use millpond_protocol::control::{DeadReason, MessageState, RedriveTarget, RejectKind};
use millpond_protocol::policy::SubscriptionMode;
use millpond_protocol::{ErrorClass, Timestamp};
use serde::{Serialize, Serializer};

use crate::timestamp::Rfc3339;

/// A point in time, written as RFC 3339.
#[derive(Copy, Clone)]
pub struct Time(pub Timestamp);

/// Bytes that are written in base64.
#[derive(Copy, Clone)]
pub struct Base64<'a>(pub &'a [u8]);

/// A variant that is written as its name.
#[derive(Copy, Clone)]
pub struct Word<T>(pub T);

/// An enum whose variants have names in JSON.
pub trait Named: Copy + PartialEq + 'static {
    /// The name of its schema.
    const TITLE: &str;
    const VARIANTS: &[Self];

    fn name(self) -> &'static str;
}

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&Rfc3339(self.0))
    }
}

impl Serialize for Base64<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(self.0))
    }
}

impl<T: Named> Serialize for Word<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.0.name())
    }
}

/// Implements [`Named`], either with the given names or with the enum's own `ALL` and `as_str`.
macro_rules! named {
    ($type:ident: $($variant:ident = $name:literal),+) => {
        impl Named for $type {
            const TITLE: &str = stringify!($type);
            const VARIANTS: &[Self] = &[$(Self::$variant),+];

            fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                }
            }
        }
    };
    ($($type:ident),+) => {$(
        impl Named for $type {
            const TITLE: &str = stringify!($type);
            const VARIANTS: &[Self] = &Self::ALL;

            fn name(self) -> &'static str {
                self.as_str()
            }
        }
    )+};
}
pub(crate) use named;

// A schema is named after its type, and that of `BulkActionState` is `JobState`.
named!(DeadReason, EditAction, EditResult, JobState);
named!(MessageOutcome, MissedSlots, Overlap, PendingState);
named!(FailureCause, ScheduledJobState);
named!(RedriveTarget: Subscription = "subscription", Topic = "topic");
named!(RejectKind: Rejected = "rejected", Undecodable = "undecodable");
named!(SubscriptionMode: Queue = "queue", Stream = "stream");
named!(MessageState:
    Ready = "ready", Leased = "leased", Scheduled = "scheduled", Acked = "acked", Dead = "dead", Gone = "gone"
);
named!(ErrorClass:
    Retriable = "retriable", Backpressure = "backpressure", Ambiguous = "ambiguous", HandleFatal = "handle_fatal",
    RequestFatal = "request_fatal", LeaseLost = "lease_lost", Corrupt = "corrupt", Version = "version"
);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::value;

    #[test]
    fn a_word_is_the_name_that_serde_gives_the_variant() {
        fn check<T: Named + Serialize>() {
            for variant in T::VARIANTS {
                assert_eq!(value(&Word(*variant)), value(variant));
            }
        }
        check::<DeadReason>();
        check::<ErrorClass>();
        check::<MessageState>();
        check::<RedriveTarget>();
        check::<RejectKind>();
        check::<SubscriptionMode>();
    }
}
