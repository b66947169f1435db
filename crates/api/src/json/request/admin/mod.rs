//! Requests that set up subscriptions, schedules, tokens, the cluster and the clock.

pub(crate) mod clock;
pub(crate) mod declare;
pub(crate) mod setup;
