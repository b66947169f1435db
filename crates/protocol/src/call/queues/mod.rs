//! The calls that configure and describe topics and subscriptions.

pub(super) mod configure;
pub(super) mod lanes;
pub(super) mod ledger;
pub(super) mod problems;
pub(super) mod push;
pub(super) mod replay;
