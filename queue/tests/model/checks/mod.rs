//! Checks of the core's proposals, notifications, explanations and sizes against the model.

mod explain;
mod liveness;
mod notifications;
pub mod proposals;
pub mod takers;
mod usage;
