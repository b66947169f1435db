//! The rules of `Queue::apply`: how each kind of record changes the state.
//!
//! Recovery runs these rules again on old logs, so a released rule must never change. A rule that replaces one applies
//! only from a new [`Level`](crate::Level) on.

mod claims;
mod dead_letters;
mod expire;
mod finish;
pub(crate) mod flow;
pub(crate) mod gap_recovery;
mod labelled;
pub(crate) mod lanes;
mod legacy_limit;
mod moves;
mod producers;
mod redriven;
mod restored;
mod rules;
mod schedules;
mod sessions;
mod settle;
mod steer;
mod step;
mod subscriptions;
mod timed;
mod tokens;
mod topics;

pub(crate) use producers::LimitCheck;
pub(crate) use subscriptions::resolve;

use millpond_protocol::ErrorCode;

use crate::effect::Outcome;

fn unknown_topic() -> Outcome {
    Outcome::error(
        ErrorCode::UnknownTopic,
        "the topic does not exist; create it first",
    )
}

fn unknown_subscription() -> Outcome {
    Outcome::error(
        ErrorCode::UnknownSubscription,
        "the subscription does not exist; create it first",
    )
}
