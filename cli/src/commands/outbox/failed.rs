//! `millpond outbox retry` and `discard`, which change only rows that have an error.

use clap::{ArgGroup, Args};
use millpond_outbox::{Remedy, Selection};
use millpond_queue::counted;
use serde_json::json;

use super::DatabaseArgs;
use crate::admin::confirm::{self, ConfirmArgs};
use crate::args::Kinds;
use crate::failure::Failure;
use crate::output::{self, Format};

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("rows").required(true).args(["id", "all"])))]
pub struct FailedArgs {
    #[command(flatten)]
    database: DatabaseArgs,
    /// The IDs of the rows.
    #[arg(long, value_name = "N,..", value_delimiter = ',')]
    id: Vec<i64>,
    /// All failed rows.
    #[arg(short, long)]
    all: bool,
    /// Change at most N rows, starting with the lowest ID.
    #[arg(long, limit())]
    limit: Option<u32>,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

pub async fn run(remedy: Remedy, args: &FailedArgs, format: Format) -> Result<(), Failure> {
    let admin = args.database.connect(format).await?;
    let table = args.database.table().to_string();
    let selection = Selection { ids: (!args.all).then_some(&args.id[..]), limit: args.limit };
    let is_dry_run = args.confirm.is_dry_run();
    let selected = if is_dry_run {
        admin.preview(selection).await?
    } else {
        let counted;
        let mut confirmed = selection;
        if remedy == Remedy::Discard && args.confirm.asks(format) {
            counted = admin.ids(selection).await?;
            let count = counted.len() as i64;
            if count > 0 {
                confirm::ask(&format!("Delete {} from {table} for good?", rows(count))).await?;
            }
            // More rows may fail while the user reads the question.
            confirmed.limit = u32::try_from(count).ok();
            confirmed.ids = selection.ids.or(Some(&counted[..]));
        }
        admin.apply(remedy, confirmed).await?
    };
    if selected.count == 0 && !selected.skipped.is_empty() {
        return Err(Failure::NoFailedRow);
    }
    let (verb, past) = match remedy {
        Remedy::Retry => ("retry", "retried"),
        Remedy::Discard => ("discard", "discarded"),
    };
    let object = json!({"table": table, past: selected.count, "skipped": selected.skipped, "dry_run": is_dry_run});
    match format {
        _ if is_dry_run => {
            output::dry_run(format, &format!("{verb} {}", rows(selected.count)), object)?
        }
        Format::Json => output::json(&object)?,
        Format::Human => output::line(format!("{past} {}", rows(selected.count)))?,
    }
    if selected.skipped.is_empty() {
        return Ok(());
    }
    let ids: Vec<String> = selected.skipped.iter().map(i64::to_string).collect();
    Err(Failure::PartlyChanged(format!(
        "these IDs are not failed rows, or are past --limit: {}",
        ids.join(", ")
    )))
}

fn rows(count: i64) -> String {
    counted(count.unsigned_abs(), "failed row")
}
