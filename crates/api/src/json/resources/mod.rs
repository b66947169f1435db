//! Topics, subscriptions and schedules, and the results of changing or declaring them.

pub(super) mod changes;
pub(crate) mod declared;
pub(crate) mod keys;
pub(crate) mod ledger;
pub(super) mod push;
pub(crate) mod scheduled_jobs;
pub(super) mod schedules;
#[cfg(feature = "openapi")]
mod stored;
pub(super) mod subscriptions;
pub(super) mod topics;
