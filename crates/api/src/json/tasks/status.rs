//! The tasks of a queue, its workers, and the jobs that are running.

use millpond_protocol::call::{self, TaskProblemKind};
use millpond_protocol::rules::TaskRules;
use serde::{Serialize, Serializer};

use crate::json::stats::{Durations, StatsPoint};
use crate::json::{Named, Time, Word, named};
use crate::settings::task::{TASK_SETTINGS, TaskSettingKind};

named!(TaskProblemKind);

/// A page of tasks.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct TaskPage<'a> {
    /// By topic, subscription and name.
    tasks: Vec<TaskStatus<'a>>,
    /// The number of matches on all pages.
    total: u64,
    now: Time,
}

/// One task of one queue.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct TaskStatus<'a> {
    topic: &'a str,
    subscription: &'a str,
    /// Null for the jobs that name no task, and for those of any task beyond the limit on names.
    task: Option<&'a str>,
    ready: u64,
    /// The ready jobs that could start now, under the task's own limits and its circuit breaker.
    runnable: u64,
    running: u64,
    delayed: u64,
    /// The jobs that wait for a retry after a failure.
    retrying: u64,
    dead: u64,
    /// How long the oldest ready job has been ready.
    oldest_ready_ms: Option<u64>,
    /// The number of live workers that have the task.
    workers: u32,
    paused: bool,
    #[serde(flatten)]
    rules: RulesInForce,
    /// The settings that an operator has set in place of the code's, such as `rate` and `max_in_flight`.
    overridden: &'a [String],
    /// Null unless its circuit breaker is open.
    outage: Option<TaskOutage>,
    /// The failed attempts since the last success.
    failures_in_a_row: u64,
    /// When the first of those failed.
    failing_since: Option<Time>,
    last_success_at: Option<Time>,
    last_failure: Option<TaskFailure<'a>>,
    last_dead_at: Option<Time>,
    /// When the broker began to count, as after a restart.
    counted_since: Option<Time>,
    /// The events since `counted_since`.
    totals: TaskFigures,
    /// The events of the last hour or day, or since `counted_since` if that is later.
    recent: TaskFigures,
    /// On request, the minutes of the last hour or the hours of the last day in which anything happened, oldest first.
    /// Their `published`, `backlog` and `oldest_ready_ms` are 0.
    points: Vec<StatsPoint>,
    /// The most urgent comes first.
    problems: Vec<TaskStatusProblem<'a>>,
    /// Present if a control has named a task of which the broker knows no job and no worker.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A field for each setting of a task, which is null if it has no value. A rate also has its written form.
pub(crate) struct RulesInForce(TaskRules);

impl Serialize for RulesInForce {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_map(TASK_SETTINGS.iter().flat_map(|it| {
            let written =
                (it.kind == TaskSettingKind::Rate).then(|| (it.name, it.written(&self.0)));
            written.into_iter().chain([(it.field, it.stored(&self.0))])
        }))
    }
}

/// The state of a task whose circuit breaker is open.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
struct TaskOutage {
    since: Time,
    /// When a job that has already failed is tried next.
    probe_at: Time,
    /// The earliest time at which failed probes cost attempts.
    free_until: Time,
}

/// A failed attempt of one of a task's jobs.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
struct TaskFailure<'a> {
    at: Time,
    offset: u64,
    code: u32,
    error: &'a str,
}

/// The events of a task in some period.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
struct TaskFigures {
    acked: u64,
    /// Failed attempts.
    failed: u64,
    /// Jobs that became dead letters.
    dead: u64,
    /// The time from a send, or from the due time of a retry, to the delivery. Null if none was measured.
    waiting: Option<Durations>,
    /// The time from the start of a job to its ack or failure. Null if none was measured.
    running: Option<Durations>,
}

/// A reason for an operator to look at a task.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
struct TaskStatusProblem<'a> {
    kind: Word<TaskProblemKind>,
    /// For people: a clause about the task, such as `is paused`.
    text: &'a str,
    /// The start of `text`, without any words of a worker.
    summary: &'a str,
    /// The worker's words with which `text` ends.
    quote: Option<&'a str>,
    since: Option<Time>,
}

/// A page of workers. It is cut short if they have very many tasks.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct WorkerPage<'a> {
    workers: Vec<WorkerStatus<'a>>,
    /// The number of matches on all pages.
    total: u64,
    now: Time,
}

/// One worker of one queue.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct WorkerStatus<'a> {
    topic: &'a str,
    subscription: &'a str,
    /// The name that its attempts have in failure histories.
    name: &'a str,
    /// The application's version, if the worker states one.
    version: Option<&'a str>,
    /// Such as `python 0.4.0`. Null, like `started_at` and `slots`, for a consumer that does not register.
    library: Option<&'a str>,
    started_at: Option<Time>,
    slots: Option<u32>,
    seen_at: Option<Time>,
    running: u64,
    tasks: &'a [String],
    /// Whether it has said that it takes no more jobs, and stops once the running ones have ended.
    draining: bool,
    /// Distinguishes it from other workers of its name. Null for a consumer that does not register.
    instance: Option<u32>,
}

