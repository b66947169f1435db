//! `millpond subscription keys`: lists the keys of a subscription, with what each one waits for.

use millpond_api::json::Key;
use millpond_client::{Client, KeyStatus};
use millpond_protocol::limits::PAGE_ROWS_MAX;
use millpond_queue::counted;

use crate::args::Kinds;
use crate::failure::Failure;
use crate::output::pages::Pages;
use crate::output::table::TEXT_CHARS_MAX;
use crate::output::{self, Column, Format, progress};
use crate::values::{text, timestamp};

#[derive(Debug, clap::Args)]
pub struct KeysArgs {
    topic: String,
    name: String,
    /// List only the keys that wait for a retry, a delay, a dead letter, --max-in-flight-per-key or
    /// --rate-per-key.
    #[arg(long)]
    blocked: bool,
    /// List at most N keys [default: all].
    #[arg(long, limit())]
    limit: Option<u64>,
}

pub async fn run(args: &KeysArgs, client: &Client, format: Format) -> Result<(), Failure> {
    let KeysArgs { topic, name, .. } = args;
    let lanes = client.subscription_details(topic, name).await?.lanes;
    if let Some(lanes) = lanes.filter(|lanes| lanes.keys.is_some() && lanes.unsorted > 0) {
        let unsorted = counted(lanes.unsorted, "message");
        output::warn(
            format,
            format!("the list leaves out {unsorted} that the broker has yet to sort"),
        );
    }
    let mut next = Some(0);
    let mut left = args.limit.unwrap_or(u64::MAX);
    let mut pages = Pages::new(format, &COLUMNS);
    let spinner = progress::spinner(format, "reading keys");
    while let Some(from) = next.filter(|_| left > 0) {
        let rows = left.min(PAGE_ROWS_MAX.into()) as u32;
        let page = if args.blocked {
            client.blocked_keys(topic, name, from, rows).await?
        } else {
            client.keys(topic, name, from, rows).await?
        };
        spinner.suspend(|| pages.print(&page.keys, Key::from, row))?;
        next = page.next;
        left = left.saturating_sub(page.keys.len() as u64);
    }
    drop(spinner);
    pages.finish(if args.blocked { "no blocked keys" } else { "no keys with unfinished messages" })
}

const COLUMNS: [Column; 7] = [
    Column::Text("KEY"),
    Column::Right("BACKLOG"),
    Column::Right("IN FLIGHT"),
    Column::Right("HOLDER"),
    Column::Right("FAILURES"),
    Column::Left("DUE"),
    Column::Left("BLOCKED BY"),
];

fn row(status: &KeyStatus) -> Vec<String> {
    let key = match status.key.as_deref() {
        None => "(unknown)".to_owned(),
        Some([]) => "(no key)".to_owned(),
        Some(key) => text::short(key, TEXT_CHARS_MAX),
    };
    let of_holder = |value: String| status.holder.map_or_else(String::new, |_| value);
    let due = status.holder_due.max(status.rate_limited_until);
    vec![
        key,
        status.backlog.to_string(),
        status.in_flight.to_string(),
        of_holder(status.holder.unwrap_or_default().to_string()),
        of_holder(status.holder_failures.to_string()),
        due.map_or_else(String::new, timestamp::short),
        blocked_by(status),
    ]
}

fn blocked_by(status: &KeyStatus) -> String {
    match status {
        KeyStatus { is_blocked: false, .. } => String::new(),
        KeyStatus { dead_letters: 1.., .. } => counted(status.dead_letters, "dead letter"),
        _ if status.rate_limited_until > status.holder_due => "rate per key".to_owned(),
        KeyStatus { holder_failures: 1.., .. } => "retry".to_owned(),
        KeyStatus { holder_due: Some(_), .. } => "delay".to_owned(),
        _ => "limit per key".to_owned(),
    }
}
