//! The calls that show and control the tasks of a queue, its workers, and the jobs that are running.

use crate::basics::ids::{Offset, Timestamp};
use crate::call::system::stats::{Figures, StatsPoint, StatsSpan};
use crate::call::tagged;
use crate::settings::rules::TaskRules;
use crate::wire::fields::named;

tagged! {
    /// Lists the tasks that the caller may see, by topic, subscription and name.
    #[non_exhaustive]
    pub struct ListTasks {
        1 => topic: Option<String>,
        /// Needs `topic`.
        2 => subscription: Option<String>,
        3 => task: Option<String>,
        /// The period that [`TaskStatus::recent`] covers. Default: an hour.
        4 => span: Option<StatsSpan>,
        /// Whether to fill [`TaskStatus::points`].
        5 => with_points: bool,
        /// Whether to list only the tasks that have a problem.
        6 => problems_only: bool,
        7 => skip: u32,
        /// At most 200, which is also what 0 stands for.
        8 => limit: u32,
    }
}

tagged! {
    /// The reply to [`ListTasks`].
    #[non_exhaustive]
    pub struct TaskPage {
        1 => tasks: Vec<TaskStatus>,
        /// The number of matches on all pages.
        2 => total: u64,
        3 => now: Timestamp,
    }
}

tagged! {
    /// One task of one queue.
    #[non_exhaustive]
    pub struct TaskStatus {
        1 => topic: String,
        2 => subscription: String,
        /// `None` for the jobs that name no task, and for those of any task beyond the limit on names.
        3 => task: Option<String>,
        4 => ready: u64,
        5 => running: u64,
        /// Those that are not due yet, and have not failed.
        6 => delayed: u64,
        /// Those that wait for a retry after a failure.
        7 => retrying: u64,
        8 => dead: u64,
        /// How long the oldest ready job has been ready.
        9 => oldest_ready_ms: Option<u64>,
        /// The number of live workers that have the task.
        10 => workers: u32,
        /// The limit of a job whose send has chosen none, after any cap. `None` until a worker has stated it.
        11 => max_attempts: Option<u32>,
        /// These two are `None` if the queue's backoff applies.
        12 => backoff_initial_ms: Option<u64>,
        13 => backoff_max_ms: Option<u64>,
        14 => paused: bool,
        /// The limits in force.
        15 => rate_per_day: Option<u64>,
        16 => burst: Option<u32>,
        17 => max_in_flight: Option<u32>,
        /// The settings that an operator has set in place of the code's, such as `rate` and `max_in_flight`.
        18 => overridden: Vec<String>,
        19 => outage: Option<TaskOutage>,
        /// The failed attempts since the last success, and when the first of them failed.
        20 => failures_in_a_row: u64,
        21 => failing_since: Option<Timestamp>,
        22 => last_success_at: Option<Timestamp>,
        23 => last_failure: Option<TaskFailure>,
        24 => last_dead_at: Option<Timestamp>,
        /// The events since `counted_since`.
        25 => totals: Figures,
        /// The events of the last hour or day, or since `counted_since` if that is later.
        26 => recent: Figures,
        /// The minutes of the last hour, or the hours of the last day, in which anything happened. Oldest first.
        27 => points: Vec<StatsPoint>,
        /// The most urgent comes first.
        28 => problems: Vec<TaskProblem>,
        /// The ready jobs that could start now, under the task's own limits and its circuit breaker.
        29 => runnable: u64,
        /// The settings in force that have no field above. [`Self::rules`] returns all of them.
        30 => other_rules: TaskRules,
        /// When the broker began to count, as after a restart.
        31 => counted_since: Option<Timestamp>,
    }
}

tagged! {
    /// The state of a task whose circuit breaker is open.
    #[non_exhaustive]
    pub struct TaskOutage {
        1 => since: Timestamp,
        /// When a job that has already failed is tried next.
        2 => probe_at: Timestamp,
        /// The earliest time at which failed probes cost attempts.
        3 => free_until: Timestamp,
    }
}

tagged! {
    /// A failed attempt of one of a task's jobs, or the death of a follow-up whose parts have failed.
    #[non_exhaustive]
    pub struct TaskFailure {
        1 => at: Timestamp,
        2 => offset: Offset,
        3 => code: u32,
        /// A worker's text, so escape it for a terminal. Empty once its job has been removed.
        4 => error: String,
    }
}

named! {
    /// A reason for an operator to look at a task.
    pub enum TaskProblemKind {
        /// Its circuit breaker is open.
        Outage = "outage",
        /// All or most of its recent attempts have failed.
        Failing = "failing",
        /// Its jobs wait, and none of the live workers can run them.
        NoHandler = "no_handler",
        /// One of its jobs has died within the last hour, and it still has dead letters.
        NewDeadLetters = "new_dead_letters",
        Paused = "paused",
    } added {
        /// Some of its unfinished jobs have been failing for at least ten minutes.
        FailingJobs = "failing_jobs",
        /// One of its jobs has been ready for longer than the broker's `problems.late_after_ms`.
        Late = "late",
        /// It has released jobs with a delay, and none has succeeded for twelve hours since.
        NotFinishing = "not_finishing",
    }
}

