//! Publishes the rows of a PostgreSQL table, so that an application can send a message in its own transaction.
//!
//! The relay is an ordinary client of the broker. This crate serves `millpond outbox`, and its API may change in any
//! release. Each module imports only from those below it in this list:
//!
//! - `relay`: the loop of rounds, and reconnecting
//! - `monitor`: readiness and metrics
//! - `publisher` and `topic`: sending rows in their keys' order, and the topics that have to wait
//! - `sweep`: giving other topics and keys a turn during a backlog
//! - `round` and `admin`: the SQL of the relay, and of an operator's commands
//! - `row_security`: checking that no policy hides rows
//! - `row`, `table` and `database`: a row's message, the table's name and definition, and connections

mod admin;
mod database;
mod error;
mod limits;
mod monitor;
mod publisher;
mod relay;
mod round;
mod row;
mod row_security;
mod sweep;
mod table;
mod topic;

pub use crate::admin::{
    Admin, Backlog, FailedRow, Remedy, Selected, Selection, Status, TopicBacklog,
};
pub use crate::database::Database;
pub use crate::error::Error;
pub use crate::limits::reconnect_wait;
pub use crate::monitor::{Dependency, Monitor, Summary};
pub use crate::publisher::WaitingTopic;
pub use crate::relay::Relay;
pub use crate::table::{Table, TableNameError};
pub use crate::topic::Mode;
