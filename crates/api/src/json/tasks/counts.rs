//! The counts of a subscription's messages by task, and the tasks that wait for a handler.

use millpond_protocol::call;
use serde::Serialize;

use crate::json::Time;

/// A part of a count by task.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct TaskCounts<'a> {
    /// Sorted by name.
    pub tasks: Vec<TaskCount<'a>>,
    /// The `from` that continues the count, unless it is complete.
    pub next: Option<u64>,
}

/// The messages of one task, by state.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct TaskCount<'a> {
    /// The value of the header `millpond-task`. Null for the messages without one, and for any task after the first 1,000.
    pub task: Option<&'a str>,
    pub ready: u64,
    pub leased: u64,
    pub delayed: u64,
    pub retrying: u64,
    pub dead: u64,
    /// The ready, delayed and retrying messages that a worker has released because it has no handler for them.
    pub no_handler: u64,
}

/// A task whose jobs a worker has recently released, because it cannot run them.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct WaitingTask<'a> {
    pub task: &'a str,
    /// The worker's last explanation.
    pub reason: &'a str,
    /// The first of these releases since the broker began to serve.
    pub since: Time,
}

impl<'a> From<&'a call::TaskCount> for TaskCount<'a> {
    fn from(count: &'a call::TaskCount) -> Self {
        Self {
            task: count.task.as_deref(),
            ready: count.ready,
            leased: count.leased,
            delayed: count.delayed,
            retrying: count.retrying,
            dead: count.dead,
            no_handler: count.no_handler,
        }
    }
}
