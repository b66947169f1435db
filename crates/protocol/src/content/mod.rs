//! The layout of a message, and the headers that have a meaning to the broker.

pub mod coalesce;
pub mod message;
pub mod trace;
