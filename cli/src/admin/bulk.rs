//! Counts, confirms, starts and follows a bulk action that changes many messages or dead letters.

use std::time::Duration;

use millpond_api::json::{self, Job};
use millpond_api::written::past_due_warning;
use millpond_client::{
    BulkActionState, BulkActionStatus, BulkEdit, Client, Edit, EditAction, MatchCount,
};
use millpond_protocol::control::RedriveView;
use millpond_queue::counted;
use serde_json::{Value, json};

use crate::admin::confirm::{self, ConfirmArgs};
use crate::admin::selected;
use crate::failure::Failure;
use crate::output::progress;
use crate::output::{self, Format};

/// How often a command that waits asks for the bulk action's progress.
const PROGRESS_POLL: Duration = Duration::from_millis(100);

/// How far a command takes its bulk action.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Extent {
    DryRun,
    Start,
    Wait,
}

impl Extent {
    #[must_use]
    pub const fn of(dry_run: bool, wait: bool) -> Self {
        match (dry_run, wait) {
            (true, _) => Self::DryRun,
            (false, false) => Self::Start,
            (false, true) => Self::Wait,
        }
    }
}

/// Runs a bulk action or its dry run, and prints the result. On a terminal, it asks before messages are lost, or lose their due
/// times to one in the past, and then changes only the messages that the question has counted.
pub async fn run(
    client: &Client,
    job: &BulkEdit,
    extent: Extent,
    confirm: ConfirmArgs,
    format: Format,
) -> Result<(), Failure> {
    let action = job.edit.action;
    if extent == Extent::DryRun {
        let count = count(client, job, format).await?;
        selected::name_dead_letters(client, job, count.matched, format).await;
        return print_count(&count, action, format);
    }
    let mut job = job.clone();
    let mut left_out = 0;
    let loses = matches!(action, EditAction::Cancel | EditAction::DeadLetter | EditAction::Purge);
    if (loses || due_warning(&job.edit).is_some()) && confirm.asks(format) {
        let count = count(client, &job, format).await?;
        if count.matched == 0 {
            output::line(describe(action, 0).1 + &skipped(action, count.skipped))?;
            return fail_if_skipped(action, count.skipped);
        }
        // The bulk action does not see the matches that the count has skipped.
        if count.counted.is_some() && job.limit.is_none() {
            left_out = count.skipped;
        }
        job = job.only_counted(&count);
        selected::name_dead_letters(client, &job, count.matched, format).await;
        let place = place(&job.topic, job.subscription.as_deref());
        confirm::ask(&format!(
            "This will {} of {place}. Continue?",
            describe(action, count.matched).0
        ))
        .await?;
    }
    let status = client.start_job(&job).await?;
    if extent == Extent::Start {
        return print(&status, format);
    }
    let mut status = follow(client, status, format).await?;
    status.skipped += left_out;
    print(&status, format)?;
    check_complete(&status)
}

/// Returns the warning that an edit's new due time has passed.
#[must_use]
pub fn due_warning(edit: &Edit) -> Option<String> {
    past_due_warning(edit.at?, jiff::Timestamp::now())
}

/// Prints the result of a dry run.
pub fn print_count(count: &MatchCount, action: EditAction, format: Format) -> Result<(), Failure> {
    let text = describe_count(count, action);
    output::dry_run(format, &text, json::JobPreview::from(count))
}

/// Returns the phrase for changing the counted matches, in the infinitive.
#[must_use]
pub fn describe_count(count: &MatchCount, action: EditAction) -> String {
    describe(action, count.matched).0 + &skipped(action, count.skipped)
}

