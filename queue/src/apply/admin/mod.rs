//! The rules of administration: topics, subscriptions, tokens, seeks and the feature level.

mod declared;
mod identity;
mod idle;
pub(crate) mod lanes;
mod level;
mod overtaken;
pub(crate) mod push;
mod reset;
mod restored;
mod rules;
mod seek;
mod sqs_queue;
mod subscriptions;
mod tasks;
mod tokens;
mod topics;
