//! The check of each fuzz target, which panics if an input shows a bug.

pub mod frame;
pub mod manifest;
pub mod message;
pub mod queue;
pub mod record;
pub mod snapshot;
pub mod sqs_query;
pub mod sqs_signature;
pub mod state;
pub mod store;
