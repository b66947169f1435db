//! Describes the tasks of a queue: their jobs by state, their limits and their latest outcomes.

mod problems;
mod reasons;
mod workers;

use std::collections::BTreeMap;

use millpond_protocol::call::{StatsSpan, TaskCount, TaskFailure, TaskStatus};
use millpond_protocol::{Offset, SubscriptionId, Timestamp};

pub(super) use self::reasons::task_reasons;
use super::backlog::{ScanBudget, awaiting_runs, dead, first_undelayed};
use crate::planted::tasks::TaskBug;
use crate::queue::Queue;
use crate::state::subscription::Subscription;
use crate::state::subscription::lanes::{Lanes, Stage};
use crate::state::subscription::tasks::{
    AsideKey, JobCounts, JobKind, Statement, Task, TaskId, Tasks,
};
use crate::state::topic::Topic;

/// The number of jobs of each kind that a view reads because they have come due since the last record. Dispatch proposes
/// that record within a second, even without consumers.
const CAME_DUE_READ_MAX: usize = 1_000;
/// The number of keys whose jobs a view reads to find a task's oldest ready one.
const KEYS_READ_MAX: usize = 1_000;
/// The number of a task's purged or redriven dead letters that a view passes to find its newest.
const DEATHS_READ_MAX: usize = 1_000;
/// A task that has neither jobs, controls nor workers is listed for this long after its last job. That covers a weekly one.
const LISTED_MS: u64 = 8 * 24 * 3_600_000;

/// Chooses the tasks to describe, and how.
#[derive(Copy, Clone, Debug, Default)]
pub struct TaskView<'a> {
    pub task: Option<&'a str>,
    /// Anything but a day stands for an hour.
    pub span: StatsSpan,
    pub with_points: bool,
    pub problems_only: bool,
    /// A job that has been ready for longer than this is a problem of its task.
    pub late_after_ms: Option<u64>,
}

/// The facts that the descriptions of all tasks of a queue share.
pub(super) struct TaskSurvey<'a> {
    sub: &'a Subscription,
    topic: &'a Topic,
    lanes: &'a Lanes,
    tasks: &'a Tasks,
    /// The statements of the live workers, each with their number.
    statements: Vec<(&'a Statement, u32)>,
    /// The number of consumers that do not register, and so get every task's jobs.
    plain_consumers: u32,
    /// The stage, the due time and the offset of the jobs that are ready although the lanes have them as waiting.
    came_due: BTreeMap<TaskId, Vec<(Stage, Timestamp, u64)>>,
    /// Whether `came_due` has all of those.
    is_current: bool,
    pub awaiting_runs: BTreeMap<TaskId, u64>,
    counted_since: Option<Timestamp>,
    now: Timestamp,
}

impl Queue {
    /// Returns the queues of tasks.
    pub fn task_queues(&self) -> impl Iterator<Item = SubscriptionId> {
        self.subscriptions.task_queues().iter().copied()
    }

    /// Returns whether a take gets even the tasks that it excepts.
    #[must_use]
    pub fn ignores_excepted_tasks(&self, id: SubscriptionId) -> bool {
        let sub = self.subscriptions.get(&id);
        sub.is_some_and(|sub| sub.ignores_excepted_tasks(self.subscriptions.fair_from()))
    }

    /// Returns the number of rows that [`Self::task_statuses`] reads.
    #[must_use]
    pub fn task_count(&self, id: SubscriptionId) -> usize {
        let tasks = self.subscriptions.get(&id).and_then(Subscription::tasks);
        tasks.map_or(0, |tasks| tasks.rows().count())
    }

