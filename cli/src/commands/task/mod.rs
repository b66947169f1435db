//! `millpond task`: shows, pauses and limits tasks, lists their workers, and lists, sends and changes their jobs.

mod change;
mod control;
mod find;
mod give_up;
mod jobs;
mod list;
mod overrides;
mod retry;
mod running;
mod schedules;
mod send;
mod show;
mod states;
mod words;

use clap::Subcommand;
use millpond_client::Client;

pub use self::control::{Switch, switch};
use self::find::QueueArgs;
pub use self::find::{RUN, TaskArgs, parse_task};
pub use self::words::{TASK_HEADER, shell_word};
use crate::failure::Failure;
use crate::global::GlobalArgs;
use crate::output::Format;

#[derive(Debug, Subcommand)]
pub enum TaskCommand {
    /// List tasks with their jobs, their run times and their problems.
    List(list::ListArgs),
    /// Show one task: its jobs, limits, failures and schedules, and what to do about its problems.
    Show(show::ShowArgs),
    /// List the jobs of a task with their IDs, by state and time.
    ///
    /// Each state is listed in turn: unfinished and dead jobs oldest first, and the others newest first.
    Jobs(jobs::JobsArgs),
    /// Send a job, which the task's workers run in any language.
    Send(send::SendArgs),
    /// Start no more jobs of a task until it is resumed. Its jobs are kept, and other tasks go on.
    Pause(control::SwitchArgs),
    /// Start the jobs of a paused task again, and close its circuit breaker.
    Resume(control::SwitchArgs),
    /// Set the rate, the concurrency or the longest outage of a task, in place of the limits in its code.
    Limit(control::LimitTaskArgs),
    /// Run the dead jobs of a task again, or those in other states.
    Retry(retry::RetryArgs),
    /// Cancel the unfinished jobs of a task, by state and time.
    Cancel(change::CancelArgs),
    /// Remove the dead or otherwise finished jobs of a task, with their results.
    RemoveJobs(change::RemoveArgs),
    /// Make dead letters of the jobs that keep failing with outage errors, even if they are running.
    ///
    /// They keep their errors, and `millpond task retry` runs them again.
    GiveUp(give_up::GiveUpArgs),
    /// List the running jobs and their workers, starting with the one that has run longest.
    Running(running::RunningArgs),
    /// List the live workers with their versions and tasks, and then those that were lost within the last hour.
    Workers(running::WorkersArgs),
}

impl TaskCommand {
    const fn queues_mut(&mut self) -> &mut QueueArgs {
        match self {
            Self::List(args) => &mut args.queues,
            Self::Show(args) => &mut args.task.queues,
            Self::Pause(args) | Self::Resume(args) => &mut args.task.queues,
            Self::Limit(args) => &mut args.target.task.queues,
            Self::Retry(args) => &mut args.task.queues,
            Self::Jobs(args) => &mut args.task.queues,
            Self::Send(args) => &mut args.task.queues,
            Self::Cancel(args) => &mut args.task.queues,
            Self::RemoveJobs(args) => &mut args.task.queues,
            Self::GiveUp(args) => &mut args.task.queues,
            Self::Running(args) => &mut args.queues,
            Self::Workers(args) => &mut args.queues,
        }
    }
}

/// Runs a `task` subcommand.
pub async fn run(
    mut command: TaskCommand,
    client: &Client,
    global: &GlobalArgs,
) -> Result<(), Failure> {
    let queues = command.queues_mut();
    queues.has_token = global.has_token();
    let queues = queues.clone();
    match dispatch(command, client, global.output).await {
        Ok(()) => Ok(()),
        Err(failure) => Err(queues.explain(client, failure).await),
    }
}

async fn dispatch(command: TaskCommand, client: &Client, format: Format) -> Result<(), Failure> {
    match command {
        TaskCommand::List(args) => list::run(client, &args, format).await,
        TaskCommand::Show(args) => show::run(client, &args, format).await,
        TaskCommand::Pause(args) => args.run(client, Switch::Pause, format).await,
        TaskCommand::Resume(args) => args.run(client, Switch::Resume, format).await,
        TaskCommand::Limit(args) => control::limit(client, &args, format).await,
        TaskCommand::Retry(args) => retry::run(client, &args, format).await,
        TaskCommand::Jobs(args) => jobs::run(client, &args, format).await,
        TaskCommand::Send(args) => send::run(client, &args, format).await,
        TaskCommand::Cancel(args) => change::cancel(client, &args, format).await,
        TaskCommand::RemoveJobs(args) => change::remove(client, &args, format).await,
        TaskCommand::GiveUp(args) => give_up::run(client, &args, format).await,
        TaskCommand::Running(args) => running::jobs(client, &args, format).await,
        TaskCommand::Workers(args) => running::workers(client, &args, format).await,
    }
}
