//! The subcommands of `millpond job` that change the job.

use millpond_api::json::{MessageSummary, PartCounts, PartOf, SummaryState};
use millpond_client::{
    BulkEdit, Client, Edit, EditAction, EditResult, MessageOutcome, PurgeFinished, Selection,
};
use serde_json::json;

use super::locate::LocatedJob;
use super::parts;
use crate::admin::bulk;
use crate::admin::confirm::{self, ConfirmArgs};
use crate::admin::losses;
use crate::args::DryRunArgs;
use crate::failure::Failure;
use crate::output::{self, Format};

/// Runs a job again, in the way that its state calls for.
pub async fn retry(
    client: &Client,
    job: &LocatedJob,
    even_if_succeeded: bool,
    preview: DryRunArgs,
    format: Format,
) -> Result<(), Failure> {
    let action = match job.state() {
        SummaryState::Dead => {
            check_dead_letter(client, job, EditAction::Redrive).await?;
            if !preview.dry_run {
                change_dead_letter(client, job, EditAction::Redrive, format).await?;
            }
            return report(job, EditAction::Redrive, preview, format);
        }
        SummaryState::Succeeded if !even_if_succeeded => {
            return Err(job.refusal("; to run it again anyway, add --succeeded"));
        }
        SummaryState::Forgotten if !even_if_succeeded => {
            return Err(
                job.refusal(", so it may have succeeded; to run it again anyway, add --succeeded")
            );
        }
        // This retries only its dead parts.
        SummaryState::Delayed if job.explanation.waits_for_parts() => EditAction::RunAgain,
        SummaryState::Delayed => return Err(job.refusal("; `millpond job run-now` ends its delay")),
        SummaryState::Ready | SummaryState::Running if parts::has_dead(job) => EditAction::RunAgain,
        SummaryState::Ready | SummaryState::Running => {
            return Err(job.refusal(", so there is nothing to retry"));
        }
        SummaryState::Retrying if parts::has_dead(job) => {
            if !preview.dry_run {
                let name = Some(&*job.subscription);
                let offsets = [job.offset];
                (client.edit_messages(&job.topic, name, EditAction::RunAgain, &offsets)).await?;
            }
            EditAction::RunNow
        }
        SummaryState::Retrying => EditAction::RunNow,
        _ => EditAction::RunAgain,
    };
    edit(client, job, action.into(), preview, format).await
}

/// Deletes a finished job's dead letter if it has one, and then its history.
pub async fn remove(
    client: &Client,
    job: &LocatedJob,
    confirm: ConfirmArgs,
    format: Format,
) -> Result<(), Failure> {
    if !MessageSummary::from(&job.explanation).finished {
        return Err(job
            .refusal(", but only a finished job can be removed; run `millpond job cancel` first"));
    }
    let has_letter = job.explanation.dead_letter.is_some();
    let outcome = match job.explanation.outcome {
        _ if has_letter => MessageOutcome::Dead,
        None | Some(MessageOutcome::Purged | MessageOutcome::Dropped) => {
            return Err(job.refusal(", so there is nothing to remove"));
        }
        Some(outcome) => outcome,
    };
    if has_letter {
        check_dead_letter(client, job, EditAction::Purge).await?;
        let offsets = [job.dead_letter()?];
        losses::warn_of_unread_dead_letters(
            client,
            &job.topic,
            &job.subscription,
            &offsets,
            format,
        )
        .await;
    }
    let dry_run = confirm.is_dry_run();
    if !dry_run && confirm.asks(format) {
        confirm::ask(&format!("This will remove {}. Continue?", job.name())).await?;
    }
    if has_letter && !dry_run {
        change_dead_letter(client, job, EditAction::Purge, format).await?;
    }
    let mut call = PurgeFinished::new(&job.topic, &job.subscription, &[outcome]);
    call.offset = Some(job.offset);
    call.dry_run = dry_run;
    // A dead letter may have outlived the job's history.
    if client.purge_finished(&call).await?.count == 0 && !has_letter {
        return Err(refusal(client, job, EditAction::Purge, EditResult::Unknown).await);
    }
    report(job, EditAction::Purge, DryRunArgs { dry_run }, format)
}

/// Changes a job that is no dead letter.
pub async fn edit(
    client: &Client,
    job: &LocatedJob,
    edit: Edit,
    preview: DryRunArgs,
    format: Format,
) -> Result<(), Failure> {
    if let Some(text) = bulk::due_warning(&edit) {
        output::warn(format, format!("--at {text}"));
    }
    let topic = &job.topic;
    let name = Some(&*job.subscription);
    let offsets = [job.offset];
    let action = edit.action;
    let results = if preview.dry_run {
        client.preview_edit(topic, name, edit, &offsets).await?
    } else {
        client.edit_messages(topic, name, edit, &offsets).await?
    };
    match results.first().map_or(EditResult::Unknown, |one| one.result) {
        EditResult::Changed => report(job, action, preview, format),
        // It is due already, as `run-now` wants it.
        EditResult::NotDelayed if action == EditAction::RunNow => {
            report(job, action, preview, format)
        }
        result => Err(refusal(client, job, action, result).await),
    }
}

