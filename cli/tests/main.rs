//! Tests of the `millpond` binary. `MILLPOND_BINARY` selects another build than the debug one.
//!
//! They are one program, so that they are linked once and can overlap while they wait.

#![allow(clippy::unwrap_used, reason = "a failing helper fails its test")]

mod admin;
mod bad_record;
mod bench;
mod closed_output;
mod common;
mod demo;
mod errors;
mod forward;
mod host;
#[path = "../../tests/common/http.rs"]
mod http;
mod input;
mod kill;
mod machine;
mod memory;
mod over_http;
mod pipes;
mod push_allow;
mod refusals;
mod released;
mod salvage;
mod stalled_output;
mod terminal;
mod walk;
mod warnings;
mod worker;
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod wrong_clock;
