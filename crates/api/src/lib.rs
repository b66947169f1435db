//! The model of administration that Millpond's broker and command line share. It does no I/O.
//!
//! This crate is a part of Millpond's own programs, and may change in any release. Applications use `millpond-client`.
//!
//! `settings` has the table of settings, and `grammar` the spellings of their values. `json` has the requests and
//! responses, and `routes` the table of HTTP routes. `openapi` generates the OpenAPI document from those two, and nothing
//! imports it.

mod grammar;
pub mod json;
#[cfg(feature = "openapi")]
pub mod openapi;
mod routes;
pub mod settings;
pub mod timestamp;
pub mod written;
