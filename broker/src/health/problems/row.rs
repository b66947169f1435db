//! Decides the problems of one subscription, and which of them explain those of its tasks.

use millpond_api::json::Problem as Kind;
use millpond_parse::duration::format_ms;
use millpond_protocol::Timestamp;
use millpond_protocol::call::{TaskProblem, TaskProblemKind, TaskStatus, TokenLimits};
use millpond_protocol::control::SubscriptionView;
use millpond_protocol::scope::Action;
use millpond_queue::{Activity, MostlyFailing, counted};

use super::flows::Rates;
use super::streaks::{DEAD_NEW_MS, Streak};
use super::{Code, Problem, Subject, Symptoms, Waits};
use crate::shard::admin::push;
use crate::shard::admin::subscriptions::hide_error;

/// How long workers may take to start, after a deployment or when they are scaled from zero.
const START_MS_MAX: u64 = 5 * 60_000;
/// The problems that keep a whole subscription from delivering, in the order in which the queue names a stall's reason.
const STALLS: [Kind; 4] = [Kind::Paused, Kind::BreakerOpen, Kind::NoConsumers, Kind::Stalled];

/// The state of a subscription at one moment.
pub(super) struct Reading {
    pub view: SubscriptionView,
    pub activity: Activity,
    /// Whether anything but its own limits and order keeps it from delivering.
    pub is_blocked: bool,
    /// `None` unless it is a queue of tasks. It has at least those with a problem.
    pub tasks: Option<Vec<TaskStatus>>,
}

/// A subscription with its activity and its problems.
pub(crate) struct Row {
    pub view: SubscriptionView,
    pub activity: Activity,
    pub failing: Option<Streak>,
    /// `None` for a queue of tasks, whose tasks are judged one by one.
    pub mostly_failing: Option<MostlyFailing>,
    pub rates: Option<Rates>,
    pub waits: Waits,
    /// The kinds of its own problems and of those of its tasks. Here and below, the most urgent comes first.
    pub problems: Vec<Kind>,
    /// The problems that no task accounts for.
    pub own_problems: Vec<Problem>,
    pub task_problems: Vec<Problem>,
    /// One for each kind that [`Self::restrict`] has removed from `task_problems`.
    hidden: Vec<Problem>,
}

impl Row {
    /// Decides a subscription's problems. Also returns the tasks of the reading.
    pub(super) fn new(
        reading: Reading,
        symptoms: &Symptoms,
        now: Timestamp,
    ) -> (Self, Vec<TaskStatus>) {
        let id = reading.view.id;
        let tasks = reading.tasks;
        let (failing, mostly_failing, deaths) = {
            let streaks = symptoms.streaks.lock();
            let mostly_failing = streaks.mostly_failing(id, now).filter(|_| tasks.is_none());
            (streaks.lasting(id), mostly_failing, streaks.deaths(id))
        };
        let rates = symptoms.flows.lock().rates(id);
        let mut row = Self {
            waits: match reading.view.backlog {
                0 => Waits::new(),
                _ => symptoms.waits.of(id, now),
            },
            view: reading.view,
            activity: reading.activity,
            failing,
            mostly_failing,
            rates,
            problems: Vec::new(),
            own_problems: Vec::new(),
            task_problems: Vec::new(),
            hidden: Vec::new(),
        };
        // A queue of tasks has seen the same releases, and also knows whether a worker has the task by now.
        row.task_problems = match &tasks {
            Some(tasks) => row.of_tasks(tasks),
            None => row.of_waits(),
        };
        for problem in &mut row.task_problems {
            problem.is_young = problem.code == Code::Task(TaskProblemKind::NoHandler)
                && problem.since.is_some_and(|at| now.ms_since(at) < START_MS_MAX);
        }
        let tasks = tasks.unwrap_or_default();
        let kinds = row.own_kinds(&tasks, reading.is_blocked, symptoms.late_after_ms(), now);
        let stall = STALLS.into_iter().find(|stall| kinds.contains(stall));
        let own = |kind: &Kind| row.own_problem(*kind, stall, deaths, now);
        row.own_problems = kinds.iter().map(own).collect();
        for problem in row.own_problems.iter_mut().chain(&mut row.task_problems) {
            let cause = || cause(problem.code, &kinds).map(Code::Subscription);
            problem.caused_by = problem.caused_by.or_else(cause);
        }
        row.problems =
            Vec::from_iter(row.all_problems().filter_map(|it| it.code.in_subscription()));
        row.problems.sort_unstable();
        row.problems.dedup();
        (row, tasks)
    }

