//! `millpond job`: shows and changes one job, given its ID.

pub mod by_id;
mod change;
mod locate;
mod parts;
mod show;

use std::time::Duration;

use clap::{Args, Subcommand};
use millpond_client::{Client, Edit, EditAction, Timestamp};
use millpond_protocol::message_id::MessageId;

use self::locate::LocatedJob;
use crate::admin::confirm::ConfirmArgs;
use crate::args::{DryRunArgs, parse_time};
use crate::failure::Failure;
use crate::output::Format;
use crate::values::duration;

#[derive(Debug, Subcommand)]
pub enum JobCommand {
    /// Show a job's task, arguments, state, failures and saved values, and its result or why it is waiting.
    #[command(visible_aliases = ["explain", "why"])]
    Show(TargetArgs),
    /// Wait until a job is finished, and show it. Fails unless it has succeeded.
    Wait(TargetArgs),
    /// List the parts that a job runs after, with their results and errors.
    Parts(parts::PartsArgs),
    /// Run a dead, cancelled or removed job again with fresh attempts, or end the backoff of one that is retrying.
    ///
    /// Retrying a dead job that runs after others also retries its dead parts, and it waits for them again.
    #[command(visible_aliases = ["redrive", "run-again"])]
    Retry {
        #[command(flatten)]
        job: ChangeArgs,
        /// Run it again even if it has succeeded.
        #[arg(long)]
        succeeded: bool,
    },
    /// Cancel a job that is not finished.
    ///
    /// Cancelling a job that runs after others also cancels its unfinished parts, even those that are running.
    Cancel {
        #[command(flatten)]
        job: TargetArgs,
        /// Cancel it even if it is running. Its worker stops it at the next renewal.
        #[arg(long)]
        running: bool,
        #[command(flatten)]
        preview: DryRunArgs,
        /// Has no effect, because cancelling one job never asks for confirmation.
        #[arg(short, long)]
        yes: bool,
    },
    /// End a job's delay or backoff.
    ///
    /// It does not start a job that waits for its parts.
    RunNow(ChangeArgs),
    /// Set the time at which a waiting job is due.
    Reschedule {
        #[command(flatten)]
        job: ChangeArgs,
        /// The new due time, at most 366 days ahead.
        #[arg(long, value_name = "TIME", value_parser = parse_time, required_unless_present = "delay")]
        at: Option<Timestamp>,
        /// The time from now until it is due, at most 366 days.
        #[arg(short, long = "in", visible_alias = "delay", value_name = "DURATION", value_parser = duration::parse, conflicts_with = "at")]
        delay: Option<Duration>,
    },
    /// Make a dead letter of a job that is not finished.
    #[command(visible_alias = "dead-letter")]
    GiveUp {
        #[command(flatten)]
        job: ChangeArgs,
        /// Give it up even if it is running. Its worker stops it at the next renewal.
        #[arg(long)]
        running: bool,
    },
    /// Remove a finished job permanently, with its arguments, result and errors.
    Remove {
        /// The job's ID, as a send returns it and as the listings print it.
        #[arg(value_parser = parse_id)]
        id: MessageId,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

#[derive(Copy, Clone, Debug, Args)]
pub struct TargetArgs {
    /// The job's ID, as a send returns it and as the listings print it.
    #[arg(value_parser = parse_id)]
    id: MessageId,
}

#[derive(Copy, Clone, Debug, Args)]
pub struct ChangeArgs {
    /// The job's ID, as a send returns it and as the listings print it.
    #[arg(value_parser = parse_id)]
    id: MessageId,
    #[command(flatten)]
    preview: DryRunArgs,
}

fn parse_id(text: &str) -> Result<MessageId, &'static str> {
    if text.parse::<u64>().is_ok() {
        return Err("a job's ID is a UUID; for the number of a bulk action, use `millpond bulk`");
    }
    let advice = "a job's ID is a UUID, such as abf94b00-0000-8001-8000-00000000002c; `millpond task jobs TASK` lists them";
    text.trim().parse().or(Err(advice))
}

/// Runs a `job` subcommand.
pub async fn run(command: JobCommand, client: &Client, format: Format) -> Result<(), Failure> {
    let (ChangeArgs { id, preview }, edit) = match command {
        JobCommand::Parts(args) => return parts::list(client, &args, format).await,
        JobCommand::Show(TargetArgs { id }) => {
            return show::run(client, &LocatedJob::find(client, id).await?, format).await;
        }
        JobCommand::Wait(TargetArgs { id }) => return show::wait(client, id, format).await,
        JobCommand::Retry { job, succeeded } => {
            let found = LocatedJob::find(client, job.id).await?;
            return change::retry(client, &found, succeeded, job.preview, format).await;
        }
        JobCommand::Remove { id, confirm } => {
            let found = LocatedJob::find(client, id).await?;
            return change::remove(client, &found, confirm, format).await;
        }
        JobCommand::Cancel { job, running, preview, .. } => {
            (ChangeArgs { id: job.id, preview }, forced(EditAction::Cancel, running))
        }
        JobCommand::GiveUp { job, running } => (job, forced(EditAction::DeadLetter, running)),
        JobCommand::RunNow(job) => (job, EditAction::RunNow.into()),
        JobCommand::Reschedule { job, at: Some(at), .. } => (job, Edit::reschedule_at(at)),
        JobCommand::Reschedule { job, delay, .. } => {
            (job, Edit::reschedule_in(delay.unwrap_or_default()))
        }
    };
    let found = LocatedJob::find(client, id).await?;
    change::edit(client, &found, edit, preview, format).await
}

/// Returns an edit that also changes a running job, if `running` says so.
fn forced(action: EditAction, running: bool) -> Edit {
    let mut edit = Edit::from(action);
    edit.running = running;
    edit
}
