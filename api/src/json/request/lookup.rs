//! The query string that names one message.

use super::kinds::*;
use super::messages::WAIT_MS_MAX;
use super::request;

request! {
    pub struct StateQuery {
        /// The UUID that a publish returns and a consumer sees.
        id: Option<String> = Text, where {"format": "uuid"};
        /// In place of `id`: the last message of `topic` with this idempotency key or unique key.
        idempotency_key: Option<String> = Text, where {"minLength": 1, "maxLength": millpond_protocol::limits::IDEMPOTENCY_KEY_BYTES_MAX};
        /// Optional with `id`.
        topic: Option<String> = Text, where {"minLength": 1, "maxLength": millpond_protocol::limits::NAME_BYTES_MAX};
        /// Optional if the topic has one queue subscription.
        subscription: Option<String> = Text, where {"minLength": 1, "maxLength": millpond_protocol::limits::NAME_BYTES_MAX};
        /// How long to wait for the message to be finished, and with a key also for it to arrive.
        wait_ms: u64 = Or(Duration(WAIT_MS_MAX), 0);
    }
}
