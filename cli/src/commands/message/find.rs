//! `millpond message find`: searches the stored messages, and prints a row for each match in each subscription.

use std::collections::BTreeMap;

use clap::Args;
use millpond_api::json::{self, Named};
use millpond_client::{
    Client, Explanation, Filter, FoundMessage, MessageQuery, MessageState, Selection,
};
use millpond_protocol::MessageView;
use millpond_protocol::limits::PAGE_ROWS_MAX;

use crate::admin::conditions::ContentArgs;
use crate::args::Kinds;
use crate::commands::dead_letters::{payload, task};
use crate::failure::Failure;
use crate::output::outage::failures_cell;
use crate::output::pages::Pages;
use crate::output::table::TEXT_CHARS_MAX;
use crate::output::{Column, Format, progress};
use crate::values::{text, timestamp};

#[derive(Clone, Debug, Args)]
#[command(mut_arg("filter", |arg| arg.visible_alias("header")))]
pub struct FindArgs {
    /// Without it, every topic that the token may read.
    topic: Option<String>,
    /// Select by the ID that a handler sees as `job.id`. This needs no scan.
    #[arg(long)]
    id: Option<String>,
    /// Select by the whole key.
    #[arg(short, long)]
    key: Option<String>,
    /// Select by the whole idempotency key or unique key.
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<String>,
    #[command(flatten)]
    content: ContentArgs,
    /// Stop after the newest N matches [default: all].
    #[arg(long, limit(), value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
}

/// The current filters of the subscriptions that have been looked up, by topic and name.
#[derive(Default)]
struct Filters(BTreeMap<(String, String), Option<Filter>>);

impl Filters {
    /// Looks up the filters that may explain a match without a history. An unreadable filter counts as absent.
    async fn load(&mut self, client: &Client, found: &FoundMessage) {
        for fate in &found.subscriptions {
            let key = (found.topic.clone(), fate.subscription.clone());
            if may_be_filtered(&fate.explanation) && !self.0.contains_key(&key) {
                let details = client.subscription_details(&key.0, &key.1).await;
                self.0.insert(key, details.ok().and_then(|it| it.rules.filter));
            }
        }
    }

    fn excludes(&self, found: &FoundMessage, subscription: &str) -> bool {
        let key = (found.topic.clone(), subscription.to_owned());
        let filter = self.0.get(&key).and_then(Option::as_ref);
        // A match lacks the headers that a dead letter gains on delivery.
        filter.is_some_and(|filter| {
            !filter.tests_dead_letter_headers()
                && MessageView::split(&found.message).is_ok_and(|(view, _)| !filter.matches(&view))
        })
    }
}

pub async fn run(client: &Client, args: FindArgs, format: Format) -> Result<(), Failure> {
    let mut query = MessageQuery::all();
    query.topic = args.topic;
    query.key = args.key.map(Into::into);
    query.id = args.id;
    query.idempotency_key = args.idempotency_key.map(Into::into);
    query.selection = args.content.add_to(Selection::all(), format)?;
    let checked = query.check();
    checked.map_err(|error| Failure::Conflict(error.message))?;

    let mut pages = Pages::new(format, &COLUMNS);
    let mut filters = Filters::default();
    let progress = progress::bar(format, 1, "searching (Ctrl-C stops)");
    let mut from = None::<String>;
    let mut left = args.limit.unwrap_or(u64::MAX);
    let mut examined = 0;
    while left > 0 {
        let limit = left.min(PAGE_ROWS_MAX.into()) as u32;
        let page = client.find_messages(&query, from.as_deref(), limit).await?;
        examined += page.examined;
        progress.set_length(examined + page.remaining);
        progress.set_position(examined);
        progress.set_message(format!("searched {examined} messages (Ctrl-C stops)"));
        if format == Format::Human {
            for found in &page.messages {
                filters.load(client, found).await;
            }
        }
        progress.suspend(|| print(&mut pages, &page.messages, &filters, format))?;
        left = left.saturating_sub(page.messages.len() as u64);
        from = page.next;
        if from.is_none() {
            break;
        }
    }
    drop(progress);
    pages.finish(match query.id {
        Some(_) => {
            "no messages match; a topic keeps finished messages only for its --history or --retention, and all IDs \
             change with a restore, a recovery or a cut of the log"
        }
        None => {
            "no messages match; a topic keeps finished messages only for its --history or --retention"
        }
    })
}

