//! `millpond message`: finds, lists, explains and changes messages.

mod edit;
pub(super) mod explain;
mod find;
mod finished;
mod postponed;
mod tasks;

use clap::{Args, Subcommand, ValueEnum};
use millpond_api::json;
use millpond_client::{
    Client, Edit, EditAction, ListedMessage, Offset, PendingState, Selection, StartAt, Timestamp,
};
use millpond_protocol::limits::PAGE_ROWS_MAX;

use self::edit::{EditArgs, RunAgainArgs};
use self::find::FindArgs;
use super::dead_letters::{payload, task};
use crate::admin::conditions::ConditionArgs;
use crate::admin::position;
use crate::args::{Kinds, parse_time};
use crate::failure::Failure;
use crate::output::outage::failures_cell;
use crate::output::pages::Pages;
use crate::output::table::TEXT_CHARS_MAX;
use crate::output::{Column, Format};
use crate::values::{duration, text, timestamp};

#[derive(Debug, Subcommand)]
pub enum MessageCommand {
    /// Find messages in all topics or in one, newest first, and show what became of them in each subscription.
    Find(FindArgs),
    /// List the unfinished messages of a subscription, or the delayed messages of a topic.
    List {
        #[command(flatten)]
        matching: Matching,
        /// Where to start: `earliest`, `latest`, an offset, or a time of publishing.
        #[arg(long, value_name = "POSITION", value_parser = timestamp::parse_start, default_value = "earliest")]
        from: StartAt,
        /// List at most N messages [default: all].
        #[arg(long, limit())]
        limit: Option<u64>,
    },
    /// List the finished messages of a subscription that its topic retains, newest first.
    Finished(finished::FinishedArgs),
    /// Count a subscription's unfinished messages and dead letters by task and state.
    ///
    /// It may read every message. `millpond task list` shows more, and is faster for a queue of tasks.
    Tasks(tasks::TasksArgs),
    /// Show a message's state and failures, and its outcome or every reason why it is waiting.
    #[command(visible_aliases = ["why", "show"])]
    Explain {
        topic: String,
        subscription: String,
        /// The message's offset in the topic, as `send` and `peek` print it.
        offset: u64,
    },
    /// Finish waiting messages without a delivery or a dead letter.
    Cancel {
        #[command(flatten)]
        edit: EditArgs,
        /// Also cancel messages that a consumer holds. It loses their leases, which stops its handlers.
        #[arg(long, requires = "subscription")]
        running: bool,
    },
    /// Set the time at which waiting messages are due.
    Reschedule {
        #[command(flatten)]
        edit: EditArgs,
        /// The new due time, at most 366 days ahead.
        #[arg(long, value_name = "TIME", value_parser = parse_time, required_unless_present = "delay")]
        at: Option<Timestamp>,
        /// The time from now until they are due, at most 366 days.
        #[arg(short, long = "in", visible_alias = "delay", value_name = "DURATION", value_parser = duration::parse, conflicts_with = "at")]
        delay: Option<std::time::Duration>,
    },
    /// End the delay or the backoff of waiting messages.
    RunNow(EditArgs),
    /// Deliver finished messages, which the topic still has, once more to one subscription.
    RunAgain(RunAgainArgs),
    /// Turn waiting messages of a subscription into dead letters.
    #[command(mut_arg("subscription", |arg| arg.required(true).help(None)))]
    DeadLetter {
        #[command(flatten)]
        edit: EditArgs,
        /// Also dead-letter messages that a consumer holds. It loses their leases, which stops its handlers.
        #[arg(long)]
        running: bool,
    },
}

// The messages that a command concerns. A doc comment here would replace the help text of the commands.
#[derive(Clone, Debug, Args)]
pub struct Matching {
    topic: String,
    /// Without it, the topic's delayed messages that are not due yet, for all queue subscriptions.
    subscription: Option<String>,
    /// Select by state. Delayed and retrying messages are not due yet.
    #[arg(long, value_enum)]
    state: Option<State>,
    /// Select the jobs that have been failing for at least this long.
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_ms, requires = "subscription")]
    failing_for: Option<u64>,
    #[command(flatten)]
    conditions: ConditionArgs,
}

