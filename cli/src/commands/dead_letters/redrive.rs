//! `millpond dead-letters redrive` and `cancel`.

use clap::Args;
use millpond_api::json::{self, Job};
use millpond_client::{
    BulkActionState, BulkActionStatus, BulkEdit, Client, EditAction, EditResult, Request,
};

use super::search::find;
use super::{FilterArgs, dry_run, named};
use crate::admin::bulk;
use crate::args::{DryRunArgs, Kinds, WaitArgs};
use crate::failure::Failure;
use crate::output::{self, Format};

#[derive(Debug, Args)]
pub struct RedriveArgs {
    topic: String,
    subscription: String,
    #[command(flatten)]
    selection: FilterArgs,
    /// Limit the redrive, as in `100/s` or `10/min`.
    #[arg(short, long, per_day())]
    rate: Option<u64>,
    /// Republish to the topic instead, so that every subscription receives them as new messages.
    #[arg(long)]
    to_topic: bool,
    #[command(flatten)]
    wait: WaitArgs,
    #[command(flatten)]
    preview: DryRunArgs,
}

pub async fn run(client: &Client, args: RedriveArgs, format: Format) -> Result<(), Failure> {
    let action = if args.to_topic { EditAction::RedriveToTopic } else { EditAction::Redrive };
    let mut job =
        args.selection.job(client, &args.topic, &args.subscription, action, format).await?;
    if let Some(rate) = args.rate {
        job = job.rate_per_day(rate);
    }
    // Check that every named offset exists before redriving any.
    for offset in &job.selection.offsets {
        find(client, &args.topic, &args.subscription, *offset).await?;
    }
    if args.preview.dry_run {
        return dry_run(client, &job, format).await;
    }
    let waits = args.wait.choice().unwrap_or(false);
    let unhandled = if waits { None } else { warn_of_skipping(client, &job, format).await };
    let mut status = start(client, &job).await?;
    let named = named::filter(&job).map_or(0, |filter| filter.offsets.len() as u64);
    if status.state != BulkActionState::Running && status.changed == 0 && named > 0 {
        return Err(Failure::NothingToRedrive);
    }
    if waits {
        status = bulk::follow(client, status, format).await?;
    }
    bulk::print(&status, format)?;
    // Without waiting, assume that the redrive redrives everything that it counted, apart from named ones that are handled.
    let done = if waits { status.changed } else { status.total.min(unhandled.unwrap_or(u64::MAX)) };
    // The job's total omits named offsets that have another reason, but the user asked for those too.
    let total = status.total.max(job.limit.map_or(named, |_| 0));
    match status.state {
        _ if done < total => Err(Failure::NotRedriven { done, total }),
        BulkActionState::Cancelled => {
            Err(Failure::PartlyChanged(format!("bulk action {} was cancelled", status.job)))
        }
        _ => Ok(()),
    }
}

pub async fn cancel(
    client: &Client,
    job: u64,
    preview: DryRunArgs,
    format: Format,
) -> Result<(), Failure> {
    if preview.dry_run {
        client.dry_run_request(Request::RedriveCancel { job }).await?;
        let view = client.redrive_status(job).await?;
        let status = bulk::of_redrive(client, &view, client.job_status(job).await?).await;
        return bulk::print_stop(&status, json::value(&Job::from(&status)), format);
    }
    let view = client.cancel_redrive(job).await?;
    let mut known = BulkActionStatus::default();
    known.edit = EditAction::Redrive.into();
    bulk::print(&bulk::of_redrive(client, &view, known).await, format)
}

/// Starts the redrive, if possible by a plain request, which the audit log names as a redrive.
async fn start(client: &Client, job: &BulkEdit) -> Result<BulkActionStatus, Failure> {
    let plain = job.selection.to_dead_filter(job.limit);
    let (Some(filter), Some(name), None) = (plain, &job.subscription, job.rate_per_hour) else {
        return Ok(client.start_job(job).await?);
    };
    let target = job.edit.action.redrive_target().unwrap_or_default();
    let view = client.redrive(&job.topic, name, filter, job.rate_per_s, target).await?;
    let job = job.clone();
    let mut known = BulkActionStatus::default();
    known.topic = job.topic;
    known.subscription = job.subscription;
    known.edit = job.edit;
    known.selection = job.selection;
    known.rate_per_s = job.rate_per_s;
    Ok(bulk::of_redrive(client, &view, known).await)
}

/// Warns of the dead letters that the redrive will skip. If it names them, returns how many have not been handled.
async fn warn_of_skipping(client: &Client, job: &BulkEdit, format: Format) -> Option<u64> {
    if named::filter(job).is_none() {
        bulk::warn_of_skipping(client, job, format).await;
        return None;
    }
    // The redrive itself reports any error.
    let mut results = named::preview(client, job).await.ok()?;
    results.retain(|result| *result != EditResult::Handled);
    let count = named::count(&results, job.limit);
    if count.skipped > 0 && results.contains(&EditResult::NoRoom) {
        output::warn(format, bulk::no_room(&job.topic, &count));
    }
    Some(results.len() as u64)
}
