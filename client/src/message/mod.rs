//! Received messages and dead letters, and the decoding of their payloads.

pub(crate) mod dead_letter;
pub(crate) mod inherited_trace;
pub(crate) mod json;
pub(crate) mod received;
