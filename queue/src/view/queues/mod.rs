//! Queries about whole topics and subscriptions, and about the impact of changing them.

pub(super) mod activity;
pub(super) mod flow;
pub(super) mod impact;
pub(super) mod lanes;
pub(super) mod ledger;
pub(super) mod runnable;
pub(super) mod sqs_queue;
pub(super) mod subscriptions;
pub(super) mod topics;
