//! `millpond dead-letters list`, `export` and `groups`.

use std::io::{self, IsTerminal};

use clap::{Args, ValueEnum};
use millpond_api::json;
use millpond_client::{
    Client, DeadLetterDetails, DeadLetterGroup, DeadReason, Error, Offset, OutageFailures,
    Selection, StartAt,
};
use millpond_protocol::limits::PAGE_ROWS_MAX;

use super::{COLUMNS, object, parse_reason, row};
use crate::admin::conditions::ConditionArgs;
use crate::admin::position;
use crate::args::Kinds;
use crate::failure::Failure;
use crate::output::pages::Pages;
use crate::output::progress;
use crate::output::{self, Column, Format};
use crate::values::{text, timestamp};

#[derive(Clone, Debug, Args)]
pub struct SearchArgs {
    topic: String,
    subscription: String,
    /// Select by reason: max_attempts, rejected, max_deliveries, max_age, expired, undecodable or damaged.
    #[arg(long, value_name = "REASON", value_parser = parse_reason)]
    reason: Option<DeadReason>,
    #[command(flatten)]
    conditions: ConditionArgs,
}

#[derive(Clone, Debug, Args)]
pub struct ListArgs {
    #[command(flatten)]
    search_args: SearchArgs,
    /// Where to start: `earliest`, `latest`, a dead letter's offset, or the time at which it became one.
    #[arg(long, value_name = "POSITION", value_parser = timestamp::parse_start, default_value = "earliest")]
    from: StartAt,
    /// Print at most N dead letters [default: all].
    #[arg(long, limit())]
    limit: Option<u64>,
}

#[derive(Clone, Debug, Args)]
pub struct GroupsArgs {
    #[command(flatten)]
    search_args: SearchArgs,
    /// With `shape`, errors that differ only in IDs, numbers and addresses are counted together [default: shape, but
    /// text with `--output json`].
    #[arg(long, value_enum)]
    by: Option<Grouping>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, ValueEnum)]
enum Grouping {
    Shape,
    Text,
}

/// A dead letter and its message's ID.
pub struct Found {
    pub details: DeadLetterDetails,
    pub id: String,
    pub outage: Option<OutageFailures>,
}

impl SearchArgs {
    fn selection(&self, format: Format) -> Result<Selection, Failure> {
        let mut selection = self.conditions.clone().selection(format)?;
        selection.reason = self.reason;
        Ok(selection)
    }
}

pub async fn list(client: &Client, args: &ListArgs, format: Format) -> Result<(), Failure> {
    let selection = args.search_args.selection(format)?;
    let mut pages = Pages::new(format, &COLUMNS);
    let print = |page: &[_]| pages.print(page, object, row);
    for_each_page(client, args, &selection, print).await?;
    pages.finish(no_matches(&selection))
}

/// Prints one JSON object per line, in either format.
pub async fn export(client: &Client, args: &ListArgs, format: Format) -> Result<(), Failure> {
    let selection = args.search_args.selection(format)?;
    // On a terminal, the spinner would be mixed with the output.
    let progress = (!io::stdout().is_terminal()).then(|| progress::spinner(format, "exporting"));
    let mut count = 0;
    let print = |page: &[Found]| {
        let lines = page.iter().map(|found| json::value(&object(found)).to_string() + "\n");
        count += page.len();
        if let Some(progress) = &progress {
            progress.set_message(format!("exported {count}"));
        }
        output::bytes(lines.collect::<String>().as_bytes())
    };
    for_each_page(client, args, &selection, print).await
}

