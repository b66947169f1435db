//! Calls that inspect the messages of a queue subscription without delivering them.

use crate::basics::ids::{Offset, Timestamp};
use crate::wire::control::{DeadReason, MessageState, Response};
use crate::wire::fields::tagged;

tagged! {
    /// Lists the messages that a consumer of a queue subscription could get now.
    pub struct ListReady {
        1 => topic: String,
        2 => subscription: String,
        3 => from: Offset,
    }
}

tagged! {
    /// The reply to [`ListReady`]. It may be short or empty although more messages follow.
    #[non_exhaustive]
    pub struct ReadyList {
        /// By rising offset, at most 1,000.
        1 => messages: Vec<ReadyMessage>,
        /// Where the next page starts, unless this is the last one.
        2 => next: Option<Offset>,
    }
}

tagged! {
    /// A message that is ready for delivery.
    #[non_exhaustive]
    pub struct ReadyMessage {
        1 => offset: Offset,
        /// The number that its next attempt will have.
        2 => attempt: u32,
    }
}

tagged! {
    /// Like `Request::Peek`, but also reads redriven messages, which may lie below the topic's first offset.
    pub struct ReadMessages {
        1 => topic: String,
        2 => from: Offset,
        3 => limit: u32,
    }
}

tagged! {
    /// The reply to [`ReadMessages`].
    pub struct MessagesRead {
        /// Always `Response::Messages`.
        1 => response: Option<Response>,
    }
}

tagged! {
    /// Asks for the state of one message in a queue subscription.
    pub struct ShowMessage {
        1 => topic: String,
        2 => subscription: String,
        3 => offset: Offset,
    }
}

tagged! {
    /// The reply to [`ShowMessage`].
    #[non_exhaustive]
    pub struct MessageStatus {
        /// Always present.
        1 => state: Option<MessageState>,
        /// The time of the last failed attempt, if the message is unfinished and has one.
        2 => failed_at: Option<Timestamp>,
        /// The due time of a retry or a delay, unless the message has been delivered since.
        3 => due: Option<Timestamp>,
        /// Why the message died, while its dead letter exists.
        4 => dead_reason: Option<DeadReason>,
    }
}