    /// Describes a queue's tasks, by name.
    #[must_use]
    pub fn task_statuses(
        &self,
        id: SubscriptionId,
        view: &TaskView<'_>,
        now: Timestamp,
    ) -> Vec<TaskStatus> {
        let Some(survey) = self.task_survey(id, now) else {
            return Vec::new();
        };
        let oldest = survey.oldest_in_backlog();
        let rows = survey.tasks.rows_by_name();
        let rows = rows.filter(|(id, task)| match view.task {
            Some(name) => *id != TaskId::OTHER && task.name == name,
            None => survey.is_listed(*id, task),
        });
        let statuses = rows.map(|(id, _)| {
            let mut status = survey.status(id, oldest.get(&id).copied(), view);
            status.last_failure = self.group_failure(&survey, id).or(status.last_failure);
            status
        });
        Vec::from_iter(statuses.filter(|it| !view.problems_only || !it.problems.is_empty()))
    }

    /// Returns the unfinished jobs of each task that has any, unless a reading of the messages might give other counts.
    #[must_use]
    pub fn kept_task_counts(&self, id: SubscriptionId, now: Timestamp) -> Option<Vec<TaskCount>> {
        let survey = self.task_survey(id, now)?;
        let TaskSurvey { sub, topic, tasks, .. } = survey;
        let is_exact = survey.is_current
            && !sub.is_held()
            && !sub.has_unsorted(topic)
            && tasks.row(TaskId::OTHER).jobs.is_empty()
            && self.unindexed(topic).is_none();
        let count = |(id, task): (TaskId, &Task)| {
            let jobs = survey.listed_jobs(id);
            let mut count = TaskCount::default();
            count.task = Some(task.name.clone());
            count.ready = jobs.ready;
            count.leased = jobs.running;
            count.delayed = jobs.delayed;
            count.retrying = jobs.retrying;
            count
        };
        let rows = tasks.rows_by_name().filter(|(_, it)| !it.jobs.is_empty());
        is_exact.then(|| rows.map(count).collect())
    }

    /// Returns the task of an unfinished job or of a dead letter, if it is known.
    #[must_use]
    pub fn task_of(&self, id: SubscriptionId, offset: Offset) -> Option<&str> {
        let sub = self.subscriptions.get(&id)?;
        let tasks = sub.tasks()?;
        let task = sub.task_id(offset.0).or(tasks.task_of_dead(offset.0))?;
        (task != TaskId::OTHER).then(|| tasks.row(task).name.as_str())
    }

    /// Returns the limit of a task's jobs whose sends have chosen none, or `None` if no worker has stated one.
    #[must_use]
    pub fn task_max_attempts(&self, id: SubscriptionId, task: &str) -> Option<u32> {
        let sub = self.subscriptions.get(&id)?;
        let tasks = sub.tasks()?;
        let stated = tasks.stated_attempts(tasks.id(task).unwrap_or_default())?;
        Some(stated.min(sub.config.max_attempts))
    }

    /// Returns the error of a task's newest dead letter, if that is a follow-up which has died of its parts since the
    /// task's last failed attempt. Such a death is no attempt, so the task's row lacks its error.
    fn group_failure(&self, survey: &TaskSurvey<'_>, id: TaskId) -> Option<TaskFailure> {
        let TaskSurvey { sub, tasks, .. } = survey;
        let task = tasks.row(id);
        let failed_at = task.last_failure.as_ref().map(|last| last.at);
        if task.dead == 0 || task.last_dead_at <= failed_at || self.groups.is_empty() {
            return None;
        }
        let dead = self.topics.get(&sub.dead_topic?)?;
        let mut cursor = self.task_cursor(dead, std::slice::from_ref(&task.name));
        let offsets = std::iter::successors(Some(dead.next), |end| cursor.last_below(*end));
        let letter = offsets
            .take(DEATHS_READ_MAX)
            .filter_map(|offset| self.dead_letter_at(dead.id, Offset(offset)))
            .find(|it| {
                it.subscription_id == sub.id && tasks.task_of_dead(it.source_offset.0) == Some(id)
            })?;
        if Some(letter.dead_at) <= failed_at || !sub.groups.is_unreleased(letter.source_offset.0) {
            return None;
        }
        let mut failure = TaskFailure::default();
        failure.at = letter.dead_at;
        failure.offset = letter.source_offset;
        failure.error = letter.errors.last()?.to_string();
        Some(failure)
    }