pub async fn groups(client: &Client, args: &GroupsArgs, format: Format) -> Result<(), Failure> {
    let search = &args.search_args;
    let selection = args.search_args.selection(format)?;
    let topic = &search.topic;
    let name = &search.subscription;
    let progress = progress::spinner(format, "counting");
    let show = |count| progress.set_message(format!("counting: {count} so far"));
    let by_text = client.group_dead_letters(topic, name, &selection, show);
    let by_shape = client.group_dead_letters_by_shape(topic, name, &selection, show);
    let groups = match (args.by, format) {
        // Scripts pass a group's text to `--error`, and expect it to select the whole group.
        (Some(Grouping::Text), _) | (None, Format::Json) => by_text.await?,
        _ => by_shape.await?,
    };
    progress.finish_and_clear();
    if format == Format::Json {
        return output::json_list(groups.iter().map(json::DeadLetterGroup::from));
    }
    let columns = [
        Column::Right("COUNT"),
        Column::Left("REASON"),
        Column::Right("CODE"),
        Column::Text("ERROR"),
        Column::Right("OLDEST"),
        Column::Left("LAST DIED"),
    ];
    output::table(&columns, groups.iter().map(group_row), no_matches(&selection))
}

/// Returns the dead letter at this offset.
pub async fn find(
    client: &Client,
    topic: &str,
    subscription: &str,
    offset: Offset,
) -> Result<DeadLetterDetails, Failure> {
    let found = find_with_id(client, topic, subscription, offset).await?;
    Ok(found.details)
}

pub async fn find_with_id(
    client: &Client,
    topic: &str,
    subscription: &str,
    offset: Offset,
) -> Result<Found, Failure> {
    let (letters, _) = page(client, topic, subscription, &Selection::all(), offset, 1).await?;
    let found = letters.into_iter().find(|one| one.details.letter.offset == offset);
    found.ok_or(Failure::NoSuchDeadLetter(offset.0))
}

async fn for_each_page(
    client: &Client,
    args: &ListArgs,
    selection: &Selection,
    mut print: impl FnMut(&[Found]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let SearchArgs { topic, subscription, .. } = &args.search_args;
    let first_from = async |mut from: Offset| loop {
        let (letters, next) = page(client, topic, subscription, &Selection::all(), from, 1).await?;
        match (letters.first().map(|one| &one.details), next) {
            (None, Some(next)) => from = next,
            (first, _) => return Ok(first.map(|one| (one.letter.offset, one.letter.dead_at))),
        }
    };
    let start = position::search(args.from, first_from).await?;
    let mut next = Some(start);
    let mut left = args.limit.unwrap_or(u64::MAX);
    while let Some(from) = next.filter(|_| left > 0) {
        let letters;
        (letters, next) = page(
            client,
            topic,
            subscription,
            selection,
            from,
            left.min(PAGE_ROWS_MAX.into()) as u32,
        )
        .await?;
        left = left.saturating_sub(letters.len() as u64);
        print(&letters)?;
    }
    Ok(())
}

/// Returns a page and the start of the next.
async fn page(
    client: &Client,
    topic: &str,
    subscription: &str,
    selection: &Selection,
    from: Offset,
    limit: u32,
) -> Result<(Vec<Found>, Option<Offset>), Error> {
    let page = client.find_dead_letters(topic, subscription, selection, from, limit).await?;
    let mut ids = page.ids.into_iter();
    let mut outages = page.outage_failures.into_iter();
    let found = |details| Found {
        details,
        id: ids.next().unwrap_or_default(),
        outage: outages.next().flatten(),
    };
    Ok((page.letters.into_iter().map(found).collect(), page.next))
}

fn no_matches(selection: &Selection) -> &'static str {
    if *selection == Selection::all() { "no dead letters" } else { "no dead letters match" }
}

fn group_row(group: &DeadLetterGroup) -> Vec<String> {
    let error = group.shape.as_deref().or(group.error.as_deref());
    let error = error.unwrap_or("(other errors)");
    vec![
        group.count.to_string(),
        group.reason.map_or("", DeadReason::as_str).to_owned(),
        group.code.map_or_else(|| "other".to_owned(), |code| code.to_string()),
        text::short(error.as_bytes(), error.len()),
        group.first_offset.to_string(),
        timestamp::short(group.last_dead_at),
    ]
}
