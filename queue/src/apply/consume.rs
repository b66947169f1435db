//! The rules for consumers: sessions, leases, settlements and flow control.

pub(crate) mod excuse;
pub(crate) mod flow;
mod journal;
pub(super) mod lease_end;
mod reports;
pub(super) mod sessions;
pub(super) mod settle;
mod siblings;
mod tasks;
mod timed;
