//! Stable error codes, their classes, and the wire form of an error.
//!
//! Codes are never reused. `docs/reference/errors.md` lists them for users.

use serde::{Deserialize, Serialize};

/// A group of error codes that the caller handles in the same way.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorClass {
    /// A temporary failure. Retry the same request, after `retry_after_ms` if that is set.
    Retriable,
    /// The broker is throttling the sender. Wait, then retry.
    Backpressure,
    /// The request was sent but no response arrived, so it may or may not have taken effect.
    Ambiguous,
    /// The producer or consumer session has ended. Open a new one.
    HandleFatal,
    /// The request is invalid and will fail again unless it is changed.
    RequestFatal,
    /// The lease is no longer valid. Another consumer may process the message.
    LeaseLost,
    /// Stored data is corrupt. The error names the affected range.
    Corrupt,
    /// The peers have no protocol version in common, or the broker is too old for the call.
    Version,
}

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $code:literal, $class:ident;)*) => {
        /// The cause of an error. Each code has a stable number on the wire.
        #[derive(Copy, Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
        #[serde(into = "u16", from = "u16")]
        pub enum ErrorCode {
            $($(#[$doc])* $name,)*
            /// A code that this version does not know, sent by a newer peer. Its class is `RequestFatal`.
            Unknown(u16),
        }

        impl ErrorCode {
            /// Returns the code's class.
            #[must_use]
            pub const fn class(self) -> ErrorClass {
                match self {
                    $(Self::$name => ErrorClass::$class,)*
                    Self::Unknown(_) => ErrorClass::RequestFatal,
                }
            }
        }

        impl From<u16> for ErrorCode {
            fn from(code: u16) -> Self {
                match code {
                    $($code => Self::$name,)*
                    other => Self::Unknown(other),
                }
            }
        }

        impl From<ErrorCode> for u16 {
            fn from(code: ErrorCode) -> Self {
                match code {
                    $(ErrorCode::$name => $code,)*
                    ErrorCode::Unknown(other) => other,
                }
            }
        }
    };
}

codes! {
    /// The broker is overloaded.
    Busy = 1, Retriable;
    /// The broker is still starting up.
    Recovering = 2, Retriable;
    /// The broker is shutting down. Reconnect.
    Draining = 3, Retriable;
    /// The producer has too many unacknowledged messages.
    CommitQueue = 10, Backpressure;
    /// The broker's memory budget is exhausted.
    Memory = 11, Backpressure;
    /// The quota of a token, connection or topic is exhausted.
    Quota = 12, Backpressure;
    /// The broker's disk is nearly full.
    DiskLow = 13, Backpressure;
    /// The topic has reached its `max_bytes` or `max_messages` limit.
    BacklogLimit = 14, Backpressure;
    /// The request was sent, but no response arrived.
    Ambiguous = 20, Ambiguous;
    /// The same producer ID was opened again, which fenced this producer.
    ProducerFenced = 30, HandleFatal;
    /// The broker no longer has this producer's deduplication state.
    ProducerStateExpired = 31, HandleFatal;
    /// The consumer session has ended.
    SessionEnded = 32, HandleFatal;
    /// Earlier messages are missing: the batch's `previous` is not the last accepted sequence.
    SequenceGap = 33, HandleFatal;
    /// The subscription or topic was deleted.
    Deleted = 34, HandleFatal;
    /// Another consumer is now the active consumer of this stream subscription.
    NotActive = 35, HandleFatal;
    /// The topic does not exist.
    UnknownTopic = 40, RequestFatal;
    /// The subscription does not exist.
    UnknownSubscription = 41, RequestFatal;
    /// A topic, subscription or token with this name already exists.
    AlreadyExists = 42, RequestFatal;
    /// A message, frame or field exceeds its size limit.
    TooLarge = 43, RequestFatal;
    /// The API token is missing, wrong, revoked or expired, or lacks the scope. In the last case the message starts
    /// with `permission denied`.
    Unauthorized = 44, RequestFatal;
    /// A header name starts with `mp-`, which is reserved for the broker.
    ReservedHeader = 45, RequestFatal;
    /// A name has the wrong length or contains a character that is not allowed.
    InvalidName = 46, RequestFatal;
    /// A topic or subscription setting is out of range or cannot be applied.
    InvalidPolicy = 47, RequestFatal;
    /// A frame or message cannot be decoded, or violates the protocol.
    Malformed = 48, RequestFatal;
    /// The operation does not apply to the subscription's mode (queue or stream).
    WrongMode = 49, RequestFatal;
    /// An offset or time lies beyond the topic, or a bulk action or a schedule does not exist.
    OffsetOutOfRange = 50, RequestFatal;
    /// A producer sent more than its credit allowed.
    CreditOverrun = 51, RequestFatal;
    /// The dead-letter topic would lead back to the source topic.
    DeadLetterCycle = 52, RequestFatal;
    /// The change would strand dead letters or drop redriven messages, or the topic is a dead-letter topic in use.
    NotEmpty = 53, RequestFatal;
    /// The broker accepts no writes because its log is corrupt.
    ReadOnly = 54, RequestFatal;
    /// A limit on the number of topics, subscriptions or other objects has been reached.
    LimitReached = 55, RequestFatal;
    /// No API token has this name.
    UnknownToken = 56, RequestFatal;
    /// The lease is no longer valid. The accompanying `MessageState` gives the message's current state.
    LeaseLost = 60, LeaseLost;
    /// Stored data failed its checksum.
    Corrupt = 70, Corrupt;
    /// The peers have no protocol version in common, or the broker does not know the call.
    Version = 80, Version;
}

/// An error as sent over the wire.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct WireError {
    /// The cause, for programs to match on.
    pub code: ErrorCode,
    /// A sentence for people that says what failed and what to do.
    pub message: String,
    /// How long to wait before retrying, in milliseconds.
    pub retry_after_ms: Option<u32>,
}

impl WireError {
    /// Creates an error without a retry delay.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), retry_after_ms: None }
    }

    /// Sets the retry delay, in milliseconds.
    #[must_use]
    pub fn retry_after(mut self, ms: u32) -> Self {
        self.retry_after_ms = Some(ms);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_round_trips() {
        for code in 0..=u16::MAX {
            assert_eq!(u16::from(ErrorCode::from(code)), code);
        }
    }

    #[test]
    fn an_unknown_code_is_fatal_to_the_request() {
        assert_eq!(ErrorCode::from(9_999).class(), ErrorClass::RequestFatal);
    }
}
