//! The rules of a single message, from its merge with another to its dead letter. A change needs a new [`Level`](crate::level::Level).

mod attempts;
mod dead_letters;
pub(crate) mod demands;
mod expiry;
mod history;
pub(crate) mod lanes;
pub(crate) mod leases;
pub(crate) mod successors;
