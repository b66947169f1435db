//! The calls that convert between the ID of a message and its place.

use crate::Offset;
use crate::call::tagged;

tagged! {
    /// Reads the ID of the message that was published at an offset.
    pub struct ShowMessageId {
        1 => topic: String,
        2 => offset: Offset,
    }
}

tagged! {
    /// The reply to [`ShowMessageId`].
    pub struct MessageIdShown {
        1 => id: String,
    }
}

tagged! {
    /// Finds the topic and the offset of the message with an ID. The topic need not store it any longer.
    #[non_exhaustive]
    pub struct LocateMessage {
        1 => id: String,
        /// The subscription to choose if the topic has it.
        2 => preferred: String,
    }
}

tagged! {
    /// The reply to [`LocateMessage`].
    #[non_exhaustive]
    pub struct MessageLocation {
        /// `None` if no message has the ID.
        1 => topic: Option<String>,
        /// The preferred subscription, or else the first 50 queue subscriptions.
        2 => subscriptions: Vec<String>,
        /// For a message that was redriven to its topic, the offset of the copy.
        3 => offset: Offset,
    }
}
