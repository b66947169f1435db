//! `millpond outbox status`: prints the backlog by topic, and the failed rows.

use clap::Args;
use millpond_api::json;
use millpond_outbox::{FailedRow, TopicBacklog};

use super::DatabaseArgs;
use crate::args::Kinds;
use crate::failure::Failure;
use crate::output::table::TEXT_CHARS_MAX;
use crate::output::{self, Column, Format};
use crate::values::{duration, text};

#[derive(Debug, Args)]
pub struct StatusArgs {
    #[command(flatten)]
    database: DatabaseArgs,
    /// List at most N topics and N failed rows.
    #[arg(long, limit(), default_value_t = 20)]
    limit: u32,
}

pub async fn run(args: &StatusArgs, format: Format) -> Result<(), Failure> {
    let admin = args.database.connect(format).await?;
    let status = admin.status(args.limit).await?;
    let blocked = match status.backlog.failed {
        0 => 0,
        _ => admin.blocked_rows().await?,
    };
    if format == Format::Json {
        let mut object = json::value(&status);
        object["blocked"] = blocked.into();
        return output::json(&object);
    }
    output::fields(&[
        ("table", status.table),
        ("pending", status.backlog.pending.to_string()),
        ("oldest pending", age(status.backlog.oldest_pending_age_ms)),
        ("failed", status.backlog.failed.to_string()),
        ("blocked by failed", blocked.to_string()),
    ])?;
    if !status.topics.is_empty() {
        output::line("")?;
        output::table(TOPIC_COLUMNS, status.topics.iter().map(topic_cells), "")?;
    }
    if !status.failed_rows.is_empty() {
        output::line("")?;
        output::table(FAILED_COLUMNS, status.failed_rows.iter().map(failed_cells), "")?;
    }
    Ok(())
}

const TOPIC_COLUMNS: &[Column] = &[
    Column::Left("TOPIC"),
    Column::Right("PENDING"),
    Column::Right("OLDEST"),
    Column::Right("FAILED"),
];

fn topic_cells(topic: &TopicBacklog) -> Vec<String> {
    vec![
        cell(&topic.topic),
        topic.backlog.pending.to_string(),
        age(topic.backlog.oldest_pending_age_ms),
        topic.backlog.failed.to_string(),
    ]
}

const FAILED_COLUMNS: &[Column] = &[
    Column::Right("ID"),
    Column::Left("TOPIC"),
    Column::Right("AGE"),
    Column::Text("KEY"),
    Column::Text("ERROR"),
];

fn failed_cells(row: &FailedRow) -> Vec<String> {
    vec![
        row.id.to_string(),
        cell(&row.topic),
        age(row.age_ms),
        cell(row.key.as_deref().unwrap_or("-")),
        cell(&row.error),
    ]
}

fn cell(value: &str) -> String {
    text::short(value.as_bytes(), TEXT_CHARS_MAX)
}

fn age(ms: Option<u64>) -> String {
    ms.map_or_else(|| "-".to_owned(), duration::format_ms)
}