fn print(
    pages: &mut Pages,
    found: &[FoundMessage],
    filters: &Filters,
    format: Format,
) -> Result<(), Failure> {
    match format {
        Format::Json => pages.print(found, json::FoundMessage::from, |_| Vec::new()),
        Format::Human => {
            let rows = Vec::from_iter(found.iter().flat_map(|found| rows(found, filters)));
            pages.print(&rows, |_| (), Vec::clone)
        }
    }
}

const COLUMNS: [Column; 13] = [
    Column::Left("TOPIC"),
    Column::Right("OFFSET"),
    Column::Left("SUBSCRIPTION"),
    Column::Left("STATE"),
    Column::Right("FAILURES"),
    Column::Left("PUBLISHED"),
    Column::Left("FINISHED"),
    Column::Text("BY"),
    Column::Text("LAST ERROR"),
    Column::Text("KEY"),
    Column::Id("ID"),
    Column::Left("TASK"),
    Column::Text("PAYLOAD"),
];

/// Returns a row for each subscription of a message, and at least one.
fn rows(found: &FoundMessage, filters: &Filters) -> Vec<Vec<String>> {
    let key = MessageView::split(&found.message).map_or(&[][..], |(view, _)| view.key());
    let row = |subscription: String, [state, failures, finished, by, error]: [String; 5]| {
        vec![
            found.topic.clone(),
            found.offset.to_string(),
            subscription,
            state,
            failures,
            timestamp::short(found.published_at),
            finished,
            by,
            error,
            text::short(key, TEXT_CHARS_MAX),
            found.id.clone(),
            task(&found.message),
            payload(&found.message, TEXT_CHARS_MAX),
        ]
    };
    let fates = found.subscriptions.iter();
    let fates = fates.map(|fate| {
        let mut cells = cells(&fate.explanation);
        // The filter may have been another one when the message was tested, so this does not claim the outcome.
        if may_be_filtered(&fate.explanation) && filters.excludes(found, &fate.subscription) {
            "excluded by filter".clone_into(&mut cells[0]);
        }
        row(fate.subscription.clone(), cells)
    });
    let last = match found.more_subscriptions {
        0 => found.subscriptions.is_empty().then(String::new),
        more => Some(format!("({more} more)")),
    };
    let last = last.map(|text| row(text, Default::default()));
    fates.chain(last).collect()
}

/// Returns whether a message is finished for an unrecorded cause, which can have been a filter.
fn may_be_filtered(explanation: &Explanation) -> bool {
    let causes = &explanation.finished_as;
    explanation.state == Some(MessageState::Acked)
        && explanation.outcome.is_none()
        && (causes.is_empty() || causes.iter().any(|cause| cause == "filtered"))
}

/// Returns the cells that describe a message in one subscription.
fn cells(explanation: &Explanation) -> [String; 5] {
    let state = match explanation.state.map_or("", Named::name) {
        "acked" if explanation.replaced_by.is_some() => "replaced",
        "acked" => explanation.outcome.map_or("finished", |it| it.as_str()),
        "scheduled" if explanation.failures > 0 || explanation.outage_failures.is_some() => {
            "retrying"
        }
        "scheduled" => "delayed",
        state => state,
    };
    let short = |text: &str| text::short(text.as_bytes(), TEXT_CHARS_MAX);
    let by = explanation.finished_by.as_ref().or(explanation.consumer.as_ref());
    // A timeout or a lost consumer leaves no text.
    let last_error = match explanation.last_error() {
        Some("") => explanation.history.last().map(|last| format!("({})", last.outcome)),
        error => error.map(short),
    };
    [
        state.to_owned(),
        failures_cell(explanation.failures, explanation.outage_failures.as_ref()),
        explanation.finished_at.map_or_else(String::new, timestamp::short),
        by.map_or_else(String::new, |name| short(name)),
        last_error.unwrap_or_default(),
    ]
}