    /// Returns `None` unless the subscription is a queue of tasks.
    pub(super) fn task_survey(&self, id: SubscriptionId, now: Timestamp) -> Option<TaskSurvey<'_>> {
        let (sub, topic) = self.subscription_and_topic(id)?;
        let lanes = sub.lanes.as_deref()?;
        let tasks = sub.tasks()?;
        let mut came_due = BTreeMap::<_, Vec<_>>::new();
        let mut is_current = true;
        let mut read = |stage, due: &mut dyn Iterator<Item = (Timestamp, u64)>| {
            for (at, offset) in (&mut *due).take(CAME_DUE_READ_MAX) {
                if let Some(member) = lanes.members.get(offset).filter(|it| it.stage() == stage) {
                    came_due.entry(member.task()).or_default().push((stage, at, offset));
                }
            }
            is_current &= due.next().is_none();
        };
        read(Stage::Backoff, &mut sub.unwoken(now));
        read(Stage::Isolated, &mut sub.retries.isolated().keys(..=(now, u64::MAX)));
        read(Stage::Isolated, &mut sub.retries.held().keys(..));
        read(Stage::Delayed, &mut topic.delays.ready(now));
        Some(TaskSurvey {
            sub,
            topic,
            lanes,
            tasks,
            statements: sub.dispatch.workers.statements(now),
            plain_consumers: self.plain_consumers(sub, now).count() as u32,
            came_due,
            is_current,
            awaiting_runs: awaiting_runs(sub, topic, now),
            counted_since: self.stats.counted_since,
            now,
        })
    }
}

/// Returns the number of ready jobs whose tasks are paused.
pub(super) fn paused_jobs(sub: &Subscription) -> u64 {
    let rows = sub.tasks().into_iter().flat_map(Tasks::rows);
    let paused = rows.filter(|(_, task)| task.paused_at.is_some());
    paused.map(|(_, task)| task.jobs.ready).sum()
}

