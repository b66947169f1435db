//! The routes that publish, take and settle messages.

pub(super) mod ack_and_publish;
pub(super) mod consume;
pub(super) mod direct;
pub(super) mod groups;
pub(super) mod publish;
pub(super) mod saved_values;
pub(super) mod worker;
