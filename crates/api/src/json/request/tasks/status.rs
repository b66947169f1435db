//! The parameters of the listings of tasks, workers and running jobs, and the body of a task's control.

use millpond_protocol::call::StatsSpan;
#[cfg(feature = "openapi")]
use millpond_protocol::limits::NAME_BYTES_MAX;
use millpond_protocol::rules::TaskRules;

use super::rules::Overrides;
use crate::json::request::kinds::*;
use crate::json::request::request;

/// The maximum number of tasks or workers in a page.
pub const TASK_PAGE_ROWS_MAX: u32 = 200;

request! {
    pub struct TaskScope {
        /// Only the queues of this topic.
        topic: Option<String> = Text;
        /// Only this subscription of `topic`.
        subscription: Option<String> = Text;
        /// Only this task.
        task: Option<String> = Text, where {"minLength": 1, "maxLength": NAME_BYTES_MAX};
    }

    pub struct OfTask {
        /// Only the messages whose header `millpond-task` has this text.
        task: Option<String> = Text;
    }

    pub struct TaskWindow {
        /// The number of matches to leave out at the start.
        skip: u32 = Or(Count(0, u32::MAX), 0);
        /// The maximum number of matches to list.
        limit: u32 = Or(Count(1, TASK_PAGE_ROWS_MAX), TASK_PAGE_ROWS_MAX);
    }

    pub struct TaskOptions {
        /// The period of `recent` and `points`, an hour unless it is given.
        span: Option<StatsSpan> = word();
        /// Whether to fill each task's `points`.
        points: bool = Flag;
        /// Whether to list only the tasks that have a problem.
        problems: bool = Flag;
    }

    pub struct WorkerOptions {
        /// Lists the lost workers in place of the live ones. They went silent within the last hour, without having stopped.
        /// Each queue has at most 100, and the latest comes first.
        lost: bool = Flag;
    }

    /// The changes to one task. At least one must be given. A limit overrides the one in the code.
    pub struct TaskControl where {"examples": [{"task": "charge", "rate": "10/s"}]} {
        task: String = Required(Text), where {"minLength": 1, "maxLength": NAME_BYTES_MAX};
        /// Resuming also closes the task's circuit breaker.
        paused: Option<bool> = Switch;
        overrides: TaskRules = Overrides;
        /// Returns to the code's limits, before any that this request gives are set.
        reset: bool = Flag;
    }
}
