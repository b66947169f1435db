//! `millpond message finished`: lists what became of a subscription's messages.

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use millpond_api::json;
use millpond_client::{Client, FinishedMessage, MessageOutcome, Offset};
use millpond_protocol::limits::PAGE_ROWS_MAX;

use super::explain::no_history_text;
use crate::args::Kinds;
use crate::commands::dead_letters::{payload, task};
use crate::commands::task::parse_task;
use crate::failure::Failure;
use crate::output::outage::failures_cell;
use crate::output::pages::Pages;
use crate::output::table::TEXT_CHARS_MAX;
use crate::output::{Column, Format};
use crate::values::{text, timestamp};

#[derive(Debug, Args)]
pub struct FinishedArgs {
    topic: String,
    subscription: String,
    /// Select by outcome.
    #[arg(long, value_parser = outcome())]
    outcome: Option<MessageOutcome>,
    /// Select by task.
    #[arg(long, value_parser = parse_task)]
    task: Option<String>,
    /// List only the messages below this offset.
    #[arg(long, value_name = "OFFSET")]
    before: Option<u64>,
    /// List at most N messages [default: all].
    #[arg(long, limit(), value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
}

pub async fn run(client: &Client, args: FinishedArgs, format: Format) -> Result<(), Failure> {
    let mut before = args.before.map(Offset);
    let mut left = args.limit.unwrap_or(u64::MAX);
    let mut pages = Pages::new(format, &COLUMNS);
    loop {
        let topic = &args.topic;
        let name = &args.subscription;
        let rows = left.min(PAGE_ROWS_MAX.into()) as u32;
        let page = match &args.task {
            Some(task) => {
                client.finished_jobs(topic, name, task, args.outcome, before, rows).await?
            }
            None => client.finished_messages(topic, name, args.outcome, before, rows).await?,
        };
        pages.print(&page.messages, json::FinishedMessage::from, row)?;
        before = page.next;
        left = left.saturating_sub(page.messages.len() as u64);
        if before.is_none() || left == 0 {
            let empty = page.no_history.as_ref().map(no_history_text);
            return pages.finish(empty.as_deref().unwrap_or("no finished messages in the history"));
        }
    }
}

/// Parses the outcomes that a listed message can have. A purged or dropped one is no longer stored.
fn outcome() -> impl TypedValueParser<Value = MessageOutcome> {
    let is_stored = |it: &_| !matches!(it, MessageOutcome::Purged | MessageOutcome::Dropped);
    let outcomes = MessageOutcome::ALL.into_iter().filter(is_stored);
    PossibleValuesParser::new(outcomes.map(MessageOutcome::as_str))
        .map(|name| MessageOutcome::from_name(&name).unwrap_or_default())
}

const COLUMNS: [Column; 9] = [
    Column::Right("OFFSET"),
    Column::Left("OUTCOME"),
    Column::Left("FINISHED"),
    Column::Left("BY"),
    Column::Right("FAILURES"),
    Column::Text("ERROR"),
    Column::Id("ID"),
    Column::Left("TASK"),
    Column::Text("PAYLOAD"),
];

fn row(message: &FinishedMessage) -> Vec<String> {
    let by = message.finished_by.as_deref().unwrap_or_default();
    vec![
        message.offset.to_string(),
        message.outcome.as_str().to_owned(),
        timestamp::short(message.finished_at),
        text::short(by.as_bytes(), TEXT_CHARS_MAX),
        failures_cell(message.failures, message.outage_failures.as_ref()),
        text::short(message.error.as_bytes(), TEXT_CHARS_MAX),
        message.id.clone(),
        task(&message.message),
        payload(&message.message, TEXT_CHARS_MAX),
    ]
}
