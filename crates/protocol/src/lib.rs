//! Millpond's wire protocol: identifiers, limits, the message layout, frames, control requests and error codes.
//!
//! The client and the broker share this crate. It only encodes and decodes: it does no I/O, reads no clock and keeps no
//! state. All bytes from the network are decoded here, and every decoder reports bad input as a typed error.
//!
//! `docs/internals/protocol.md` describes the protocol for authors of other clients.

mod basics;
pub mod call;
mod content;
#[cfg(test)]
mod golden;
pub mod group;
#[cfg(test)]
#[cfg(repository)]
mod reference_tests;
mod settings;
mod wire;

pub use basics::error::{ErrorClass, ErrorCode, WireError};
pub use basics::ids::{
    Delivery, Epoch, LogIndex, Offset, ProducerHandle, ProducerKey, Sequence, SessionId,
    SubscriptionId, Timestamp, TopicId,
};
pub use basics::{error, error_text, ids, limits, message_id, name, padding, release};
pub use content::message::{Message, MessageBuilder, MessageError, MessageView};
pub use content::trace::TraceContext;
pub use content::{coalesce, message, trace};
pub use settings::{cron, filter, push, rules, scope};
pub use wire::policy::{
    Backoff, Jitter, OnLimit, StartAt, SubscriptionConfig, SubscriptionMode, TopicConfig,
};
pub use wire::{ack_and_publish, control, frame, hot, policy};

/// The ALPN protocol name. It is the same for every protocol version; `Hello` and `Welcome` negotiate the version.
pub const ALPN: &[u8] = b"millpond/1";
/// The lowest protocol version this build speaks.
pub const VERSION_MIN: u16 = 2;
/// The highest protocol version this build speaks.
pub const VERSION_MAX: u16 = 2;
