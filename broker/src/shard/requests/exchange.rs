//! An exchange: settlements and a take, over any number of subscriptions, that share one commit and one response.

use std::collections::BTreeSet;

use millpond_protocol::control::LeaseName;
use millpond_protocol::{SubscriptionId, WireError};
use millpond_queue::{Requester, Settlement, TaskChoice};

use super::registration::Unrunnable;
use super::reports::Reports;
use crate::shard::io::{Done, Leased, NotSettled, Output, TakeOptions, Target};

/// Settlements, each with the id of the subscription that granted its lease.
pub(crate) type Items = Vec<(SubscriptionId, LeaseName, Settlement)>;

/// The results of the settlements for one subscription.
pub(crate) type Settled = Result<Vec<Result<(), NotSettled>>, WireError>;

/// Turns an exchange's result into its one output. In a cluster, that output may be held back or dropped, so no client may
/// learn the result before the output arrives.
pub(crate) type Respond = Box<dyn FnOnce(Result<Exchanged, WireError>) -> Output + Send + Sync>;

pub(crate) struct Exchange {
    pub by: Requester,
    pub settlements: Vec<(Target, Items)>,
    pub reports: Reports,
    pub unrunnable: Unrunnable,
    /// The subscriptions to take from. Without a budget there is at most one.
    pub wants: Vec<Want>,
    pub budget: Option<Budget>,
}

/// The request for one subscription's messages.
#[derive(Clone, Debug)]
pub(crate) struct Want {
    pub target: Target,
    pub options: TakeOptions,
    /// The number of this subscription's messages that the worker is running.
    pub running: u32,
    /// The tasks that the take accepts. It is set only if the worker numbers its takes or chooses
    /// among tasks.
    pub choice: Option<TaskChoice>,
}

/// A worker's limits for all subscriptions together.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Budget {
    pub count: u32,
    pub suspects: u32,
}

#[derive(Debug, Default)]
pub(crate) struct Exchanged {
    /// In the order of the request.
    pub settled: Vec<Settled>,
    /// The settlements whose messages are now dead letters. Each is identified by its
    /// subscription's index in `settled` and its own index within that entry.
    pub dead: BTreeSet<(usize, usize)>,
    /// One entry for each subscription that has leased messages or returned an error.
    pub taken: Vec<(Target, Result<Leased, WireError>)>,
    /// True if a queue of tasks does not know the registration that the take names.
    pub is_unregistered: bool,
}

impl Exchange {
    /// Returns a take from one subscription.
    pub fn take(by: Requester, target: Target, options: TakeOptions) -> Self {
        Self {
            by,
            settlements: Vec::new(),
            reports: Vec::new(),
            unrunnable: Unrunnable::new(),
            wants: vec![Want { target, options, running: 0, choice: None }],
            budget: None,
        }
    }
}

impl Exchanged {
    /// Returns the result of a take from one subscription.
    pub fn into_leased(mut self) -> Result<Option<Leased>, WireError> {
        self.taken.pop().map(|(_, leased)| leased).transpose()
    }

    /// Like `into_leased`, but returns the result in the form of an operation's result.
    pub fn into_taken(self) -> Result<Done, WireError> {
        self.into_leased().map(Done::Taken)
    }
}