#[derive(Copy, Clone, Debug, ValueEnum)]
enum State {
    Delayed,
    Retrying,
    Ready,
    Leased,
}

impl Matching {
    fn selection(&self, format: Format) -> Result<Selection, Failure> {
        let mut selection = self.conditions.clone().selection(format)?;
        selection.state = self.state.map(|state| match state {
            State::Delayed => PendingState::Delayed,
            State::Retrying => PendingState::Retrying,
            State::Ready => PendingState::Ready,
            State::Leased => PendingState::Leased,
        });
        selection.failing_for_ms = self.failing_for;
        Ok(selection)
    }
}

/// Runs a `message` subcommand.
pub async fn run(command: MessageCommand, client: &Client, format: Format) -> Result<(), Failure> {
    let (args, edit) = match command {
        MessageCommand::List { matching, from, limit } => {
            let from = position::in_topic(client, &matching.topic, from).await?;
            return list(client, &matching, from, limit.unwrap_or(u64::MAX), format).await;
        }
        MessageCommand::Finished(args) => return finished::run(client, args, format).await,
        MessageCommand::Tasks(args) => return tasks::run(client, args, format).await,
        MessageCommand::Explain { topic, subscription, offset } => {
            return explain::run(client, &topic, &subscription, Offset(offset), format).await;
        }
        MessageCommand::Find(args) => return find::run(client, args, format).await,
        MessageCommand::RunAgain(args) => return edit::run_again(client, &args, format).await,
        MessageCommand::Cancel { edit, running } if running => (edit, Edit::cancel_running()),
        MessageCommand::Cancel { edit, .. } => (edit, EditAction::Cancel.into()),
        MessageCommand::RunNow(args) => (args, EditAction::RunNow.into()),
        MessageCommand::DeadLetter { edit, running } if running => {
            (edit, Edit::dead_letter_running())
        }
        MessageCommand::DeadLetter { edit, .. } => (edit, EditAction::DeadLetter.into()),
        MessageCommand::Reschedule { edit, at: Some(at), .. } => (edit, Edit::reschedule_at(at)),
        MessageCommand::Reschedule { edit, delay, .. } => {
            (edit, Edit::reschedule_in(delay.unwrap_or_default()))
        }
    };
    edit::run(client, args, edit, format).await
}

async fn list(
    client: &Client,
    matching: &Matching,
    from: Offset,
    mut left: u64,
    format: Format,
) -> Result<(), Failure> {
    let topic = &matching.topic;
    let subscription = matching.subscription.as_deref();
    let selection = matching.selection(format)?;
    let mut next = Some(from);
    let mut pages = Pages::new(format, &COLUMNS);
    while let Some(from) = next.filter(|_| left > 0) {
        let rows = left.min(PAGE_ROWS_MAX.into()) as u32;
        let page = client.messages(topic, subscription, &selection, from, rows).await?;
        pages.print(&page.messages, json::ListedMessage::from, row)?;
        next = page.next;
        left = left.saturating_sub(page.messages.len() as u64);
    }
    pages.finish(match subscription {
        _ if selection != Selection::all() => "no messages match",
        Some(_) => "no unfinished messages",
        None => {
            "no messages are delayed for the whole topic; name a subscription to list its messages"
        }
    })?;
    if subscription.is_none() {
        postponed::warn_of_any(client, topic, format).await;
    }
    Ok(())
}

const COLUMNS: [Column; 9] = [
    Column::Right("OFFSET"),
    Column::Left("STATE"),
    Column::Left("DUE"),
    Column::Right("FAILURES"),
    Column::Right("CODE"),
    Column::Text("ERROR"),
    Column::Id("ID"),
    Column::Left("TASK"),
    Column::Text("PAYLOAD"),
];

fn row(message: &ListedMessage) -> Vec<String> {
    vec![
        message.offset.to_string(),
        message.state.as_str().to_owned(),
        message.due.map_or_else(String::new, timestamp::short),
        failures_cell(message.failures, message.outage_failures.as_ref()),
        message.code.map_or_else(String::new, |code| code.to_string()),
        text::short(message.error.as_bytes(), TEXT_CHARS_MAX),
        message.id.clone(),
        task(&message.message),
        payload(&message.message, TEXT_CHARS_MAX),
    ]
}
