//! The request that publishes to many topics.

use std::marker::PhantomData;

use super::delivery::NewMessage;
use crate::json::request::body::unread::UnreadItems;
use crate::json::request::kinds::*;
use crate::json::request::{BATCH_MAX, request};

request! {
    pub struct NewBatches where {"examples": [{"batches": [{"topic": "orders", "messages": [{"payload": "hello"}]}]}]} {
        /// At most 1,000 messages in all. Each topic may be listed once.
        batches: UnreadItems = InPlace(Items(BATCH_MAX, PhantomData::<NewBatch>));
    }

    /// The messages for one topic, which stores all of them or none.
    pub struct NewBatch {
        topic: String = Required(Text), where {"minLength": 1, "maxLength": millpond_protocol::limits::NAME_BYTES_MAX};
        messages: UnreadItems = InPlace(Items(BATCH_MAX, PhantomData::<NewMessage>)), where {"minItems": 1};
    }
}
