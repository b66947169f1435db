//! Frames and their encodings, with the requests and policies of protocol version 1.

pub mod ack_and_publish;
pub mod control;
pub(crate) mod fields;
pub mod frame;
pub mod hot;
pub mod policy;
