//! `millpond peek`: shows messages without consuming them.

use std::time::Duration;

use clap::Args;
use millpond_api::json;
use millpond_client::Client;
use millpond_protocol::control::{PeekedMessage, TopicView};
use millpond_protocol::limits::PAGE_ROWS_MAX;
use millpond_protocol::{MessageView, Offset, StartAt};
use millpond_queue::counted;

use crate::admin::position;
use crate::args::Kinds;
use crate::commands::polling;
use crate::failure::Failure;
use crate::output::table::{TEXT_CHARS_MAX, Table};
use crate::output::{self, Column, Format};
use crate::values::{size, text, timestamp};

#[derive(Debug, Args)]
pub struct PeekArgs {
    /// The topic, which may be a dead-letter topic.
    topic: String,
    /// Where to start: `earliest`, `latest`, an offset, or a time [default: earliest].
    #[arg(long, value_name = "POSITION", value_parser = timestamp::parse_start)]
    from: Option<StartAt>,
    /// Start with the newest N messages that the topic still has.
    #[arg(long, value_name = "N", conflicts_with = "from")]
    last: Option<u64>,
    /// Stop after N messages [default: 10 in a table; no limit with --output json, --last or --follow].
    #[arg(long, limit())]
    limit: Option<u64>,
    /// Wait for new messages until interrupted, also across broker restarts. A message that consumers
    /// finish quickly may be removed before it is seen, unless the topic has a --retention.
    #[arg(short, long)]
    pub follow: bool,
}

/// Prints the messages as a table, or as one JSON object per line.
pub async fn run(args: &PeekArgs, client: &Client, format: Format) -> Result<(), Failure> {
    let limit = match args.last {
        _ if args.follow => args.limit.unwrap_or(u64::MAX),
        Some(last) => args.limit.unwrap_or(last).min(last),
        // A program that copies the messages cannot tell that it has got only some.
        None if format == Format::Json => args.limit.unwrap_or(u64::MAX),
        None => args.limit.unwrap_or(COUNT_DEFAULT),
    };
    let start = args.from.unwrap_or(StartAt::Earliest);
    let from = match args.last {
        Some(last) => start_of_last(client, &args.topic, last).await?,
        None => position::in_topic(client, &args.topic, start).await?,
    };
    if let StartAt::Offset(offset) = start {
        position::warn_past_the_end(client, &args.topic, offset, format).await?;
    }
    let mut reader = Reader {
        client,
        topic: &args.topic,
        format,
        table: Table::new(&COLUMNS),
        from,
        left: limit,
    };
    if args.follow {
        return polling::while_output_is_read(reader.follow()).await;
    }
    let is_at_end = reader.print_stored().await?;
    if format == Format::Json {
        return Ok(());
    }
    if is_at_end && reader.table.is_empty() {
        let is_whole_topic = args.from.is_none() && limit > 0;
        let waiting = if is_whole_topic { redriven(client, &args.topic).await } else { None };
        output::line(waiting.unwrap_or_else(|| "no messages".to_owned()))?;
    } else if !is_at_end && args.limit.is_none() && args.last.is_none() {
        output::note(format!(
            "more may follow; continue with --from {}, or raise --limit",
            reader.from
        ));
    }
    Ok(())
}

/// Says where messages wait although the topic has none. A redriven message stays in the dead-letter topic's storage.
async fn redriven(client: &Client, topic: &str) -> Option<String> {
    // The token may lack the right to list subscriptions.
    let subscriptions = client.subscriptions(topic).await.ok()?;
    let waiting = subscriptions.iter().find(|one| one.backlog > 0)?;
    let name = format!("{topic}/{}", waiting.name);
    Some(format!(
        "the topic has no messages of its own, but {name} has {}; see `millpond message list {name}`",
        counted(waiting.backlog, "redriven message")
    ))
}

/// Returns the offset of the first of the newest `count` messages.
///
/// Offsets have holes where dead letters were redriven or purged and where finished messages were
/// removed, so subtraction is not enough. This reads backwards in windows, which double in size,
/// until it has seen enough messages.
async fn start_of_last(client: &Client, topic: &str, count: u64) -> Result<Offset, Failure> {
    let view = client.topic(topic).await?;
    let first = view.first.0;
    let mut end = view.next.0;
    let mut missing = count;
    let mut window = count.min(WINDOW_OFFSETS_MAX);
    while missing > 0 {
        if missing >= end.saturating_sub(first) {
            return Ok(view.first);
        }
        let start = end.saturating_sub(window).max(first);
        let found = stored_offsets(client, topic, Offset(start), Offset(end)).await?;
        if let Some(surplus) = (found.len() as u64).checked_sub(missing) {
            return Ok(found[surplus as usize]);
        }
        missing -= found.len() as u64;
        end = start;
        window = (2 * window).min(WINDOW_OFFSETS_MAX);
    }
    Ok(Offset(end))
}