    /// Removes the names of tasks and the errors, unless the token may see the topic's messages.
    pub(super) fn restrict(&mut self, limits: &TokenLimits) {
        hide_error(&mut self.activity.breaker, &self.view.topic, limits);
        let allows = |action| limits.allows(action, Some(&self.view.topic));
        if allows(Action::Read) || allows(Action::Consume) {
            return;
        }
        let mut subject = self.subject(None);
        subject.is_hidden = true;
        let hide = |it: Problem| Problem::new(it.code, subject.clone(), hidden(it.code).to_owned());
        self.waits.clear();
        self.task_problems.dedup_by_key(|it| it.code);
        self.hidden = self.task_problems.drain(..).map(hide).collect();
    }

    /// Returns how long the ready and the leased messages will last, if there are any and the consumers are gaining on them.
    pub fn empty_in_ms(&self) -> Option<u64> {
        let lead_per_s = self.rates?.lead_per_s?;
        let due = self.view.ready + self.view.in_flight;
        (due > 0).then(|| (due as f64 * 1_000.0 / lead_per_s).ceil() as u64)
    }

    pub(super) fn all_problems(&self) -> impl Iterator<Item = &Problem> {
        let own = self.own_problems.iter();
        own.chain(&self.task_problems).chain(&self.hidden)
    }

    fn dropped(&self) -> u64 {
        self.rates.map_or(0, |rates| rates.dropped)
    }

    fn subject(&self, task: Option<String>) -> Subject {
        Subject {
            topic: self.view.topic.clone(),
            subscription: Some(self.view.name.clone()),
            task,
            ..Subject::default()
        }
    }

    fn of_tasks(&self, tasks: &[TaskStatus]) -> Vec<Problem> {
        let describe = |task: &TaskStatus, found: &TaskProblem| Problem {
            size: match found.kind {
                TaskProblemKind::NewDeadLetters => task.recent.dead,
                _ => task.ready + task.retrying,
            },
            ..Problem::of_task(self.subject(task.task.clone()), found)
        };
        let mut problems = Vec::new();
        for task in tasks {
            problems.extend(task.problems.iter().map(|found| describe(task, found)));
        }
        let kinds = TaskProblemKind::ALL.map(Code::Task);
        problems.sort_by_key(|problem| kinds.iter().position(|one| *one == problem.code));
        problems
    }

    fn of_waits(&self) -> Vec<Problem> {
        let problems = self.waits.iter().map(|(task, wait)| {
            let code = Code::Task(TaskProblemKind::NoHandler);
            let summary = "has jobs that a worker cannot run".to_owned();
            let mut problem = Problem::new(code, self.subject(Some(task.clone())), summary);
            problem.since = Some(wait.since);
            if !wait.reason.is_empty() {
                problem.text = format!("{}: {}", problem.summary, wait.reason);
                problem.quote = Some(wait.reason.clone());
            }
            problem
        });
        problems.collect()
    }

    fn own_kinds(
        &self,
        tasks: &[TaskStatus],
        is_blocked: bool,
        late_after_ms: Option<u64>,
        now: Timestamp,
    ) -> Vec<Kind> {
        let view = &self.view;
        let activity = &self.activity;
        let a_task_has = |kind| self.task_problems.iter().any(|it| it.code == Code::Task(kind));
        let breaker = activity.breaker.as_ref();
        let is_open = !activity.breaks_by_task && breaker.is_some_and(|it| it.opened_at.is_some());
        let is_failure_explained =
            is_open || a_task_has(TaskProblemKind::Outage) || a_task_has(TaskProblemKind::Failing);
        let is_failing =
            self.mostly_failing.is_some() || self.failing.is_some() && !is_failure_explained;
        let has_new_dead = activity.last_dead_at.is_some_and(|at| now.ms_since(at) < DEAD_NEW_MS);
        let is_death_explained = a_task_has(TaskProblemKind::NewDeadLetters);
        let held: u64 = tasks.iter().filter(|it| it.paused).map(|it| it.ready).sum();
        let is_held = view.paused || (held > 0 && held >= view.ready);
        let is_forbidden = push::is_marked(view);
        let has_work = view.ready > 0 && !activity.only_stores_dead_letters;
        let is_unserved = has_work && !activity.is_consumed && !is_held && !is_forbidden;
        let is_stalled = view.stalled.is_some() && (is_blocked || is_forbidden);
        let ages = view.oldest_ready_ms.zip(late_after_ms);
        let is_late = has_work && ages.is_some_and(|(ready_ms, max_ms)| ready_ms > max_ms);
        let verdicts = [
            (Kind::BreakerOpen, is_open),
            (Kind::Failing, is_failing),
            (Kind::NewDeadLetters, has_new_dead && !is_death_explained),
            (Kind::NoConsumers, is_unserved),
            (Kind::Paused, view.paused),
            (Kind::Dropping, self.dropped() > 0),
            (Kind::Late, is_late && !a_task_has(TaskProblemKind::Late)),
            (Kind::Stalled, is_stalled && !(is_open || is_unserved || is_held)),
            (Kind::DeadLetters, view.dead > 0 && !has_new_dead && !is_death_explained),
        ];
        Vec::from_iter(verdicts.into_iter().filter_map(|(kind, holds)| holds.then_some(kind)))
    }