/// Warns of the dead letters that a redrive will skip. It is for a command that does not wait for the result.
pub async fn warn_of_skipping(client: &Client, job: &BulkEdit, format: Format) {
    let (EditAction::Redrive | EditAction::RedriveToTopic, Some(name)) =
        (job.edit.action, &job.subscription)
    else {
        return;
    };
    // The redrive itself reports any error. Counting takes time, so it is left out unless a setting can make the job skip.
    let topic = client.topic(&job.topic).await;
    let is_limited =
        topic.is_ok_and(|view| view.config.max_messages.or(view.config.max_bytes).is_some());
    let may_skip = match client.subscription(&job.topic, name).await {
        Ok(view) => {
            client.topic(&view.dead_letter).await.is_ok_and(|dead| dead.config.retention_ms > 0)
        }
        // The subscription may have been deleted.
        Err(_) => true,
    };
    if (is_limited || may_skip)
        && let Ok(count @ MatchCount { skipped: 1.., .. }) = count(client, job, format).await
    {
        let text = if may_skip {
            format!(
                "this will {}{}",
                describe(job.edit.action, count.matched).0,
                skipped(job.edit.action, count.skipped)
            )
        } else {
            no_room(&job.topic, &count)
        };
        output::warn(format, text);
    }
}

/// Returns the warning that a redrive will skip dead letters because of the topic's limit.
#[must_use]
pub fn no_room(topic: &str, count: &MatchCount) -> String {
    format!(
        "topic {topic} has room for only {}, so {} may stay dead; redrive them once consumers have caught up, or raise the limit",
        counted(count.matched, "dead letter"),
        count.skipped
    )
}

/// Follows a bulk action until it ends, and prints its result. Fails if it did not change every match.
pub async fn wait(
    client: &Client,
    status: BulkActionStatus,
    format: Format,
) -> Result<(), Failure> {
    let status = follow(client, status, format).await?;
    print(&status, format)?;
    check_complete(&status)
}

/// Fails if a bulk action that has ended did not change every match.
pub fn check_complete(status: &BulkActionStatus) -> Result<(), Failure> {
    match status.state {
        BulkActionState::Finished => fail_if_skipped(status.edit.action, status.skipped),
        _ => Err(Failure::PartlyChanged(format!("bulk action {} was cancelled", status.job))),
    }
}

/// Returns the status of a redrive with this progress. `known` supplies the fields that the view lacks.
pub async fn of_redrive(
    client: &Client,
    view: &RedriveView,
    mut known: BulkActionStatus,
) -> BulkActionStatus {
    // A running job moves on between two requests, so only the status of one that has ended fits the view.
    if view.finished
        && let Ok(status) = client.job_status(view.job).await
    {
        known = status;
    }
    known.job = view.job;
    known.total = view.total;
    known.changed = view.done;
    known.state = match (view.finished, view.cancelled) {
        (_, true) => BulkActionState::Cancelled,
        (true, false) => BulkActionState::Finished,
        (false, false) => BulkActionState::Running,
    };
    known
}

/// Shows a bulk action's progress until it ends.
pub async fn follow(
    client: &Client,
    mut status: BulkActionStatus,
    format: Format,
) -> Result<BulkActionStatus, Failure> {
    let progress = progress::bar(format, 100, "");
    while status.state == BulkActionState::Running {
        let BulkActionStatus { job, percent, changed, .. } = status;
        progress.set_message(format!(
            "bulk action {job}: {changed} changed (Ctrl-C leaves it running)"
        ));
        progress.set_position(percent.into());
        tokio::time::sleep(PROGRESS_POLL).await;
        status = match client.job_status(job).await {
            Ok(status) => status,
            // Repeating the command would start a second job, so this must not look like a retriable failure.
            Err(cause) => return Err(Failure::BulkActionUnwatched { job, cause }),
        };
    }
    Ok(status)
}

/// Prints what stopping a bulk action would do. `object` is the JSON form of the bulk action.
pub fn print_stop(status: &BulkActionStatus, object: Value, format: Format) -> Result<(), Failure> {
    let job = status.job;
    let done = describe(status.edit.action, status.changed).1;
    let action = match status.state {
        BulkActionState::Running => {
            format!("stop bulk action {job} at {}%: so far, it {done}", status.percent)
        }
        _ => format!("change nothing, because bulk action {job} has already ended"),
    };
    output::dry_run(format, &action, object)
}

