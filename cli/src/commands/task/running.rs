//! `millpond task running` and `workers`.

use clap::Args;
use millpond_api::json;
use millpond_client::{
    Client, Error, ListRunning, ListTasks, ListWorkers, RunningJob, Timestamp, WorkerStatus,
};
use millpond_protocol::limits::PAGE_ROWS_MAX;

use super::find::{QueueArgs, parse_task};
use super::words::{past, queue_name, task_name};
use crate::args::{Kinds, LimitArgs};
use crate::commands::stats::rough;
use crate::failure::Failure;
use crate::output::table::TEXT_CHARS_MAX;
use crate::output::{self, Column, Format};
use crate::values::text;

#[derive(Debug, Args)]
pub struct RunningArgs {
    /// Only the jobs of this task.
    #[arg(value_parser = parse_task)]
    task: Option<String>,
    #[command(flatten)]
    pub(super) queues: QueueArgs,
    /// List at most N jobs, up to 1,000.
    #[arg(long, limit(), default_value_t = PAGE_ROWS_MAX, value_parser = clap::value_parser!(u32).range(1..=i64::from(PAGE_ROWS_MAX)))]
    limit: u32,
}

#[derive(Debug, Args)]
pub struct WorkersArgs {
    /// Only the workers that have this task.
    #[arg(value_parser = parse_task)]
    task: Option<String>,
    #[command(flatten)]
    pub(super) queues: QueueArgs,
    /// List only the lost workers, the latest 100 of each queue. JSON has none of them otherwise.
    #[arg(long)]
    lost: bool,
    #[command(flatten)]
    limit: LimitArgs,
}

pub async fn jobs(client: &Client, args: &RunningArgs, format: Format) -> Result<(), Failure> {
    let mut query = ListRunning::default();
    (query.topic, query.subscription) = args.queues.names();
    query.task = args.task.clone();
    query.limit = args.limit;
    let page = client.running_jobs(&query).await?;
    if page.total == 0 {
        explain_empty(client, args.task.as_deref(), &args.queues, format).await?;
    }
    if page.total > PAGE_ROWS_MAX.into() && args.limit == PAGE_ROWS_MAX {
        let text = format!(
            "{} jobs are running; these are the {PAGE_ROWS_MAX} that have run longest",
            page.total
        );
        output::warn(format, text);
    }
    if format == Format::Json {
        return output::json_list(page.jobs.iter().map(json::RunningJob::from));
    }
    let rows = page.jobs.iter().map(|job| job_row(job, page.now));
    let visible = args.queues.visible();
    let empty = format!("no running jobs in a queue of tasks{visible}");
    output::table(&JOB_COLUMNS, rows, &empty)
}

pub async fn workers(client: &Client, args: &WorkersArgs, format: Format) -> Result<(), Failure> {
    let mut query = ListWorkers::default();
    (query.topic, query.subscription) = args.queues.names();
    query.task.clone_from(&args.task);
    query.lost = args.lost;
    let (workers, now) = load_workers(client, query.clone()).await?;
    if workers.is_empty() {
        explain_empty(client, args.task.as_deref(), &args.queues, format).await?;
    }
    let workers = args.limit.first(workers);
    if format == Format::Json {
        return output::json_list(workers.iter().map(json::WorkerStatus::from));
    }
    let visible = args.queues.visible();
    if args.lost {
        let rows = workers.iter().map(|worker| lost_row(worker, now));
        let empty = format!("no worker of a queue of tasks{visible} was lost within the last hour");
        return output::table(&LOST_COLUMNS, rows, &empty);
    }
    let rows = workers.iter().map(|worker| worker_row(worker, now));
    let empty = format!("no live workers of a queue of tasks{visible}");
    output::table(&WORKER_COLUMNS, rows, &empty)?;

    query.lost = true;
    let (lost, now) = load_workers(client, query).await?;
    if lost.is_empty() {
        return Ok(());
    }
    output::line("\nWorkers lost within the last hour:")?;
    let lost = args.limit.first(lost);
    let rows = lost.iter().map(|worker| lost_row(worker, now));
    output::table(&LOST_COLUMNS, rows, "")
}

