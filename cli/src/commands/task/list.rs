//! `millpond task list`: prints a row for each task, and then the problems.

use std::cmp::Reverse;

use clap::{Args, ValueEnum};
use millpond_api::json;
use millpond_client::{Client, ListTasks, TaskStatus};

use super::find::{QueueArgs, warn_of_counting};
use super::words::{self, queue_name, task_name};
use crate::args::LimitArgs;
use crate::commands::stats::{Span, rough, times};
use crate::failure::Failure;
use crate::output::{self, Column, Format};
use crate::values::timestamp;

#[derive(Debug, Args)]
pub struct ListArgs {
    #[command(flatten)]
    pub(super) queues: QueueArgs,
    /// The order of the tasks. Figures come greatest first.
    #[arg(long, value_enum, value_name = "ORDER", default_value = "name")]
    sort: Order,
    /// List only the tasks that have failed in the period or are still failing, with their last errors.
    #[arg(long)]
    failing: bool,
    /// List only the tasks that need attention.
    #[arg(long)]
    problems: bool,
    /// The period of the counts of finished jobs, and of the times.
    #[arg(long, value_enum, default_value = "hour")]
    span: Span,
    #[command(flatten)]
    limit: LimitArgs,
}

#[derive(Copy, Clone, Debug, ValueEnum)]
enum Order {
    /// By queue and name.
    Name,
    /// By mean run time.
    #[value(alias = "slow")]
    Slowest,
    /// By the wait of the oldest ready job, and then by mean wait.
    Waiting,
    /// By ready jobs.
    Ready,
    /// By failed attempts.
    Failed,
    /// By dead letters.
    Dead,
}

pub async fn run(client: &Client, args: &ListArgs, format: Format) -> Result<(), Failure> {
    let mut query = ListTasks::default();
    query.span = Some(args.span.into());
    let found = args.queues.load_or_count(client, query).await?;
    let mut tasks = found.rows;
    if let Some(task) = tasks.first().filter(|_| found.is_counted) {
        warn_of_counting(task, format);
    }
    let none = format!(
        "no tasks{}; the broker learns them when a worker starts, and --queue counts the jobs of any other queue",
        args.queues.visible()
    );
    let empty = match tasks.len() {
        0 => none.as_str(),
        _ if found.is_counted => "no task has retrying jobs or dead letters",
        _ if args.failing => "no task is failing",
        _ => "no task needs attention",
    };
    if !found.is_counted {
        tasks.retain(|task| !args.failing || has_failed(task));
        tasks.retain(|task| !args.problems || needs_attention(task));
    } else if args.failing || args.problems {
        tasks.retain(|task| task.retrying + task.dead > 0);
    }
    tasks.sort_by_key(|task| Reverse(args.sort.figures(task)));
    let tasks = args.limit.first(tasks);
    let counted_since = tasks.first().and_then(|task| task.counted_since);
    match format {
        Format::Json => output::json_list(tasks.iter().map(json::TaskStatus::from)),
        Format::Human if found.is_counted => {
            output::table(&COLUMNS, tasks.iter().map(counted_row), empty)
        }
        Format::Human if args.failing => {
            output::table(&FAILURE_COLUMNS, tasks.iter().map(failure_row), empty)?;
            args.span.note_cut(counted_since, found.now)
        }
        Format::Human => {
            output::table(&COLUMNS, tasks.iter().map(row), empty)?;
            args.span.note_cut(counted_since, found.now)?;
            print_problems(&tasks)
        }
    }
}

impl Order {
    fn figures(self, task: &TaskStatus) -> [Option<u64>; 2] {
        match self {
            Self::Name => [None, None],
            Self::Slowest => [task.recent.running.mean_us(), None],
            Self::Waiting => [task.oldest_ready_ms, task.recent.waiting.mean_us()],
            Self::Ready => [Some(task.ready), None],
            Self::Failed => [Some(task.recent.failed), None],
            Self::Dead => [Some(task.dead), None],
        }
    }
}

fn needs_attention(task: &TaskStatus) -> bool {
    !task.problems.is_empty() || words::lacks_workers(task)
}

const fn has_failed(task: &TaskStatus) -> bool {
    let recent = &task.recent;
    recent.failed > 0 || recent.dead > 0 || task.failures_in_a_row > 0 || task.outage.is_some()
}

const COLUMNS: [Column; 14] = [
    Column::Left("TASK"),
    Column::Left("STATE"),
    Column::Right("READY"),
    Column::Right("RUNNING"),
    Column::Right("DELAYED"),
    Column::Right("RETRYING"),
    Column::Right("DEAD"),
    Column::Right("ACKED"),
    Column::Right("FAILED"),
    Column::Right("RUN (MAX)"),
    Column::Right("WAIT (MAX)"),
    Column::Right("OLDEST"),
    Column::Right("WORKERS"),
    Column::Left("QUEUE"),
];

fn row(task: &TaskStatus) -> Vec<String> {
    vec![
        task_name(task.task.as_deref()),
        words::state(task).to_owned(),
        task.ready.to_string(),
        task.running.to_string(),
        task.delayed.to_string(),
        task.retrying.to_string(),
        task.dead.to_string(),
        task.recent.acked.to_string(),
        task.recent.failed.to_string(),
        times(task.recent.running),
        times(task.recent.waiting),
        task.oldest_ready_ms.map_or_else(|| "-".to_owned(), rough),
        task.workers.to_string(),
        queue_name(&task.topic, &task.subscription),
    ]
}

/// Returns the row of a task of which only the numbers of jobs are known.
fn counted_row(task: &TaskStatus) -> Vec<String> {
    let unknown = || "-".to_owned();
    let mut cells = vec![task_name(task.task.as_deref()), unknown()];
    let jobs = [task.ready, task.running, task.delayed, task.retrying, task.dead];
    cells.extend(jobs.iter().map(u64::to_string));
    cells.resize_with(COLUMNS.len() - 1, unknown);
    cells.push(queue_name(&task.topic, &task.subscription));
    cells
}

const FAILURE_COLUMNS: [Column; 9] = [
    Column::Left("TASK"),
    Column::Right("ACKED"),
    Column::Right("FAILED"),
    Column::Right("IN A ROW"),
    Column::Left("FAILING SINCE"),
    Column::Left("LAST FAILURE"),
    Column::Left("QUEUE"),
    Column::Right("CODE"),
    Column::Text("ERROR"),
];

fn failure_row(task: &TaskStatus) -> Vec<String> {
    let time = |at: Option<_>| at.map_or_else(|| "-".to_owned(), timestamp::short);
    let last = task.last_failure.as_ref();
    vec![
        task_name(task.task.as_deref()),
        task.recent.acked.to_string(),
        task.recent.failed.to_string(),
        task.failures_in_a_row.to_string(),
        time(task.failing_since),
        time(last.map(|failure| failure.at)),
        queue_name(&task.topic, &task.subscription),
        last.map_or_else(String::new, |failure| failure.code.to_string()),
        last.map_or_else(String::new, |failure| words::error_line(&failure.error)),
    ]
}

fn print_problems(tasks: &[TaskStatus]) -> Result<(), Failure> {
    if !tasks.iter().any(needs_attention) {
        return Ok(());
    }
    output::line("\nProblems, whose remedies `millpond task show TASK` gives:")?;
    for task in tasks {
        let problems = task.problems.iter().map(words::problem);
        for clause in words::no_workers(task).into_iter().chain(problems) {
            output::line(format!("  - {} {clause}", words::full_name(task)))?;
        }
    }
    Ok(())
}
