//! Requests that set up subscriptions, schedules, tokens, the cluster and the clock.

pub(super) mod clock;
pub(crate) mod declare;
pub(super) mod setup;