impl TaskSurvey<'_> {
    /// Returns how many jobs could start now as far as their tasks are concerned, and the share of each task that holds
    /// some of its ready jobs back.
    pub(super) fn runnable(&self) -> (u64, BTreeMap<TaskId, u64>) {
        let mut sum = 0;
        let mut limited = BTreeMap::new();
        for (id, _) in self.tasks.rows() {
            let count = self.runnable_of(id);
            sum += count;
            limited.extend((count < self.jobs(id).ready).then_some((id, count)));
        }
        (sum, limited)
    }

    fn status(&self, id: TaskId, oldest: Option<Timestamp>, view: &TaskView<'_>) -> TaskStatus {
        let task = self.tasks.row(id);
        let jobs = self.jobs(id);
        let now = self.now;
        let mut status = TaskStatus::default();
        status.topic = self.topic.name.to_string();
        status.subscription = self.sub.name.to_string();
        status.task = (id != TaskId::OTHER).then(|| task.name.clone());
        status.ready = jobs.ready;
        status.running = jobs.running;
        status.delayed = jobs.delayed;
        status.retrying = jobs.retrying;
        status.dead = self.dead(id);
        let free = self.sub.free_leases_after(self.sub.dispatch.count);
        status.runnable = self.runnable_of(id).min(free);
        status.workers = self.registered_workers(id) + self.plain_consumers;
        let ready_at = self.oldest_ready_at(id).into_iter().chain(oldest).min();
        status.oldest_ready_ms = ready_at.map(|at| now.ms_since(at));
        self.describe_settings(id, &mut status);

        status.outage =
            self.sub.task_outage(id).filter(|_| !self.sub.has_outlasted_outage(id, now));
        status.failing_since = task.streak.map(|(since, _)| since);
        status.failures_in_a_row = task.streak.map_or(0, |(_, count)| count);
        status.last_success_at = task.last_success_at;
        status.last_dead_at = task.last_dead_at;
        status.last_failure = task.last_failure.as_ref().map(|last| {
            let mut failure = TaskFailure::default();
            failure.at = last.at;
            failure.offset = Offset(last.offset);
            failure.code = last.code;
            failure.error = last.error.clone();
            failure
        });
        status.totals = task.activity.totals;
        status.counted_since = self.counted_since;
        status.recent = task.activity.recent(view.span, now);
        if view.with_points {
            status.points.extend(task.activity.points(view.span, now));
        }
        // For its problems, a postponed job counts as a retry: a worker may have released it because it cannot run it.
        status.problems = self.problems(id, &status, view.late_after_ms);
        let listed = self.listed_jobs(id);
        status.delayed = listed.delayed;
        status.retrying = listed.retrying;
        status
    }

    fn describe_settings(&self, id: TaskId, status: &mut TaskStatus) {
        let task = self.tasks.row(id);
        let cap = self.sub.config.max_attempts;
        let mut rules = task.overrides.clone().or(task.policy.clone().unwrap_or_default());
        rules.max_attempts = self.tasks.stated_attempts(id).map(|it| it.min(cap));
        (rules.backoff_initial_ms, rules.backoff_max_ms) = rules.backoff_ms().unzip();
        rules.rate_per_day = rules.rate_per_day.filter(|rate| *rate > 0);
        rules.burst = task.bucket().map(|bucket| bucket.burst() as u32);
        rules.max_in_flight = task.max_in_flight();
        rules.outage_max_ms = Some(self.sub.outage_max_ms(id));
        status.set_rules(rules);
        status.paused = task.paused_at.is_some();
        let overridden = task.overrides.given().filter_map(|it| it.overridden_as);
        status.overridden = overridden.map(str::to_owned).collect();
        status.overridden.dedup();
    }

    fn is_listed(&self, id: TaskId, task: &Task) -> bool {
        !task.jobs.is_empty()
            || self.dead(id) > 0
            || task.has_controls()
            || id != TaskId::OTHER && self.registered_workers(id) > 0
            || task.active_at > Timestamp(0) && self.now.ms_since(task.active_at) < LISTED_MS
    }

    fn jobs(&self, id: TaskId) -> JobCounts {
        let mut jobs = self.tasks.row(id).jobs;
        for (stage, ..) in self.came_due.get(&id).into_iter().flatten() {
            let waiting = jobs.of_stage(*stage);
            *waiting = waiting.saturating_sub(1);
            jobs.ready += 1;
        }
        jobs
    }

    /// Like [`Self::jobs`], but the postponed ones are delayed, as they are in a listing.
    fn listed_jobs(&self, id: TaskId) -> JobCounts {
        let mut jobs = self.jobs(id);
        let came_due = self.came_due.get(&id).into_iter().flatten();
        let ready = came_due.filter(|(.., offset)| self.tasks.is_postponed(id, *offset));
        let postponed = self.tasks.postponed_count(id).saturating_sub(ready.count() as u64);
        jobs.retrying = jobs.retrying.saturating_sub(postponed);
        jobs.delayed += postponed;
        jobs
    }

    /// The dead messages whose task is not known count for the row without a name.
    fn dead(&self, id: TaskId) -> u64 {
        let unknown = dead(self.sub).saturating_sub(self.tasks.dead.len());
        self.tasks.row(id).dead + if id == TaskId::OTHER { unknown } else { 0 }
    }

    /// Returns the number of live workers that have stated a task.
    fn registered_workers(&self, id: TaskId) -> u32 {
        let name = &self.tasks.row(id).name;
        let has_it = |it: &Statement| id == TaskId::OTHER || it.policies.contains_key(name);
        let statements = self.statements.iter().filter(|(it, _)| has_it(it));
        statements.map(|(_, workers)| workers).sum()
    }

    /// The jobs count whether or not a live worker has their task, because the figure decides how many workers start.
    fn runnable_of(&self, id: TaskId) -> u64 {
        let task = self.tasks.row(id);
        let mut jobs = self.jobs(id);
        // These wait for the run of another job with their coalesce key.
        let came_due = self.came_due.get(&id).into_iter().flatten();
        let waiting = came_due.filter(|(.., offset)| self.sub.retries.is_held(*offset));
        let waiting = waiting.count() as u64 + self.awaiting_runs.get(&id).unwrap_or(&0);
        jobs.ready = jobs.ready.saturating_sub(waiting);
        let is_probed = |kind| self.sub.is_probed((id, None), kind);
        let held = if is_probed(JobKind::Untried) {
            jobs.ready
        } else if is_probed(JobKind::Tried) {
            // At least this many of its failing jobs are ready.
            let failing = self.tasks.outages().failing_jobs(id);
            failing.saturating_sub(jobs.retrying + jobs.running).min(jobs.ready)
        } else {
            0
        };
        // One worker has to stay for the probes, also between them.
        let probes = u64::from(held > 0 && jobs.running == 0);
        let free = self.sub.free_places(id, self.now);
        let allowed = task.allowance(0, self.now).count.min(free);
        if TaskBug::DemandNeedsWorker.is_injected() && self.sub.lacks_worker(id, self.now) {
            return 0;
        }
        (jobs.ready - held + probes).min(allowed)
    }

    /// Returns since when the first jobs in a task's own lines, and of those that are aside, have been ready.
    fn oldest_ready_at(&self, id: TaskId) -> Option<Timestamp> {
        let row = self.lanes.keys.get(id.key());
        let row = row.filter(|_| self.lanes.layout.is_by_task());
        let heads = row.iter().flat_map(|row| row.lines().filter_map(|line| line.first()));
        let aside = &self.tasks.aside;
        let all = AsideKey::of_task(id);
        let first_from = |from| aside.first_in(from..).filter(|key| all.contains(key));
        let next = |key: &AsideKey| first_from(key.group().end().next());
        let groups = std::iter::successors(first_from(*all.start()), next);
        let groups = groups.take(KEYS_READ_MAX);
        let heads = heads.chain(groups.filter_map(|key| aside.get(key).map(|it| *it)));
        let came_due = self.came_due.get(&id).into_iter().flatten();
        let times = heads.filter_map(|offset| self.sub.ready_since(offset, self.topic));
        times.chain(came_due.map(|(_, at, _)| *at)).min()
    }

    /// Returns since when tasks have had a ready job, for those jobs that need not be the first in a line of their task.
    fn oldest_in_backlog(&self) -> BTreeMap<TaskId, Timestamp> {
        let lanes = self.lanes;
        let mut oldest = BTreeMap::new();
        let read_max = if lanes.layout.uses_keys { KEYS_READ_MAX } else { 0 };
        let earliest = lanes.members.starting_at(0).take(read_max);
        // Delayed jobs may fill the start of the backlog, but the keys that have a turn begin with a ready one.
        let turns = lanes.turns_from(Default::default()).take(read_max);
        let heads =
            turns.filter_map(|(_, key)| lanes.keys.get(key)?.lines().find_map(|line| line.first()));
        // A job whose delay has just ended goes before those that were sent later, however long they have waited.
        let undelayed = first_undelayed(self.sub, self.topic, &mut ScanBudget::default());
        let others = heads.chain(undelayed);
        let others = others.filter_map(|offset| Some((offset, lanes.members.get(offset)?)));
        for (offset, member) in earliest.chain(others).filter(|(_, it)| it.stage().is_ready()) {
            if let Some(at) = self.sub.ready_since(offset, self.topic) {
                let known = oldest.entry(member.task()).or_insert(at);
                *known = at.min(*known);
            }
        }
        oldest
    }
}
