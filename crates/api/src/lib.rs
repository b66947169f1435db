//! The model of administration that Millpond's broker and command line share. It does no I/O.
//!
//! This crate is a part of Millpond's own programs; new programs should use `millpond-client`. The API of earlier
//! releases keeps working. New exports go in a hidden module `internal`, which may change in any release.
//!
//! `settings` has the table of settings, and `grammar` the spellings of their values. `json` has the requests and
//! responses, and `routes` the table of HTTP routes. `openapi` generates the OpenAPI document from those two, and nothing
//! imports it.

mod compat;
mod grammar;
#[doc(hidden)]
pub mod internal;
pub mod json;
#[cfg(feature = "openapi")]
pub mod openapi;
mod routes;
pub mod settings;
pub mod timestamp;
mod written;
