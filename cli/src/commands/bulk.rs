//! `millpond bulk`: lists, follows and stops bulk actions, which change many messages or dead letters.

use clap::{Args, Subcommand};
use millpond_api::json::{self, Job};
use millpond_client::{BulkActionState, BulkActionStatus, Client};
use millpond_protocol::call::CancelJob;
use serde_json::Value;

use crate::admin::bulk;
use crate::args::{DryRunArgs, LimitArgs};
use crate::failure::Failure;
use crate::output::table::TEXT_CHARS_MAX;
use crate::output::{self, Column, Format};
use crate::values::{rate, text, timestamp};

#[derive(Debug, Subcommand)]
pub enum BulkCommand {
    /// List the running bulk actions and the latest finished ones, including redrives.
    List(ListArgs),
    /// Show a bulk action's conditions and progress.
    Show {
        /// The bulk action's number, as `list` prints it.
        #[arg(value_name = "NUMBER")]
        job: u64,
    },
    /// Wait until a bulk action has ended, and print its result.
    Wait {
        /// The bulk action's number, as `list` prints it.
        #[arg(value_name = "NUMBER")]
        job: u64,
    },
    /// Stop a bulk action. Its changes so far remain.
    Cancel {
        /// The bulk action's number, as `list` prints it.
        #[arg(value_name = "NUMBER")]
        job: u64,
        #[command(flatten)]
        preview: DryRunArgs,
    },
}

#[derive(Debug, Args)]
#[command(mut_arg("limit", |arg| arg.help("List only the newest N [default: all]")))]
pub struct ListArgs {
    /// Only the bulk actions for this topic.
    topic: Option<String>,
    /// Only the bulk actions for this subscription.
    subscription: Option<String>,
    #[command(flatten)]
    limit: LimitArgs,
}

/// Runs a `bulk` subcommand.
pub async fn run(command: BulkCommand, client: &Client, format: Format) -> Result<(), Failure> {
    match command {
        BulkCommand::List(ListArgs { topic, subscription, limit }) => {
            let jobs = client.jobs(topic.as_deref(), subscription.as_deref()).await?;
            // Bulk actions outlive their topic and subscription, so a name is checked only if it matches none.
            match (jobs.is_empty(), &topic, &subscription) {
                (true, Some(topic), Some(name)) => drop(client.subscription(topic, name).await?),
                (true, Some(topic), None) => drop(client.topic(topic).await?),
                _ => {}
            }
            let jobs = limit.newest(&jobs);
            match format {
                Format::Json => output::json_list(jobs.iter().map(Job::from)),
                Format::Human => output::table(&COLUMNS, jobs.iter().map(row), "no bulk actions"),
            }
        }
        BulkCommand::Show { job } => show(&client.job_status(job).await?, format),
        BulkCommand::Wait { job } => {
            bulk::wait(client, client.job_status(job).await?, format).await
        }
        BulkCommand::Cancel { job, preview } if preview.dry_run => {
            client.dry_run(&CancelJob { job }).await?;
            let status = client.job_status(job).await?;
            bulk::print_stop(&status, json::value(&Job::from(&status)), format)
        }
        BulkCommand::Cancel { job, .. } => {
            let status = client.cancel_job(job).await?;
            if !matches!(status.state, BulkActionState::Running | BulkActionState::Cancelled) {
                output::warn(format, format!("bulk action {job} had already ended"));
            }
            bulk::print(&status, format)
        }
    }
}

fn show(job: &BulkActionStatus, format: Format) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(&Job::from(job));
    }
    let names = ["number", "target", "action", "state", "examined", "changed", "skipped"];
    let mut fields: Vec<_> = names.into_iter().zip(row(job)).collect();
    fields.push(("selection", conditions(job, 8 << 10)));
    fields.extend(job.edit.at.map(|at| ("due", timestamp::rfc3339(at))));
    let rate = rate::of_job(job.rate_per_s, job.rate_per_hour, job.rate_per_day);
    fields.extend(rate.map(|rate| ("rate", rate)));
    output::fields(&fields)
}

const COLUMNS: [Column; 8] = [
    Column::Right("NUMBER"),
    Column::Left("TARGET"),
    Column::Left("ACTION"),
    Column::Left("STATE"),
    Column::Right("EXAMINED"),
    Column::Right("CHANGED"),
    Column::Right("SKIPPED"),
    Column::Text("SELECTION"),
];

fn row(job: &BulkActionStatus) -> Vec<String> {
    vec![
        job.job.to_string(),
        bulk::place(&job.topic, job.subscription.as_deref()),
        job.edit.action.as_str().to_owned(),
        job.state.as_str().to_owned(),
        format!("{}%", job.percent),
        job.changed.to_string(),
        job.skipped.to_string(),
        conditions(job, TEXT_CHARS_MAX),
    ]
}

fn conditions(job: &BulkActionStatus, chars_max: usize) -> String {
    let mut selection = json::value(&json::Conditions::from(&job.selection));
    if !job.selection.offsets.is_empty() {
        selection["offsets"] = json::value(&job.selection.offsets);
    }
    if let Some(ms) = job.selection.failing_for_ms {
        selection["failing_for"] = millpond_parse::duration::format_exact(ms).into();
    }
    for (name, time) in [("since", job.selection.since), ("until", job.selection.until)] {
        if let Some(time) = time {
            selection[name] = timestamp::short(time).into();
        }
    }
    let given = selection.as_object().into_iter().flatten();
    let given: Vec<_> = given.map(|(name, value): (_, &Value)| format!("{name} {value}")).collect();
    if given.is_empty() {
        "all".to_owned()
    } else {
        text::short(given.join(", ").as_bytes(), chars_max)
    }
}
