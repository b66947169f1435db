//! The requests that start groups of jobs, add to them, and list their parts.

use bytes::Bytes;
use millpond_protocol::call::PartFilter;
use millpond_protocol::{WireError, limits};

use super::delivery::NewMessage;
use crate::json::request::body::unread::UnreadItems;
use crate::json::request::kinds::*;
use crate::json::request::{Fields, Request, Source, request};

request! {
    /// A new message with its topic. Needs `payload` or `payload_base64`.
    pub struct Output where {"examples": [{"topic": "invoices", "payload": "hello", "key": "customer-7"}]} {
        topic: String = Required(Text), where {"minLength": 1, "maxLength": limits::NAME_BYTES_MAX};
        message: NewMessage = inline();
        /// Makes it a follow-up, which runs after its parts. It can have no delay and no coalesce key.
        after: Option<After> = Wait;
        /// Adds it to the group of which the acknowledged job is a part. Not for a message inside `after`.
        join: bool = Flag;
        /// For a part, at most 1 KiB. A second part with this key in the group is not stored, and neither are its own parts.
        /// It gets the offset of the first, or 2^64 - 1 if that is in another topic.
        part_key: Option<Bytes> = Scalar(Data);
        /// The subscription that runs a follow-up or a part. Default: `run`.
        subscription: Option<String> = Text, where {"minLength": 1, "maxLength": limits::NAME_BYTES_MAX};
    }

    /// The first parts of a follow-up, and how it waits for them.
    pub struct After {
        /// It may be empty. A part can have no idempotency key and no coalesce key. It may have `after`, to four levels.
        parts: UnreadItems = Parts;
        /// How long the follow-up waits at most.
        timeout_ms: u64 = Or(Duration(limits::GROUP_TIMEOUT_MS_MAX), limits::GROUP_TIMEOUT_MS_DEFAULT), where {"minimum": limits::GROUP_TIMEOUT_MS_MIN};
        /// The follow-up runs even if parts have failed, or are unfinished at the deadline. Otherwise it is dead-lettered then.
        partial: bool = Flag;
    }

    pub struct PartQuery {
        /// The UUID of the follow-up.
        id: String = Required(Text), where {"format": "uuid"};
        /// The index of the part at which to start.
        from: u64 = Or(AtLeast(0), 0);
        /// Only the parts in this state. `failed` stands for `dead` and `removed`.
        state: Option<PartFilter> = word();
        /// Includes the results of the parts that have succeeded.
        results: bool = Flag;
    }
}

/// The object `after`.
pub(crate) struct Wait;

impl Kind for Wait {
    type Value = Option<After>;

    fn read(&self, fields: &mut Fields, name: &str) -> Result<Self::Value, WireError> {
        let Some(value) = fields.take_unread(name) else {
            return Ok(None);
        };
        let problem = "must be an object such as {\"parts\": [...]}";
        let inner = Fields::of_unread(value, Source::Body);
        After::read_all(inner.map_err(|_| fields.invalid(name, problem))?)
            .map(Some)
            .map_err(|error| fields.invalid(name, format!("is not valid: {error}")))
    }
}

/// The parts of a follow-up. They stay unread, so that the caller can bound their number and their depth.
pub(crate) struct Parts;

impl Kind for Parts {
    type Value = UnreadItems;

    fn read(&self, fields: &mut Fields, name: &str) -> Result<Self::Value, WireError> {
        let items = fields.take_unread(name).and_then(|it| it.into_items());
        items.ok_or_else(|| fields.invalid(name, "must be an array of messages"))
    }
}
