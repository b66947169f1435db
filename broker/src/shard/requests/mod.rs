//! Turns the requests of producers, consumers and workers into records in the open group.
//!
//! - `input` receives every input, and `attach` connects consumer sessions to their streams.
//! - `operate` serves clients that keep no session, and `ack_and_publish` logs acks that publish.
//! - `groups` logs a follow-up with its parts.
//! - `takes` follows each `exchange` of settlements for messages, and `reports` logs its results and stack traces.
//! - `saved_values` logs the values that running jobs save.
//! - `registration` logs what workers state about their tasks.
//! - `direct` gives tests the inputs that otherwise come from the service layer.

pub(crate) mod ack_and_publish;
pub(super) mod attach;
pub mod direct;
pub(crate) mod exchange;
pub(crate) mod groups;
pub(super) mod input;
pub(super) mod operate;
pub(crate) mod registration;
pub(crate) mod reports;
pub(crate) mod saved_values;
pub(super) mod takes;
