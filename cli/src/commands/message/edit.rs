//! `millpond message cancel`, `reschedule`, `run-now`, `run-again` and `dead-letter`.

use clap::{ArgGroup, Args};
use millpond_api::json;
use millpond_client::{BulkEdit, Client, Edit, EditAction, EditResult, EditedMessage, Offset};

use super::Matching;
use super::postponed::{self, Postponed};
use crate::admin::bulk::{self, Extent};
use crate::admin::conditions::CONDITIONS;
use crate::admin::confirm::ConfirmArgs;
use crate::admin::replay;
use crate::args::{DryRunArgs, Kinds, WaitArgs};
use crate::failure::Failure;
use crate::output::{self, Column, Format};

#[derive(Clone, Debug, Args)]
#[command(group(ArgGroup::new("which").required(true).args(["offset", "all"])))]
pub struct EditArgs {
    /// Change the messages at these offsets, up to 1,000. Can be repeated.
    #[arg(long, offsets())]
    #[arg(conflicts_with_all = CONDITIONS.into_iter().chain(["state", "failing_for", "limit", "rate"]))]
    offset: Vec<u64>,
    /// Change every message that matches the conditions, as a bulk action in the broker.
    #[arg(short, long)]
    all: bool,
    #[command(flatten)]
    matching: Matching,
    /// Change at most N messages, lowest offsets first.
    #[arg(long, limit(), value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Limit the changes, as in `100/s` or `10/min`.
    #[arg(short, long, per_day())]
    rate: Option<u64>,
    #[command(flatten)]
    wait: WaitArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

#[derive(Clone, Debug, Args)]
pub struct RunAgainArgs {
    topic: String,
    subscription: String,
    /// Run the messages at these offsets again, up to 1,000. Can be repeated.
    #[arg(long, offsets(), required = true)]
    offset: Vec<u64>,
    #[command(flatten)]
    preview: DryRunArgs,
}

pub async fn run(
    client: &Client,
    args: EditArgs,
    edit: Edit,
    format: Format,
) -> Result<(), Failure> {
    let topic = &args.matching.topic;
    let subscription = args.matching.subscription.as_deref();
    let is_dry_run = args.confirm.is_dry_run();
    if let Some(text) = bulk::due_warning(&edit) {
        output::warn(format, format!("--at {text}"));
    }
    if args.all {
        let mut job = BulkEdit::new(topic, subscription, edit, args.matching.selection(format)?);
        job.limit = args.limit;
        if let Some(rate) = args.rate {
            job = job.rate_per_day(rate);
        }
        if subscription.is_none() {
            postponed::warn_of_any(client, topic, format).await;
        }
        return bulk::run(
            client,
            &job,
            Extent::of(is_dry_run, args.wait.choice().unwrap_or(true)),
            args.confirm,
            format,
        )
        .await;
    }
    by_offset(client, topic, subscription, edit, &args.offset, is_dry_run, format).await
}

pub async fn run_again(
    client: &Client,
    args: &RunAgainArgs,
    format: Format,
) -> Result<(), Failure> {
    let subscription = Some(args.subscription.as_str());
    let edit = EditAction::RunAgain.into();
    let is_dry_run = args.preview.dry_run;
    replay::warn_of_known_ids(client, &args.topic, &args.subscription, format).await;
    by_offset(client, &args.topic, subscription, edit, &args.offset, is_dry_run, format).await
}

async fn by_offset(
    client: &Client,
    topic: &str,
    subscription: Option<&str>,
    edit: Edit,
    offsets: &[u64],
    is_dry_run: bool,
    format: Format,
) -> Result<(), Failure> {
    let action = edit.action;
    let offsets: Vec<_> = offsets.iter().copied().map(Offset).collect();
    let results = if is_dry_run {
        client.preview_edit(topic, subscription, edit.clone(), &offsets).await?
    } else {
        client.edit_messages(topic, subscription, edit.clone(), &offsets).await?
    };
    let with = |wanted| {
        let results = results.iter().filter(|one| one.result == wanted);
        Vec::from_iter(results.map(|one| one.offset))
    };
    let changed = with(EditResult::Changed).len();
    let mut due = with(EditResult::NotDelayed);
    let postponed = match subscription {
        Some(_) => Vec::new(),
        None => postponed::among(client, topic, &due).await,
    };
    let (infinitive, past) = bulk::describe(action, changed as u64);
    let object = json::Edited::new(&results, !is_dry_run);
    match format {
        _ if is_dry_run => output::dry_run(format, &infinitive, object)?,
        Format::Json => output::json(&object)?,
        Format::Human => output::line(past)?,
    }
    if format == Format::Human && changed < results.len() {
        let columns = [Column::Right("OFFSET"), Column::Left("RESULT")];
        output::table(
            &columns,
            results.iter().map(|one| row(action, subscription, one, &postponed)),
            "",
        )?;
    }
    for one in &postponed {
        let name = &one.subscription;
        let command = one.command(topic, &edit);
        let text = format!("to change what waits in subscription {name}, run `{command}`");
        output::warn(format, text);
        due.retain(|offset| !one.offsets.contains(offset));
    }
    // A message that is due already is as `run-now` wants it.
    let achieved = changed + usize::from(action == EditAction::RunNow) * due.len();
    match (achieved, results.len() - achieved) {
        (_, 0) => Ok(()),
        (0, _) => Err(Failure::NothingChanged),
        // The exit code for a partial success tells scripts that something has changed.
        _ if is_dry_run => Ok(()),
        (_, missed) => Err(Failure::PartlyChanged(format!(
            "{missed} of {} were left as they were",
            results.len()
        ))),
    }
}

fn row(
    action: EditAction,
    subscription: Option<&str>,
    edited: &EditedMessage,
    postponed: &[Postponed],
) -> Vec<String> {
    let is_postponed = |one: &Postponed| one.offsets.contains(&edited.offset);
    let result = match edited.result {
        EditResult::Leased if action == EditAction::Cancel => match subscription {
            Some(_) => "leased: a consumer holds it; --running cancels it anyway",
            None => {
                "leased: a consumer holds it; to cancel it anyway, name its subscription and give --running"
            }
        },
        EditResult::Leased => "leased: a consumer holds it",
        EditResult::Unfinished => "unfinished: it is still waiting or running",
        EditResult::Dead => "dead: return it with `millpond dead-letters redrive`",
        EditResult::NotRetained => {
            "not retained: it is past the topic's --history and --retention, or was purged or evicted"
        }
        EditResult::NoRoom => "no room: the topic is at its limit",
        EditResult::Finished => "finished: acknowledged, dead, cancelled or removed",
        EditResult::NotDelayed if postponed.iter().any(is_postponed) => {
            "not delayed for the whole topic: it is postponed or retrying in a subscription"
        }
        EditResult::NotDelayed if subscription.is_none() && action != EditAction::RunNow => {
            "not delayed for the whole topic: name a subscription to change it there"
        }
        EditResult::NotDelayed => "not delayed: it is due already",
        EditResult::Unsorted => {
            "unsorted: the broker has not read its key and headers yet; try again shortly"
        }
        EditResult::NotFound => "not found: not published yet, or before the subscription's start",
        EditResult::WaitsForParts => {
            "waits for its parts: nothing starts it before they have ended"
        }
        EditResult::PartsForbidden => {
            "forbidden: the change would reach parts in a topic that this token may not administer"
        }
        other => other.as_str(),
    };
    vec![edited.offset.to_string(), result.to_owned()]
}
