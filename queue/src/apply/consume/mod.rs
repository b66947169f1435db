//! The rules for consumers: sessions, leases, settlements and flow control.

mod cost;
mod excuse;
pub(crate) mod flow;
mod journal;
pub(super) mod lease_end;
mod outages;
mod reports;
mod saved_values;
pub(super) mod sessions;
pub(super) mod settle;
mod siblings;
mod tasks;
mod timed;

pub(super) use self::lease_end::EndedLease;
pub(super) use self::outages::JobFailure;
