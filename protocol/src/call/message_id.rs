//! The call that gives the ID of a message.

use super::{Method, tagged};
use crate::Offset;

tagged! {
    /// Reads the ID of the message that was published at an offset.
    pub struct ShowMessageId {
        1 => topic: String,
        2 => offset: Offset,
    }
}

impl Method for ShowMessageId {
    const NUMBER: u32 = 105;
    const IS_IDEMPOTENT: bool = true;
    type Reply = MessageIdShown;
}

tagged! {
    /// The reply to [`ShowMessageId`].
    pub struct MessageIdShown {
        1 => id: String,
    }
}
