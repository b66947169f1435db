//! Decides which problems a task has. The console, the status, `doctor` and the alerts all show this list.

use millpond_protocol::call::{TaskProblem, TaskProblemKind, TaskStatus};
use millpond_protocol::{Offset, SubscriptionId, Timestamp};

use super::TaskSurvey;
use crate::limits::WORKER_ALIVE_MS;
use crate::queue::Queue;
use crate::state::subscription::Subscription;
use crate::state::subscription::dispatch::Unrunnable;
use crate::state::subscription::tasks::{Task, TaskId};
use crate::view::words::counted;

/// A task is failing once this many attempts in a row have failed, and they span this time. One bad moment is no problem.
const FAILURES_MIN: u64 = 5;
const FAILURES_SPAN_MS_MIN: u64 = 10_000;
/// Jobs that fail together may not run again for long. Their task is failing once they have waited for this time.
const RETRIES_WAIT_MS_MIN: u64 = 60_000;
/// A job is a problem this long after its first outage error. `millpond task give-up` has the same default.
const FAILING_JOB_MINUTES: u64 = 10;
/// How long a dead letter counts as new, and a task without unfinished jobs as failing.
const RECENT_MS: u64 = 3_600_000;
/// Jobs may poll for hours. Their task has a problem once none has succeeded for this long.
const RELEASED_HOURS: u64 = 12;

impl Queue {
    /// Returns whether a job waits although workers are alive, because they lack its task or have found that it does not fit.
    #[must_use]
    pub fn is_unrunnable(&self, id: SubscriptionId, offset: Offset, now: Timestamp) -> bool {
        let sub = self.subscriptions.get(&id);
        let offset = offset.0;
        sub.is_some_and(|sub| {
            let is_waiting = !sub.is_finished(offset) && sub.leases.get(offset).is_none();
            let is_missing = |task| sub.lacks_worker(task, now);
            is_waiting
                && (sub.task_id(offset).is_some_and(is_missing)
                    || sub.misfit(offset, now).is_some())
        })
    }

    /// Returns up to `limit` tasks that have ready jobs, and that none of the live workers has.
    #[must_use]
    pub fn missing_tasks(&self, id: SubscriptionId, limit: usize, now: Timestamp) -> Vec<String> {
        let Some(sub) = self.subscriptions.get(&id) else {
            return Vec::new();
        };
        let rows = sub.tasks().into_iter().flat_map(|tasks| tasks.rows_by_name());
        let missing = rows.filter(|(id, task)| task.jobs.ready > 0 && sub.lacks_worker(*id, now));
        Vec::from_iter(missing.take(limit).map(|(_, task)| task.name.clone()))
    }
}

impl Subscription {
    /// Returns whether registered workers are alive, and nothing shows that any worker has this task.
    pub(in crate::view) fn lacks_worker(&self, id: TaskId, now: Timestamp) -> bool {
        let Some(task) = self.tasks().filter(|_| id != TaskId::OTHER).map(|it| it.row(id)) else {
            return false;
        };
        // A session gets every task. A library's worker that does not register shows its tasks only by running them.
        let is_recent = |at| now.ms_since(at) < WORKER_ALIVE_MS / 2;
        let is_running = task.jobs.running > 0 || task.last_success_at.is_some_and(is_recent);
        let mut alive = self.dispatch.workers.alive(now).peekable();
        !is_running
            && self.sessions.is_empty()
            && alive.peek().is_some()
            && !alive.any(|it| it.has_task(&task.name))
    }

    /// Returns the recent report about a job's task, if the job waits as a misfit.
    pub(super) fn misfit(&self, offset: u64, now: Timestamp) -> Option<&Unrunnable> {
        let task = self.task_id(offset).unwrap_or_default();
        let report = self.dispatch.unrunnable.get(&task).filter(|it| it.until > now)?;
        self.retries.get(offset)?.may_be_misfit().then_some(report)
    }
}

