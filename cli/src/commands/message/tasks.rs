//! `millpond message tasks`: counts a subscription's messages by task and state.

use clap::Args;
use millpond_api::json;
use millpond_client::{Client, TaskCount};

use crate::failure::Failure;
use crate::output::pages::Pages;
use crate::output::{Column, Format};
use crate::values::text;

#[derive(Debug, Args)]
pub struct TasksArgs {
    topic: String,
    /// The libraries give every queue the subscription `run`.
    #[arg(default_value = "run")]
    subscription: String,
}

pub async fn run(client: &Client, args: TasksArgs, format: Format) -> Result<(), Failure> {
    let counts = client.count_tasks(&args.topic, &args.subscription).await?;
    let mut pages = Pages::new(format, &COLUMNS);
    pages.print(&counts, json::TaskCount::from, row)?;
    pages.finish("no unfinished messages and no dead letters")
}

const COLUMNS: [Column; 7] = [
    Column::Left("TASK"),
    Column::Right("READY"),
    Column::Right("LEASED"),
    Column::Right("DELAYED"),
    Column::Right("RETRYING"),
    Column::Right("DEAD"),
    Column::Right("NO HANDLER"),
];

fn row(count: &TaskCount) -> Vec<String> {
    let name = count.task.as_deref().unwrap_or("(others)");
    vec![
        text::short(name.as_bytes(), name.len()),
        count.ready.to_string(),
        count.leased.to_string(),
        count.delayed.to_string(),
        count.retrying.to_string(),
        count.dead.to_string(),
        count.no_handler.to_string(),
    ]
}
