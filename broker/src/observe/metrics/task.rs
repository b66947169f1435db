//! The metrics of each task.
//!
//! A task has about 17 series. As samples, each would own a copy of its three names, so they are written directly.

use std::fmt::{self, Write};

use millpond_protocol::call::{Durations, TaskProblemKind, TaskStatus};
use millpond_protocol::control::SubscriptionView;

use super::{PREFIX, Sample};

/// The number of tasks that have series.
const TASKS_MAX: usize = 5_000;

/// One metric: its name after `millpond_task_`, its help text, and how to read it.
struct Family(&'static str, &'static str, Read);

enum Read {
    /// A gauge with the label `state`.
    States,
    /// A gauge, whose series is absent without a value.
    Gauge(fn(&TaskStatus) -> Option<f64>),
    Counter(fn(&TaskStatus) -> u64),
    /// A summary without quantiles.
    Summary(fn(&TaskStatus) -> Durations),
}

#[rustfmt::skip]
const FAMILIES: [Family; 11] = [
    Family("jobs", "Jobs of a task by state", Read::States),
    Family("oldest_ready_age_seconds", "How long the task's oldest ready job has waited",
        Read::Gauge(|it| Some(it.oldest_ready_ms.unwrap_or(0) as f64 / 1e3))),
    Family("acked", "Jobs that succeeded", Read::Counter(|it| it.totals.acked)),
    Family("failed", "Failed attempts", Read::Counter(|it| it.totals.failed)),
    Family("dead", "Jobs that became dead letters", Read::Counter(|it| it.totals.dead)),
    Family("run_seconds", "Time from the start of an attempt to its end", Read::Summary(|it| it.totals.running)),
    Family("wait_seconds", "Time from when a job was ready to its delivery", Read::Summary(|it| it.totals.waiting)),
    Family("paused", "1 if the task is paused", Read::Gauge(|it| Some(it.paused.into()))),
    Family("breaker_open", "1 if the task's circuit breaker is open", Read::Gauge(|it| Some(it.outage.is_some().into()))),
    Family("workers", "Live workers that have the task", Read::Gauge(|it| Some(it.workers.into()))),
    Family("last_success_timestamp_seconds", "When a job last succeeded, as Unix time",
        Read::Gauge(|it| it.last_success_at.map(|at| at.0 as f64 / 1e6))),
];

/// Returns the sample of a task's problem. The unnamed task has an empty label, which no name can be.
pub(crate) fn of_task_problem(
    view: &SubscriptionView,
    task: Option<&str>,
    kind: TaskProblemKind,
) -> Sample {
    let help = "1 while the task has this problem; `millpond doctor` describes it";
    Sample::gauge("task_problem", help, 1.0)
        .with("topic", &view.topic)
        .with("subscription", &view.name)
        .with("task", task.unwrap_or_default())
        .with("problem", kind.as_str())
}

/// Appends the figures of the first tasks as OpenMetrics text.
pub(super) fn encode(out: &mut String, tasks: &[TaskStatus]) -> fmt::Result {
    if tasks.is_empty() {
        return Ok(());
    }
    let mut tasks = Vec::from_iter(tasks);
    if tasks.len() > TASKS_MAX {
        // A worker may state all its tasks for each of its queues, and use few of those pairs.
        tasks.sort_by_key(|task| !has_had_jobs(task));
        tasks.truncate(TASKS_MAX);
    }
    let tasks = Vec::from_iter(tasks.into_iter().map(|task| (task, labels(task))));
    for Family(name, help, read) in &FAMILIES {
        let name = format!("{PREFIX}_task_{name}");
        writeln!(out, "# HELP {name} {help}\n# TYPE {name} {}", read.kind())?;
        for (task, labels) in &tasks {
            read.encode(out, &name, labels, task)?;
        }
    }
    Ok(())
}

impl Read {
    const fn kind(&self) -> &'static str {
        match self {
            Self::States | Self::Gauge(_) => "gauge",
            Self::Counter(_) => "counter",
            Self::Summary(_) => "summary",
        }
    }

    fn encode(&self, out: &mut String, name: &str, labels: &str, task: &TaskStatus) -> fmt::Result {
        match self {
            Self::States => {
                let states = [
                    ("ready", task.ready),
                    ("running", task.running),
                    ("delayed", task.delayed),
                    ("retrying", task.retrying),
                    ("dead", task.dead),
                ];
                states.into_iter().try_for_each(|(state, count)| {
                    writeln!(out, "{name}{{{labels},state=\"{state}\"}} {count}")
                })
            }
            Self::Gauge(read) => match read(task) {
                Some(value) => writeln!(out, "{name}{{{labels}}} {value}"),
                None => Ok(()),
            },
            Self::Counter(read) => writeln!(out, "{name}_total{{{labels}}} {}", read(task)),
            Self::Summary(read) => {
                let Durations { count, sum_us, .. } = read(task);
                writeln!(out, "{name}_sum{{{labels}}} {}", sum_us as f64 / 1e6)?;
                writeln!(out, "{name}_count{{{labels}}} {count}")
            }
        }
    }
}

fn labels(task: &TaskStatus) -> String {
    let names =
        [task.topic.as_str(), task.subscription.as_str(), task.task.as_deref().unwrap_or_default()];
    let [topic, subscription, name] = names.map(escape);
    format!("topic=\"{topic}\",subscription=\"{subscription}\",task=\"{name}\"")
}

fn has_had_jobs(task: &TaskStatus) -> bool {
    task.ready + task.running + task.delayed + task.retrying + task.dead > 0
        || task.last_success_at.is_some()
        || task.last_failure.is_some()
}

fn escape(value: &str) -> String {
    let value = value.replace('\\', r"\\");
    value.replace('"', "\\\"").replace('\n', r"\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_so_many_tasks_have_series_and_those_with_jobs_come_first() {
        let mut text = String::new();
        let mut tasks = vec![TaskStatus::default(); TASKS_MAX + 1];
        (tasks[TASKS_MAX].task, tasks[TASKS_MAX].ready) = (Some("busy".to_owned()), 1);
        encode(&mut text, &tasks).unwrap();
        assert!(text.contains("task=\"busy\""));
        assert_eq!(text.matches("millpond_task_paused{").count(), TASKS_MAX);
    }
}
