//! The remedies of the problems of topics, subscriptions and tasks, for `millpond doctor`, `task show` and the alerts.

use millpond_protocol::call::{QueueProblem, TaskProblemKind};

/// One thing to do about a task's problem.
pub struct RemedyStep {
    /// An instruction, such as `see its error`.
    pub purpose: &'static str,
    pub command: Option<String>,
}

/// Returns the remedy of a problem. Jobs without a task's name get that of their subscription.
///
/// `shell_word` quotes a name in a command. A terminal and a chat need different characters kept out of it.
#[must_use]
pub fn remedy(problem: &QueueProblem, shell_word: fn(&str) -> String) -> String {
    let kind = problem.code.trim_start_matches("task_");
    let topic = &problem.topic;
    let subscription = &problem.subscription;
    if subscription.is_empty() {
        return topic_remedy(kind, topic, problem.schedule.as_deref());
    }
    let Some(task) = &problem.task else {
        return subscription_remedy(kind, &format!("{topic} {subscription}"));
    };
    let kind = TaskProblemKind::from_name(kind).unwrap_or_default();
    let steps = task_remedy(kind, task, &format!("{topic}/{subscription}"), shell_word);
    let clauses = steps.into_iter().map(|step| match step.command {
        Some(command) => format!("to {}, run `{command}`", step.purpose),
        None => step.purpose.to_owned(),
    });
    Vec::from_iter(clauses).join("; ")
}

/// Returns the remedy of a task's problem, step by step. `queue` is `TOPIC/SUBSCRIPTION`.
#[must_use]
pub fn task_remedy(
    kind: TaskProblemKind,
    task: &str,
    queue: &str,
    shell_word: fn(&str) -> String,
) -> Vec<RemedyStep> {
    // Neither name may pass for an option.
    let separator = if queue.starts_with('-') { '=' } else { ' ' };
    let name = shell_word(task);
    let queue = format!("--queue{separator}{queue}");
    let step = |purpose, command| RemedyStep { purpose, command };
    let advise = |purpose| step(purpose, None);
    let run = |words: &str, purpose| {
        let command = if task.starts_with('-') {
            format!("millpond task {words} {queue} -- {name}")
        } else {
            format!("millpond task {words} {name} {queue}")
        };
        step(purpose, Some(command))
    };
    let workers = |purpose| step(purpose, Some(format!("millpond task workers {queue}")));
    match kind {
        TaskProblemKind::Outage => vec![
            advise("repair the service that it needs, and its jobs resume by themselves"),
            run("resume", "resume them at once"),
        ],
        TaskProblemKind::Failing => {
            vec![run("show", "see its error"), run("pause", "hold its jobs until it is fixed")]
        }
        TaskProblemKind::FailingJobs => vec![
            run("jobs --state retrying", "see their errors"),
            advise("repair what they need"),
            run("give-up", "make them dead letters instead"),
        ],
        TaskProblemKind::NoHandler => vec![
            advise("deploy a worker that can run it"),
            workers("list the live ones"),
            run("cancel --dry-run", "drop a task that is gone for good"),
        ],
        TaskProblemKind::NewDeadLetters => {
            vec![run("show", "see its error"), run("retry", "retry its dead jobs after the fix")]
        }
        TaskProblemKind::Paused => vec![run("resume", "start its jobs")],
        TaskProblemKind::NotFinishing => vec![
            run("jobs", "see its jobs"),
            advise("check what they wait for, such as a quota, or cancel them"),
        ],
        TaskProblemKind::Late => vec![
            run("show", "see its limits"),
            run("jobs --state ready", "list its ready jobs"),
            workers("see whether the workers have free slots"),
            advise("add workers, raise its limits, or cancel the jobs that are no longer needed"),
        ],
        _ => vec![run("show", "see its state")],
    }
}

fn topic_remedy(kind: &str, topic: &str, schedule: Option<&str>) -> String {
    match (kind, schedule) {
        ("sends_refused", _) => format!(
            "add workers or cancel jobs to make room, or raise the limit that `millpond topic show {topic}` has with `millpond topic update`"
        ),
        ("schedule_refused", _) => "find unused schedules with `millpond schedule list`, and delete them; a running worker then creates the ones that its code declares".to_owned(),
        ("schedule_paused", Some(name)) => format!(
            "run `millpond schedule resume {name}`; if it is not needed, switch it off in the code or delete it"
        ),
        ("schedule_paused", None) => "find it with `millpond schedule list`, and resume or delete it".to_owned(),
        _ => format!("see `millpond topic show {topic}`"),
    }
}

fn subscription_remedy(kind: &str, at: &str) -> String {
    match kind {
        "breaker_open" => format!(
            "repair the service that it needs; `millpond subscription show {at}` has the error"
        ),
        "failing" | "outage" => {
            format!("see the errors with `millpond message list {at} --state retrying`")
        }
        "new_dead_letters" | "dead_letters" => format!(
            "see the errors with `millpond dead-letters groups {at}`, fix the cause, and redrive them"
        ),
        "failing_jobs" => format!(
            "see their errors with `millpond message list {at} --failing-for 10m`; `millpond message dead-letter` takes the same condition"
        ),
        "late" => format!(
            "see what holds its messages with `millpond subscription show {at}`; add consumers, or raise its limits"
        ),
        "dropping" => format!(
            "see the causes in the ledger of `millpond subscription show {at}`; add consumers, or raise the time to live or the topic's limit"
        ),
        "no_consumers" => "start its workers".to_owned(),
        "no_handler" => {
            format!("see why with `millpond message list {at}` and `millpond message explain`")
        }
        "paused" => format!("run `millpond subscription resume {at}`"),
        _ => format!("see `millpond subscription show {at}`"),
    }
}
