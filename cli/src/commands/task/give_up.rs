//! `millpond task give-up`: makes dead letters of the jobs of one task that keep failing with outage errors.
//!
//! It includes the running ones, because a job that hangs may be running whenever the command is given.

use std::time::Duration;

use clap::Args;
use millpond_client::{BulkEdit, Client, Edit, ListTasks};

use super::find::TaskArgs;
use crate::admin::bulk::{self, Extent};
use crate::admin::conditions::ConditionArgs;
use crate::admin::confirm::ConfirmArgs;
use crate::args::WaitArgs;
use crate::failure::Failure;
use crate::output::Format;
use crate::values::duration;

#[derive(Debug, Args)]
pub struct GiveUpArgs {
    #[command(flatten)]
    pub(super) task: TaskArgs,
    /// Select the jobs that have been failing for at least this long.
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, default_value = "10m")]
    failing_for: Duration,
    #[command(flatten)]
    conditions: ConditionArgs,
    #[command(flatten)]
    wait: WaitArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

pub async fn run(client: &Client, args: &GiveUpArgs, format: Format) -> Result<(), Failure> {
    let selection = args.conditions.clone().selection(format)?;
    let selection = args.task.narrow(selection.failing_for(args.failing_for))?;
    let task = args.task.find(client, ListTasks::default()).await?.rows;
    let job = BulkEdit::new(
        &task.topic,
        Some(&task.subscription),
        Edit::dead_letter_running(),
        selection,
    );
    let extent = Extent::of(args.confirm.is_dry_run(), args.wait.choice().unwrap_or(true));
    bulk::run(client, &job, extent, args.confirm, format).await
}
