//! The routes that administer topics and subscriptions.

pub(super) mod push;
pub(super) mod subscriptions;
pub(super) mod topics;