/// Returns the offsets in `from..end` that have a message.
async fn stored_offsets(
    client: &Client,
    topic: &str,
    mut from: Offset,
    end: Offset,
) -> Result<Vec<Offset>, Failure> {
    let mut found = Vec::new();
    while from < end {
        let page = client.peek(topic, from, page_rows(end.0 - from.0)).await?;
        let offsets = page.messages.iter().map(|message| message.offset);
        found.extend(offsets.filter(|&offset| offset < end));
        from = if page.more { page.next } else { end };
    }
    Ok(found)
}

fn page_rows(wanted: u64) -> u32 {
    u32::try_from(wanted).unwrap_or(u32::MAX).min(PAGE_ROWS_MAX)
}

struct Reader<'a> {
    client: &'a Client,
    topic: &'a str,
    format: Format,
    table: Table,
    /// The next offset to read.
    from: Offset,
    /// The number of messages that may still be printed.
    left: u64,
}

impl Reader<'_> {
    /// Returns true if it has reached the end of the topic.
    async fn print_stored(&mut self) -> Result<bool, Failure> {
        // A page may be empty although more messages follow.
        let mut more = true;
        while more && self.left > 0 {
            let rows = page_rows(self.left);
            let page = self.client.peek(self.topic, self.from, rows).await?;
            self.print(&page.messages)?;
            self.from = page.next;
            more = page.more;
        }
        Ok(!more)
    }

    async fn follow(&mut self) -> Result<(), Failure> {
        let client = self.client;
        let topic = self.topic;
        let format = self.format;
        let on_outage = || output::warn(format, polling::OUTAGE);
        let view = async || polling::retry(|| client.topic(topic), on_outage).await;
        let identity = |view: &TopicView| (view.id, view.created_at);
        let mut known = view().await?;
        // Holes below this offset may be old. One above it is a message that this command missed.
        let mut watched_from = Some(known.next);
        while self.left > 0 {
            if self.from >= known.next {
                tokio::time::sleep(POLL_INTERVAL).await;
                let current = view().await?;
                if identity(&current) != identity(&known) {
                    output::warn(
                        format,
                        format!("topic {topic} was recreated; following it from its start"),
                    );
                    self.from = Offset(0);
                    watched_from = Some(Offset(0));
                }
                known = current;
                continue;
            }
            let from = self.from;
            let rows = page_rows(self.left);
            let page = polling::retry(|| client.peek(topic, from, rows), on_outage).await?;
            self.print(&page.messages)?;
            // Warn only once: on a busy topic, every page would repeat it.
            if watched_from
                .is_some_and(|start| has_hole(&page.messages, start.max(from), page.next))
            {
                output::warn(
                    format,
                    format!(
                        "some messages were removed before they could be shown; to keep finished messages longer, run `millpond topic update {topic} --retention 1m`"
                    ),
                );
                watched_from = None;
            }
            self.from = page.next;
            if !page.more {
                // Poll again even if the topic is now shorter than `known` says.
                known.next = known.next.min(page.next);
            }
        }
        Ok(())
    }

    fn print(&mut self, messages: &[PeekedMessage]) -> Result<(), Failure> {
        self.left = self.left.saturating_sub(messages.len() as u64);
        match self.format {
            Format::Json => messages
                .iter()
                .try_for_each(|message| output::json_row(&json::PeekedMessage::from(message))),
            Format::Human => output::rows(&mut self.table, messages.iter().map(row)),
        }
    }
}

/// Returns true if an offset in `from..end` is missing from `messages`, which are all below `end`.
fn has_hole(messages: &[PeekedMessage], from: Offset, end: Offset) -> bool {
    let present = messages.iter().filter(|message| message.offset >= from);
    (present.count() as u64) < end.0.saturating_sub(from.0)
}

fn row(message: &PeekedMessage) -> Vec<String> {
    let (key, bytes, payload) = match MessageView::split(&message.message) {
        Ok((view, _)) => (
            text::short(view.key(), TEXT_CHARS_MAX),
            size::format(view.payload().len() as u64),
            text::short(view.payload(), TEXT_CHARS_MAX),
        ),
        Err(_) => (String::new(), String::new(), "(corrupt)".to_owned()),
    };
    vec![message.offset.to_string(), timestamp::short(message.published_at), key, bytes, payload]
}

const COLUMNS: [Column; 5] = [
    Column::Right("OFFSET"),
    Column::Left("PUBLISHED"),
    Column::Text("KEY"),
    Column::Right("SIZE"),
    Column::Text("PAYLOAD"),
];
const COUNT_DEFAULT: u64 = 10;
/// The maximum number of offsets that `--last` holds in memory, at 8 bytes each.
const WINDOW_OFFSETS_MAX: u64 = 65_536;
/// How often `--follow` checks an idle topic.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
