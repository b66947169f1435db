//! Topics, subscriptions and schedules, and the results of changing or declaring them.

pub(crate) mod changes;
pub(crate) mod declared;
pub(crate) mod push;
pub(crate) mod schedules;
#[cfg(feature = "openapi")]
mod stored;
pub(crate) mod subscriptions;
pub(crate) mod topics;