    /// `stall` is the problem to which the queue's one reason for a stall belongs.
    fn own_problem(&self, kind: Kind, stall: Option<Kind>, deaths: u64, now: Timestamp) -> Problem {
        let view = &self.view;
        let activity = &self.activity;
        let mut clause = match view.stalled.as_ref().filter(|_| stall == Some(kind)) {
            Some(reason) => format!("is stalled: {reason}"),
            None => self.clause(kind),
        };
        if matches!(kind, Kind::NoConsumers | Kind::Paused) {
            clause = format!("{clause}, with {}", counted(view.ready, "ready message"));
        }
        let mut problem = Problem::new(Code::Subscription(kind), self.subject(None), clause);
        problem.size = view.ready;
        match kind {
            Kind::BreakerOpen => {
                problem.since = activity.breaker.as_ref().and_then(|it| it.opened_at)
            }
            Kind::Failing => {
                let of_streak = self.failing.map(|streak| streak.first_at);
                problem.since = self.mostly_failing.map(|rate| rate.since).or(of_streak);
                problem.size = view.backlog;
            }
            Kind::NewDeadLetters => problem.size = deaths,
            Kind::Dropping => problem.size = self.dropped(),
            Kind::NoConsumers => {
                let idle_ms = activity.last_take_at.map(|at| now.ms_since(at));
                let mut waits_ms = idle_ms.into_iter().chain(view.oldest_ready_ms);
                problem.is_young = waits_ms.any(|ms| ms < START_MS_MAX);
            }
            _ => {}
        }
        problem
    }

    fn clause(&self, kind: Kind) -> String {
        let letters = counted(self.view.dead, "dead letter");
        match kind {
            Kind::BreakerOpen => "has an open circuit breaker".to_owned(),
            Kind::Failing => match self.mostly_failing {
                Some(rate) => format!(
                    "is failing: {} of its last {} attempts have failed",
                    rate.failed, rate.attempts
                ),
                None => {
                    let count = self.failing.map_or(0, |streak| streak.failures);
                    format!("is failing: its last {count} attempts have all failed")
                }
            },
            Kind::NewDeadLetters => format!("has {letters}, the latest from the last hour"),
            Kind::NoConsumers => "has no consumers".to_owned(),
            Kind::Paused => "is paused".to_owned(),
            Kind::Dropping => format!(
                "has dropped {} in the last minute, on expiry or at its topic's limit",
                counted(self.dropped(), "unfinished message")
            ),
            Kind::Late => {
                let age = format_ms(self.view.oldest_ready_ms.unwrap_or(0));
                format!("has a message that has been ready for {age}")
            }
            Kind::NoHandler | Kind::Stalled => "is stalled".to_owned(),
            Kind::DeadLetters => format!("has {letters}"),
        }
    }
}

/// Returns the one among a subscription's own problems from which another follows. A death follows from none: it is a
/// loss of its own.
fn cause(code: Code, own: &[Kind]) -> Option<Kind> {
    let causes: &[Kind] = match code {
        Code::Subscription(Kind::Failing) => &[Kind::BreakerOpen],
        Code::Subscription(Kind::Stalled) => &[Kind::Failing],
        Code::Subscription(Kind::Late) | Code::Task(TaskProblemKind::Late) => &STALLS,
        Code::Task(TaskProblemKind::FailingJobs | TaskProblemKind::NotFinishing) => &STALLS[..3],
        _ => &[],
    };
    causes.iter().copied().find(|kind| own.contains(kind))
}

/// Returns the clause about tasks that the caller may not see.
fn hidden(code: Code) -> &'static str {
    match code {
        Code::Task(TaskProblemKind::Outage) => "has an outage",
        Code::Task(TaskProblemKind::FailingJobs) => "has jobs that keep failing",
        Code::Task(TaskProblemKind::NoHandler) => "has jobs that no worker can run",
        Code::Task(TaskProblemKind::NewDeadLetters) => "has new dead letters",
        Code::Task(TaskProblemKind::Paused) => "is paused",
        Code::Task(TaskProblemKind::NotFinishing) => "releases its jobs, and finishes none",
        Code::Task(TaskProblemKind::Late) => "has a job that has been ready for too long",
        _ => "is failing",
    }
}