impl TaskSurvey<'_> {
    fn is_missing(&self, id: TaskId) -> bool {
        // The first test is the cheaper one.
        self.registered_workers(id) == 0
            && !self.statements.is_empty()
            && self.sub.lacks_worker(id, self.now)
    }

    /// Returns the problems of a task whose status is otherwise complete.
    pub(super) fn problems(
        &self,
        id: TaskId,
        status: &TaskStatus,
        late_after_ms: Option<u64>,
    ) -> Vec<TaskProblem> {
        let task = self.tasks.row(id);
        let now = self.now;
        let found = [
            outage(status, now),
            failing(task, status, now).filter(|_| !self.sub.has_outlasted_outage(id, now)),
            self.failing_jobs(id),
            self.no_handler(id, status),
            new_dead_letters(status, now),
            paused(task, status),
            not_finishing(task, now),
            late(status, late_after_ms),
        ];
        let mut all = Vec::from_iter(found.into_iter().flatten());
        for at in 0..all.len() {
            // A problem that has a cause is not posted, so it cannot stand for another.
            let is_root = |kind: &TaskProblemKind| {
                all.iter().any(|it| it.kind == *kind && it.caused_by.is_none())
            };
            let cause = causes(all[at].kind).iter().copied().find(is_root);
            all[at].caused_by = cause.or(all[at].caused_by);
        }
        all
    }

    fn failing_jobs(&self, id: TaskId) -> Option<TaskProblem> {
        let before = Timestamp(self.now.0.saturating_sub(FAILING_JOB_MINUTES * 60_000_000));
        let (count, since) = self.sub.failing_jobs(id, before, self.now)?;
        let jobs = counted(count, "job");
        let summary = format!("has had {jobs} failing for {FAILING_JOB_MINUTES} minutes or more");
        Some(problem(TaskProblemKind::FailingJobs, summary, Some(since)))
    }

    fn no_handler(&self, id: TaskId, status: &TaskStatus) -> Option<TaskProblem> {
        let kind = TaskProblemKind::NoHandler;
        let now = self.now;
        if status.ready > 0 && self.is_missing(id) {
            let summary = format!(
                "has {}, but the code of the live workers has no task of this name",
                counted(status.ready, "ready job")
            );
            let ready_at = |ms: u64| Timestamp(now.0.saturating_sub(ms * 1_000));
            return Some(problem(kind, summary, status.oldest_ready_ms.map(ready_at)));
        }
        let misfit = self.sub.dispatch.unrunnable.get(&id);
        let misfit = misfit.filter(|it| it.until > now && status.ready + status.retrying > 0)?;
        let summary = "has jobs that a worker could not run".to_owned();
        let found = problem(kind, summary, Some(misfit.since));
        Some(quoting(found, "it said", &misfit.reason))
    }
}

/// Returns the problems of the same task from which one of this kind can follow, the most likely first.
fn causes(kind: TaskProblemKind) -> &'static [TaskProblemKind] {
    use TaskProblemKind::{Failing, FailingJobs, Late, NoHandler, NotFinishing, Outage, Paused};
    match kind {
        Failing => &[Outage],
        FailingJobs => &[Outage, Failing, Paused],
        NotFinishing => &[Paused, Outage, NoHandler, Failing],
        Late => &[Paused, Outage, NoHandler],
        _ => &[],
    }
}

fn outage(status: &TaskStatus, now: Timestamp) -> Option<TaskProblem> {
    let outage = status.outage.as_ref()?;
    let cost = if outage.free_until > now {
        "its jobs wait at no cost"
    } else {
        "the jobs that have been failing for outage_max use their attempts"
    };
    let summary = format!("has an outage, and {cost}");
    let found = problem(TaskProblemKind::Outage, summary, Some(outage.since));
    Some(with_error(found, status))
}

