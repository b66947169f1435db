//! The call that lists the problems of subscriptions and their tasks. Those of the broker are in `health`.

use crate::basics::ids::Timestamp;
use crate::call::tagged;

tagged! {
    /// Lists the problems of the topics and subscriptions that the caller may see, and of their schedules and tasks.
    pub struct ListProblems {}
}

tagged! {
    /// The reply to [`ListProblems`].
    #[non_exhaustive]
    pub struct ProblemList {
        /// The most urgent comes first. The list ends after about 1 MiB.
        1 => problems: Vec<QueueProblem>,
        /// The number of problems, including those beyond that limit.
        2 => total: u64,
    }
}

tagged! {
    /// A problem of a subscription or one of its tasks, or of a topic or one of its schedules.
    #[non_exhaustive]
    pub struct QueueProblem {
        /// Such as `no_consumers`. The code of a task's problem is `task_` and its kind. Later releases may add codes.
        1 => code: String,
        2 => topic: String,
        /// Empty for a problem of a topic or a schedule.
        3 => subscription: String,
        /// `None` also for jobs without a task's name, and if the caller may neither read nor consume the topic.
        4 => task: Option<String>,
        /// A sentence that names the subscription and the task. It may quote a worker's text, so escape it for a terminal.
        5 => text: String,
        6 => since: Option<Timestamp>,
        /// `None` also if the caller may not read the topic.
        7 => schedule: Option<String>,
        /// The code of the problem from which this one follows, of the same task or of its subscription.
        8 => caused_by: Option<String>,
    }
}