/// The jobs that have run longest.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct RunningPage<'a> {
    jobs: Vec<RunningJob<'a>>,
    /// The number of matches, including those beyond the limit.
    total: u64,
    now: Time,
}

/// A job that a worker holds.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct RunningJob<'a> {
    topic: &'a str,
    subscription: &'a str,
    offset: u64,
    id: &'a str,
    task: Option<&'a str>,
    worker: &'a str,
    /// Null if the worker has prefetched the job, and has not started it.
    started_at: Option<Time>,
    attempt: u32,
    max_attempts: u32,
    /// The `instance` of its worker. Null if the job was taken before a restart or a failover.
    instance: Option<u32>,
}

impl<'a> From<&'a call::TaskPage> for TaskPage<'a> {
    fn from(page: &'a call::TaskPage) -> Self {
        Self {
            tasks: page.tasks.iter().map(TaskStatus::from).collect(),
            total: page.total,
            now: Time(page.now),
        }
    }
}

impl<'a> From<&'a call::TaskStatus> for TaskStatus<'a> {
    fn from(task: &'a call::TaskStatus) -> Self {
        let outage = task.outage.as_ref().map(|outage| TaskOutage {
            since: Time(outage.since),
            probe_at: Time(outage.probe_at),
            free_until: Time(outage.free_until),
        });
        let last_failure = task.last_failure.as_ref().map(|failure| TaskFailure {
            at: Time(failure.at),
            offset: failure.offset.0,
            code: failure.code,
            error: &failure.error,
        });
        let problems = task.problems.iter().map(|problem| TaskStatusProblem {
            kind: Word(problem.kind),
            text: &problem.text,
            summary: &problem.summary,
            quote: problem.quote.as_deref(),
            since: problem.since.map(Time),
        });
        Self {
            topic: &task.topic,
            subscription: &task.subscription,
            task: task.task.as_deref(),
            ready: task.ready,
            runnable: task.runnable,
            running: task.running,
            delayed: task.delayed,
            retrying: task.retrying,
            dead: task.dead,
            oldest_ready_ms: task.oldest_ready_ms,
            workers: task.workers,
            paused: task.paused,
            rules: RulesInForce(task.rules()),
            overridden: &task.overridden,
            outage,
            failures_in_a_row: task.failures_in_a_row,
            failing_since: task.failing_since.map(Time),
            last_success_at: task.last_success_at.map(Time),
            last_failure,
            last_dead_at: task.last_dead_at.map(Time),
            counted_since: task.counted_since.map(Time),
            totals: task.totals.into(),
            recent: task.recent.into(),
            points: task.points.iter().map(StatsPoint::from).collect(),
            problems: problems.collect(),
            warnings: Vec::new(),
        }
    }
}

impl From<call::Figures> for TaskFigures {
    fn from(figures: call::Figures) -> Self {
        Self {
            acked: figures.acked,
            failed: figures.failed,
            dead: figures.dead,
            waiting: Durations::of(figures.waiting),
            running: Durations::of(figures.running),
        }
    }
}

impl<'a> From<&'a call::WorkerPage> for WorkerPage<'a> {
    fn from(page: &'a call::WorkerPage) -> Self {
        Self {
            workers: page.workers.iter().map(WorkerStatus::from).collect(),
            total: page.total,
            now: Time(page.now),
        }
    }
}

impl<'a> From<&'a call::WorkerStatus> for WorkerStatus<'a> {
    fn from(worker: &'a call::WorkerStatus) -> Self {
        Self {
            topic: &worker.topic,
            subscription: &worker.subscription,
            name: &worker.name,
            version: worker.version.as_deref(),
            library: worker.library.as_deref(),
            started_at: worker.started_at.map(Time),
            slots: worker.slots,
            seen_at: worker.seen_at.map(Time),
            running: worker.running,
            tasks: &worker.tasks,
            draining: worker.draining,
            instance: worker.instance,
        }
    }
}

impl<'a> From<&'a call::RunningPage> for RunningPage<'a> {
    fn from(page: &'a call::RunningPage) -> Self {
        Self {
            jobs: page.jobs.iter().map(RunningJob::from).collect(),
            total: page.total,
            now: Time(page.now),
        }
    }
}

impl<'a> From<&'a call::RunningJob> for RunningJob<'a> {
    fn from(job: &'a call::RunningJob) -> Self {
        Self {
            topic: &job.topic,
            subscription: &job.subscription,
            offset: job.offset.0,
            id: &job.id,
            task: job.task.as_deref(),
            worker: &job.worker,
            started_at: job.started_at.map(Time),
            attempt: job.attempt,
            max_attempts: job.max_attempts,
            instance: job.instance,
        }
    }
}