/// Returns the workers of all pages, and the broker's time.
async fn load_workers(
    client: &Client,
    mut query: ListWorkers,
) -> Result<(Vec<WorkerStatus>, Timestamp), Error> {
    let mut workers = Vec::new();
    loop {
        query.skip = workers.len() as u32;
        let page = client.workers(&query).await?;
        let is_empty = page.workers.is_empty();
        workers.extend(page.workers);
        if is_empty || workers.len() as u64 >= page.total {
            return Ok((workers, page.now));
        }
    }
}

/// Fails if a listing is empty because no task has this name, and warns if it is because the queue has no tasks.
async fn explain_empty(
    client: &Client,
    task: Option<&str>,
    queues: &QueueArgs,
    format: Format,
) -> Result<(), Failure> {
    if let Some(name) = task {
        queues.find_all(client, name, ListTasks::default()).await?;
    }
    queues.warn_unless_listed(client, format).await
}

const JOB_COLUMNS: [Column; 7] = [
    Column::Left("TASK"),
    Column::Right("RUNNING FOR"),
    Column::Left("WORKER"),
    Column::Right("ATTEMPT"),
    Column::Left("QUEUE"),
    Column::Right("OFFSET"),
    Column::Id("ID"),
];

fn job_row(job: &RunningJob, now: Timestamp) -> Vec<String> {
    let running_for = job.started_at.map(|at| rough(now.ms_since(at)));
    vec![
        task_name(job.task.as_deref()),
        running_for.unwrap_or_else(|| "not started".to_owned()),
        job.worker.clone(),
        format!("{} of {}", job.attempt, job.max_attempts),
        queue_name(&job.topic, &job.subscription),
        job.offset.to_string(),
        job.id.clone(),
    ]
}

const WORKER_COLUMNS: [Column; 10] = [
    Column::Left("WORKER"),
    Column::Left("VERSION"),
    Column::Left("LIBRARY"),
    Column::Right("UP FOR"),
    Column::Right("SEEN"),
    Column::Right("RUNNING"),
    Column::Right("SLOTS"),
    Column::Left("STATE"),
    Column::Left("QUEUE"),
    Column::Text("TASKS"),
];

fn worker_row(worker: &WorkerStatus, now: Timestamp) -> Vec<String> {
    let known = |cell: Option<String>| cell.unwrap_or_else(|| "-".to_owned());
    let age = |at| rough(now.ms_since(at));
    vec![
        worker.name.clone(),
        known(worker.version.clone()),
        known(worker.library.clone()),
        known(worker.started_at.map(age)),
        known(worker.seen_at.map(|at| age(at) + " ago")),
        worker.running.to_string(),
        known(worker.slots.map(|slots| slots.to_string())),
        if worker.draining { "draining" } else { "live" }.to_owned(),
        queue_name(&worker.topic, &worker.subscription),
        text::short(worker.tasks.join(", ").as_bytes(), TEXT_CHARS_MAX),
    ]
}

const LOST_COLUMNS: [Column; 6] = [
    Column::Left("WORKER"),
    Column::Left("STATE"),
    Column::Left("VERSION"),
    Column::Left("LIBRARY"),
    Column::Left("LAST SEEN"),
    Column::Left("QUEUE"),
];

fn lost_row(worker: &WorkerStatus, now: Timestamp) -> Vec<String> {
    let known = |cell: Option<String>| cell.unwrap_or_else(|| "-".to_owned());
    let state = if worker.draining { "lost while draining" } else { "lost" };
    vec![
        worker.name.clone(),
        state.to_owned(),
        known(worker.version.clone()),
        known(worker.library.clone()),
        known(worker.seen_at.map(|at| past(at, now))),
        queue_name(&worker.topic, &worker.subscription),
    ]
}