/// Fails with the reason if an action would leave the job's dead letter as it is. A bulk action reports only counts.
async fn check_dead_letter(
    client: &Client,
    job: &LocatedJob,
    action: EditAction,
) -> Result<(), Failure> {
    let offsets = [job.dead_letter()?];
    let results = client.preview_edit(&job.topic, Some(&job.subscription), action, &offsets);
    match results.await?.first().map_or(EditResult::Unknown, |one| one.result) {
        EditResult::Changed => Ok(()),
        result => Err(refusal(client, job, action, result).await),
    }
}

async fn change_dead_letter(
    client: &Client,
    job: &LocatedJob,
    action: EditAction,
    format: Format,
) -> Result<(), Failure> {
    let one = Selection::all().only_offsets([job.dead_letter()?]);
    let edit = BulkEdit::new(&job.topic, Some(&job.subscription), action, one);
    let status = bulk::follow(client, client.start_job(&edit).await?, format).await?;
    match status.changed {
        0 => Err(refusal(client, job, action, EditResult::Unknown).await),
        _ => Ok(()),
    }
}

fn report(
    job: &LocatedJob,
    action: EditAction,
    preview: DryRunArgs,
    format: Format,
) -> Result<(), Failure> {
    let is_finished = MessageSummary::from(&job.explanation).finished;
    let (verb, past, rest) = match action {
        EditAction::Cancel if is_finished => {
            ("cancel the unfinished parts of", "cancelled the unfinished parts of", "")
        }
        EditAction::RunAgain if !is_finished => {
            ("retry the dead parts of", "retried the dead parts of", "")
        }
        EditAction::Cancel => ("cancel", "cancelled", ""),
        EditAction::Reschedule => ("reschedule", "rescheduled", ""),
        EditAction::RunNow => ("make", "made", " due"),
        EditAction::DeadLetter => ("give up", "gave up", ""),
        EditAction::Purge => ("remove", "removed", ""),
        _ => ("queue", "queued", " to run again"),
    };
    let object = json!({
        "id": job.id.to_string(), "task": job.explanation.task, "topic": job.topic, "subscription": job.subscription,
        "action": action.as_str(), "done": true,
        "parts": job.explanation.parts.as_ref().map(PartCounts::from), "part_of": job.explanation.part_of.as_ref().map(PartOf::from),
    });
    match format {
        _ if preview.dry_run => {
            output::dry_run(format, &format!("{verb} {}{rest}", job.name()), object)?;
        }
        Format::Json => output::json(&object)?,
        Format::Human => output::line(format!("{past} {}{rest}", job.name()))?,
    }
    let changes_only_parts = match action {
        EditAction::Cancel => is_finished,
        EditAction::RunAgain => !is_finished,
        _ => false,
    };
    if format == Format::Human && !changes_only_parts {
        for text in parts::consequences(job, action) {
            output::line(format!("  {text}"))?;
        }
    }
    Ok(())
}

/// Returns the failure for an edit that has left the job as it was. It looks again, because the state may have changed.
async fn refusal(
    client: &Client,
    job: &LocatedJob,
    action: EditAction,
    result: EditResult,
) -> Failure {
    let present = LocatedJob::find(client, job.id).await;
    let job = present.as_ref().unwrap_or(job);
    let advice = match result {
        EditResult::WaitsForParts | EditResult::Unfinished if job.explanation.waits_for_parts() => {
            &parts::waiting_advice(job)
        }
        EditResult::WaitsForParts => {
            ", and it would not wait for its parts here; retry the copy that has taken its place"
        }
        EditResult::PartsForbidden => {
            ", and the change would reach its parts; use a token that has `admin` on their queues too"
        }
        EditResult::Leased if matches!(action, EditAction::Cancel | EditAction::DeadLetter) => {
            "; to stop it anyway, add --running"
        }
        EditResult::NoRoom => {
            ", and its queue is at its limit; try again once the workers have caught up"
        }
        EditResult::NotRetained => {
            ", and its queue no longer stores it; send it again with `millpond task send`"
        }
        EditResult::Handled => {
            ", and a reader of the dead letters has handled it; send it again with `millpond task send`"
        }
        EditResult::Unsorted => {
            ", but the broker has not read its key and headers yet; try again shortly"
        }
        _ => ", so it was not changed",
    };
    job.refusal(advice)
}
