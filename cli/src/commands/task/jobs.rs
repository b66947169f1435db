//! `millpond task jobs`: lists the jobs of one task.

use std::mem;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use millpond_api::json::{self, Content};
use millpond_client::{Client, ListTasks, TaskStatus, Timestamp};
use millpond_protocol::limits::PAGE_ROWS_MAX;
use serde_json::{Value, json};

use super::find::TaskArgs;
use super::states::{self, ListedJob, Listing, State};
use super::words;
use crate::admin::conditions::ConditionArgs;
use crate::args::Kinds;
use crate::commands::dead_letters::payload;
use crate::failure::Failure;
use crate::output::outage::failures_cell;
use crate::output::pages::Pages;
use crate::output::table::TEXT_CHARS_MAX;
use crate::output::{Column, Format};
use crate::values::timestamp;

/// Only rows that are printed together are aligned, so the short pages of several states are gathered for this long.
const GATHER_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
pub struct JobsArgs {
    #[command(flatten)]
    pub(super) task: TaskArgs,
    /// Select the jobs in these states: delayed, retrying, ready, running, dead, succeeded, cancelled or removed
    /// [default: all].
    #[arg(
        long,
        value_name = "STATE,..",
        value_delimiter = ',',
        value_enum,
        hide_possible_values = true
    )]
    state: Vec<State>,
    #[command(flatten)]
    conditions: ConditionArgs,
    /// List at most N jobs [default: all].
    #[arg(long, limit(), value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
}

pub async fn run(client: &Client, args: &JobsArgs, format: Format) -> Result<(), Failure> {
    let states = State::chosen(&args.state, State::value_variants());
    let selection = args.task.narrow(args.conditions.clone().selection(format)?)?;
    states::check(&states, &selection)?;
    let task = args.task.find(client, ListTasks::default()).await?.rows;
    let mut pages = Pages::new(format, &COLUMNS);
    let mut left = args.limit.unwrap_or(u64::MAX);
    let mut jobs = Vec::new();
    let mut printed_at = Instant::now();
    let list = async {
        for state in &states {
            let mut listing = Listing::new(&task, *state, &selection);
            while let Some(page) = listing.next_page(client, left).await? {
                left = left.saturating_sub(page.len() as u64);
                jobs.extend(page);
                if jobs.len() >= PAGE_ROWS_MAX as usize || printed_at.elapsed() >= GATHER_MAX {
                    pages.print(&mem::take(&mut jobs), |job| object(&task, job), row)?;
                    printed_at = Instant::now();
                }
            }
        }
        Ok::<_, Failure>(())
    };
    let result = list.await;
    // The rows that came before a failure are printed too.
    pages.print(&jobs, |job| object(&task, job), row)?;
    result?;
    pages.finish(if states.iter().any(|state| state.is_in_history()) {
        "no jobs match; finished ones are kept only for their queue's history"
    } else {
        "no jobs match"
    })
}

fn object(task: &TaskStatus, job: &ListedJob) -> Value {
    let time = |at: Option<Timestamp>| at.map(timestamp::rfc3339);
    let mut object = json!({
        "id": job.id, "task": task.task, "topic": task.topic, "subscription": task.subscription, "offset": job.offset.0,
        "state": job.state.name(), "published_at": time(job.published_at), "due": time(job.due),
        "finished_at": time(job.finished_at), "failures": job.failures,
        "error": Some(&job.error).filter(|error| !error.is_empty()),
    });
    if let Value::Object(content) = json::value(&Content::decode(&job.message)) {
        for (name, value) in content {
            object[name] = value;
        }
    }
    object
}

const COLUMNS: [Column; 8] = [
    Column::Left("ID"),
    Column::Left("STATE"),
    Column::Left("SENT"),
    Column::Left("FINISHED"),
    Column::Left("DUE"),
    Column::Right("FAILURES"),
    Column::Text("ERROR"),
    Column::Text("ARGUMENTS"),
];

fn row(job: &ListedJob) -> Vec<String> {
    let time = |at: Option<Timestamp>| at.map_or_else(|| "-".to_owned(), timestamp::short);
    vec![
        job.id.clone(),
        job.state.name().to_owned(),
        time(job.published_at),
        time(job.finished_at),
        time(job.due),
        failures_cell(job.failures, job.outage_failures.as_ref()),
        words::error_line(&job.error),
        payload(&job.message, TEXT_CHARS_MAX),
    ]
}
