//! The requests that look messages up.

use std::marker::PhantomData;

use serde_json::Value;

use super::delivery::{BATCH_MAX, WAIT_MS_MAX};
use crate::json::request::kinds::*;
use crate::json::request::request;

request! {
    /// Needs `id`, or `topic` and `idempotency_key`.
    pub struct SoughtMessage {
        /// The UUID that a publish returns and a consumer sees.
        id: Option<String> = Text, where {"format": "uuid"};
        /// In place of `id`: the last message of `topic` with this idempotency key or unique key.
        idempotency_key: Option<String> = Text, where {"minLength": 1, "maxLength": millpond_protocol::limits::IDEMPOTENCY_KEY_BYTES_MAX};
        /// Optional with `id`.
        topic: Option<String> = Text, where {"minLength": 1, "maxLength": millpond_protocol::limits::NAME_BYTES_MAX};
        /// Optional if the topic has one queue subscription.
        subscription: Option<String> = Text, where {"minLength": 1, "maxLength": millpond_protocol::limits::NAME_BYTES_MAX};
    }

    pub struct StateQuery {
        message: SoughtMessage = inline();
        /// How long to wait for the message to be finished, and with a key also for it to arrive.
        wait_ms: u64 = Or(Duration(WAIT_MS_MAX), 0);
    }

    pub struct SoughtMessages where {"examples": [{"messages": [{"topic": "orders", "idempotency_key": "7"}]}]} {
        messages: Vec<Value> = Items(BATCH_MAX, PhantomData::<SoughtMessage>);
        /// How long to wait for the first of them to be finished. With a wait, the unfinished ones get no summary.
        wait_ms: u64 = Or(Duration(WAIT_MS_MAX), 0);
        /// A random name for a series of requests, each of which ends the wait of the one before.
        waiter: Option<String> = ConsumerName;
        /// Rises with every request of the `waiter`.
        sequence: u64 = Or(AtLeast(0), 0);
    }
}