fn failing(task: &Task, status: &TaskStatus, now: Timestamp) -> Option<TaskProblem> {
    let of = |summary, since| problem(TaskProblemKind::Failing, summary, Some(since));
    // This shares the kind of a streak and outlasts an outage, because those come and go while some attempts succeed.
    if let Some(rate) = task.activity.failure_rate.mostly_failing(now) {
        let failed = rate.failed;
        let attempts = rate.attempts;
        let summary = format!("has failed on {failed} of its last {attempts} attempts");
        return Some(with_error(of(summary, rate.since), status));
    }
    if status.outage.is_some() {
        return None;
    }
    if let Some(((since, count), last)) = task.streak.zip(task.last_failure.as_ref())
        && count >= FAILURES_MIN
        && (last.at.ms_since(since) >= FAILURES_SPAN_MS_MIN
            || status.retrying > 0 && now.ms_since(since) >= RETRIES_WAIT_MS_MIN)
        && (is_recent(last.at, now) || status.retrying > 0)
    {
        let summary = format!("has failed {count} times in a row");
        return Some(with_error(of(summary, since), status));
    }
    // A nightly job that has died must still show in the morning, even if it never ran.
    let died_at = task.last_dead_at.filter(|at| status.dead > 0 && !is_recent(*at, now))?;
    let summary = "has had no success since a job died".to_owned();
    let mut found = match task.streak.filter(|(since, _)| *since <= died_at) {
        Some((since, _)) => with_error(of(summary, since), status),
        None if task.last_success_at.is_none_or(|at| at < died_at) => of(summary, died_at),
        None => return None,
    };
    found.caused_by = Some(TaskProblemKind::NewDeadLetters);
    Some(found)
}

fn new_dead_letters(status: &TaskStatus, now: Timestamp) -> Option<TaskProblem> {
    status.last_dead_at.filter(|at| status.dead > 0 && is_recent(*at, now))?;
    let letters = counted(status.dead, "dead letter");
    let summary = format!("has {letters}, the last from within the hour");
    Some(problem(TaskProblemKind::NewDeadLetters, summary, None))
}

fn paused(task: &Task, status: &TaskStatus) -> Option<TaskProblem> {
    let since = task.paused_at?;
    let summary = format!("is paused, with {}", counted(status.ready, "ready job"));
    Some(problem(TaskProblemKind::Paused, summary, Some(since)))
}

fn not_finishing(task: &Task, now: Timestamp) -> Option<TaskProblem> {
    let is_old = |since: &Timestamp| now.ms_since(*since) >= RELEASED_HOURS * 3_600_000;
    let since = task.released_since.filter(is_old)?;
    let age = roughly(now.ms_since(since));
    let summary = format!("has released jobs, and none has succeeded for {age}");
    Some(problem(TaskProblemKind::NotFinishing, summary, Some(since)))
}

fn late(status: &TaskStatus, late_after_ms: Option<u64>) -> Option<TaskProblem> {
    let max_ms = late_after_ms?;
    let ready_ms = status.oldest_ready_ms.filter(|ms| *ms > max_ms)?;
    let summary = format!("has a job that has been ready for {}", roughly(ready_ms));
    Some(problem(TaskProblemKind::Late, summary, None))
}

fn problem(kind: TaskProblemKind, summary: String, since: Option<Timestamp>) -> TaskProblem {
    let mut problem = TaskProblem::default();
    problem.kind = kind;
    problem.since = since;
    problem.text = summary.clone();
    problem.summary = summary;
    problem
}

fn with_error(problem: TaskProblem, status: &TaskStatus) -> TaskProblem {
    let last = status.last_failure.as_ref();
    let error = last.and_then(|it| it.error.lines().next());
    quoting(problem, "the last error was", error.unwrap_or_default())
}

fn quoting(mut problem: TaskProblem, lead: &str, quote: &str) -> TaskProblem {
    problem.text = format!("{}; {lead}: {quote}", problem.summary);
    problem.quote = Some(quote.to_owned());
    problem
}

fn is_recent(at: Timestamp, now: Timestamp) -> bool {
    now.ms_since(at) < RECENT_MS
}

/// Returns a duration in the largest unit of which it has at least two.
fn roughly(ms: u64) -> String {
    let units = [("day", 86_400_000), ("hour", 3_600_000), ("minute", 60_000)];
    let unit = units.into_iter().find(|(_, unit_ms)| ms >= 2 * unit_ms);
    let (name, unit_ms) = unit.unwrap_or(("second", 1_000));
    counted(ms / unit_ms, name)
}