tagged! {
    /// A problem of one task.
    #[non_exhaustive]
    pub struct TaskProblem {
        1 => kind: TaskProblemKind,
        /// A clause about the task, such as `is paused`. It may quote a worker's text.
        2 => text: String,
        3 => since: Option<Timestamp>,
        /// The start of `text`, without any words of a worker.
        4 => summary: String,
        /// The worker's words with which `text` ends.
        5 => quote: Option<String>,
        /// The problem of the same task from which this one follows.
        6 => caused_by: Option<TaskProblemKind>,
    }
}

tagged! {
    /// Pauses, resumes or limits one task. A limit that is given overrides the one in the code, and 0 removes it.
    #[non_exhaustive]
    pub struct ControlTask {
        1 => topic: String,
        2 => subscription: String,
        3 => task: String,
        /// Resuming also closes the task's circuit breaker.
        4 => paused: Option<bool>,
        /// At most one million per second.
        5 => rate_per_day: Option<u64>,
        /// Needs a rate in the same call. At most 1,000,000. Default: one second's worth, and at least 1.
        6 => burst: Option<u32>,
        /// At most 100,000.
        7 => max_in_flight: Option<u32>,
        /// Returns to the code's limits, before any that this call gives are set.
        8 => reset: bool,
        /// The overrides that have no field above. [`Self::set_rules`] takes all of them.
        9 => other_rules: TaskRules,
    }
}

/// Joins and splits the settings of a type that has fields of its own for those of version 0.4.0.
macro_rules! with_rules {
    ($type:ident: $($field:ident),*) => {
        impl $type {
            /// Returns all the settings that it has.
            #[must_use]
            pub fn rules(&self) -> TaskRules {
                let mut rules = self.other_rules.clone();
                $(rules.$field = self.$field.or(rules.$field);)*
                rules
            }

            /// Replaces all its settings.
            pub fn set_rules(&mut self, mut rules: TaskRules) {
                $(self.$field = rules.$field.take();)*
                self.other_rules = rules;
            }
        }
    };
}

with_rules!(TaskStatus: max_attempts, backoff_initial_ms, backoff_max_ms, rate_per_day, burst, max_in_flight);
with_rules!(ControlTask: rate_per_day, burst, max_in_flight);

tagged! {
    /// Lists the live workers of the queues that the caller may see, or the lost ones.
    #[non_exhaustive]
    pub struct ListWorkers {
        1 => topic: Option<String>,
        /// Needs `topic`.
        2 => subscription: Option<String>,
        /// Lists only the workers that have this task.
        3 => task: Option<String>,
        4 => skip: u32,
        /// At most 200, which is also what 0 stands for.
        5 => limit: u32,
        /// Lists the workers that went silent within the last hour, without having stopped: the latest 100 of each queue.
        6 => lost: bool,
    }
}

tagged! {
    /// The reply to [`ListWorkers`].
    #[non_exhaustive]
    pub struct WorkerPage {
        1 => workers: Vec<WorkerStatus>,
        /// The number of matches on all pages.
        2 => total: u64,
        3 => now: Timestamp,
    }
}

tagged! {
    /// One worker of one queue.
    #[non_exhaustive]
    pub struct WorkerStatus {
        1 => topic: String,
        2 => subscription: String,
        /// The name that its attempts have in failure histories.
        3 => name: String,
        /// The application's version, if the worker states one.
        4 => version: Option<String>,
        /// Such as `python 0.4.0`. This and the next two are `None` for a consumer that does not register.
        5 => library: Option<String>,
        6 => started_at: Option<Timestamp>,
        7 => slots: Option<u32>,
        8 => seen_at: Option<Timestamp>,
        9 => running: u64,
        10 => tasks: Vec<String>,
        /// Whether it has said that it takes no more jobs, and stops once the running ones have ended.
        11 => draining: bool,
        /// Distinguishes it from other workers of its name. `None` for a consumer that does not register.
        12 => instance: Option<u32>,
    }
}

tagged! {
    /// Lists the running jobs of the queues that the caller may see, starting with the one that has run longest.
    #[non_exhaustive]
    pub struct ListRunning {
        1 => topic: Option<String>,
        /// Needs `topic`.
        2 => subscription: Option<String>,
        3 => task: Option<String>,
        /// At most 1,000. Default: 100.
        4 => limit: u32,
    }
}

tagged! {
    /// The reply to [`ListRunning`].
    #[non_exhaustive]
    pub struct RunningPage {
        1 => jobs: Vec<RunningJob>,
        /// The number of matches, including those beyond the limit.
        2 => total: u64,
        3 => now: Timestamp,
    }
}

tagged! {
    /// A job that a worker holds.
    #[non_exhaustive]
    pub struct RunningJob {
        1 => topic: String,
        2 => subscription: String,
        3 => offset: Offset,
        4 => id: String,
        5 => task: Option<String>,
        6 => worker: String,
        /// `None` if the worker has prefetched the job, and has not started it.
        7 => started_at: Option<Timestamp>,
        8 => attempt: u32,
        9 => max_attempts: u32,
        /// The [`WorkerStatus::instance`] of its worker. `None` if the job was taken before a restart or a failover.
        10 => instance: Option<u32>,
    }
}
