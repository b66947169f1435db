//! Leases messages to consumers, reads their bodies, and settles them.

pub(super) mod body_reader;
pub mod consume;
pub mod dead_letter;
pub(crate) mod handover;
pub(crate) mod sorter;
pub mod take;
