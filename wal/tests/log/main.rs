//! Tests of the log's public API: acknowledged entries survive, discarded entries never reappear, and corruption is
//! distinguished from a torn write.

#![expect(clippy::unwrap_used, reason = "tests and their helpers fail by panicking")]

mod basics;
mod capture;
mod compact;
mod corruption;
mod crash;
mod extent;
mod golden;
mod lost_end;
mod overlap;
mod pack;
mod replica;
mod support;
