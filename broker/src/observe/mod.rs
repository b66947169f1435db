//! The broker's metrics and traces.

pub mod metrics;
pub(crate) mod trace;