/// Prints a bulk action's progress in one line.
pub fn print(status: &BulkActionStatus, format: Format) -> Result<(), Failure> {
    let job = status.job;
    let action = status.edit.action;
    if format == Format::Json {
        let mut object = json::value(&Job::from(status));
        if action == EditAction::Purge {
            // These are the fields of a purge that needs no job.
            (object["purged"], object["exact"]) = (json!(status.changed), json!(true));
        }
        return output::json(&object);
    }
    let done = describe(action, status.changed).1 + &skipped(action, status.skipped);
    let is_redrive = action.redrive_target().is_some();
    let changed = status.changed;
    let total = status.redrive_view().total;
    output::line(match status.state {
        BulkActionState::Running if is_redrive && total > 0 => {
            format!("redriving {total} dead letters (bulk action {job}, {changed} done)")
        }
        BulkActionState::Finished if is_redrive => {
            format!("redrove {changed} of {total} dead letters{}", skipped(action, status.skipped))
        }
        BulkActionState::Running => {
            format!("bulk action {job} is running; follow it with `millpond bulk wait {job}`")
        }
        BulkActionState::Cancelled => {
            format!("bulk action {job} was stopped at {}%: it {done}", status.percent)
        }
        _ => done,
    })
}

/// Returns the phrase for changing `count` messages, in the infinitive and in the past tense.
#[must_use]
pub fn describe(action: EditAction, count: u64) -> (String, String) {
    let (verb, past, rest) = match action {
        EditAction::Cancel => ("cancel", "cancelled", ""),
        EditAction::Reschedule => ("reschedule", "rescheduled", ""),
        EditAction::RunNow => ("make", "made", " due"),
        EditAction::RunAgain => ("queue", "queued", " to run again"),
        EditAction::DeadLetter => ("dead-letter", "dead-lettered", ""),
        EditAction::Redrive | EditAction::RedriveToTopic => ("redrive", "redrove", ""),
        EditAction::Purge => ("purge", "purged", ""),
        _ => ("change", "changed", ""),
    };
    let object = counted(count, noun(action));
    (format!("{verb} {object}{rest}"), format!("{past} {object}{rest}"))
}

/// Returns the name of a subscription with its topic, or of the topic alone.
#[must_use]
pub fn place(topic: &str, subscription: Option<&str>) -> String {
    subscription.map_or_else(|| topic.to_owned(), |name| format!("{topic}/{name}"))
}

/// Counts a bulk action's matches, and shows the progress.
pub async fn count(client: &Client, job: &BulkEdit, format: Format) -> Result<MatchCount, Failure> {
    let progress = progress::spinner(format, "counting");
    let show =
        |count: &MatchCount| progress.set_message(format!("counting: {} so far", count.matched));
    Ok(client.count_matches(job, show).await?)
}

fn fail_if_skipped(action: EditAction, count: u64) -> Result<(), Failure> {
    match count {
        0 => Ok(()),
        _ => Err(Failure::PartlyChanged(format!("{} skipped", counted(count, noun(action))))),
    }
}

const fn noun(action: EditAction) -> &'static str {
    if action.is_for_dead_letters() { "dead letter" } else { "message" }
}

fn skipped(action: EditAction, count: u64) -> String {
    match (count, action.is_for_dead_letters()) {
        (0, _) => String::new(),
        (_, true) => format!(
            " (skipping {count} that a reader has handled, whose topic is at its limit, or that no subscription would receive)"
        ),
        (_, false) if action == EditAction::Reschedule => format!(
            " (skipping {count} leased, just changed, or due to expire before the new time)"
        ),
        (_, false) => format!(" (skipping {count} leased or just changed)"),
    }
}
