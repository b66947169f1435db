//! `millpond task pause`, `resume` and `limit`.
//!
//! The broker takes a control for any name. So these commands first find the task, unless `--new` says that it is yet to
//! be deployed.

use clap::{ArgGroup, Args};
use millpond_api::json;
use millpond_api::settings::TaskSetting;
use millpond_client::{Client, ControlTask, ListTasks, TaskStatus};
use millpond_queue::counted;

use super::find::TaskArgs;
use super::overrides::OverrideArgs;
use super::schedules;
use super::words::{self, full_name};
use crate::failure::Failure;
use crate::output::{self, Format};

#[derive(Debug, Args)]
pub struct SwitchArgs {
    #[command(flatten)]
    pub(super) task: TaskArgs,
    /// Accept a name that the broker does not know yet, such as that of a task that is about to be deployed.
    #[arg(long, requires = "queue")]
    new: bool,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("limits").required(true).multiple(true).args(TaskSetting::overridable().map(|it| it.name)).arg("reset")))]
pub struct LimitTaskArgs {
    #[command(flatten)]
    pub(super) target: SwitchArgs,
    #[command(flatten)]
    overrides: OverrideArgs,
    /// Return to the limits in the code.
    #[arg(long)]
    reset: bool,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Switch {
    Pause,
    Resume,
}

impl SwitchArgs {
    pub(super) async fn run(
        &self,
        client: &Client,
        to: Switch,
        format: Format,
    ) -> Result<(), Failure> {
        let mut control = ControlTask::default();
        control.paused = Some(to == Switch::Pause);
        let task = self.apply(client, control, format).await?;
        let sentence = match to {
            Switch::Resume => format!("resumed {}", full_name(&task)),
            Switch::Pause if task.running == 0 => format!("paused {}", full_name(&task)),
            Switch::Pause => format!(
                "paused {}; its {} will finish",
                full_name(&task),
                counted(task.running, "running job")
            ),
        };
        report(&task, &sentence, format)?;
        match to {
            Switch::Pause => schedules::warn_of_piling_up(client, &task, format).await,
            Switch::Resume => warn_if_queue_is_paused(client, &task, format).await,
        }
        Ok(())
    }

    /// Finds the task, and returns it as `control` has changed it.
    async fn apply(
        &self,
        client: &Client,
        mut control: ControlTask,
        format: Format,
    ) -> Result<TaskStatus, Failure> {
        self.task.name().clone_into(&mut control.task);
        let mut was_counted = false;
        (control.topic, control.subscription) = match self.task.queue().filter(|_| self.new) {
            Some((topic, subscription)) => (topic.to_owned(), subscription.to_owned()),
            None => {
                let found = self.task.find(client, ListTasks::default()).await?;
                was_counted = found.is_counted;
                (found.rows.topic, found.rows.subscription)
            }
        };
        let task = client.control_task(&control).await?;
        if was_counted {
            let queue = words::queue_name(&task.topic, &task.subscription);
            let text = format!(
                "this has made {queue} a queue of tasks, for good; the broker now keeps the figures of each task"
            );
            output::warn(format, text);
        }
        Ok(task)
    }
}

/// Pauses or resumes a task that the broker knows.
pub async fn switch(
    client: &Client,
    task: TaskArgs,
    to: Switch,
    format: Format,
) -> Result<(), Failure> {
    SwitchArgs { task, new: false }.run(client, to, format).await
}

pub async fn limit(client: &Client, args: &LimitTaskArgs, format: Format) -> Result<(), Failure> {
    let mut control = ControlTask::default();
    control.set_rules(args.overrides.0.clone());
    control.reset = args.reset;
    let task = args.target.apply(client, control, format).await?;
    let limits =
        words::limits(&task).filter(|(it, _)| it.is_limit() || words::is_overridden(&task, it));
    let limits =
        Vec::from_iter(limits.map(|(it, value)| format!("{} {value}", it.name.replace('_', " "))));
    let sentence = format!("set the limits of {}: {}", full_name(&task), limits.join("; "));
    report(&task, &sentence, format)
}

/// Warns if the task's jobs cannot start because its whole queue is paused. A look-up that fails is left out.
pub(super) async fn warn_if_queue_is_paused(client: &Client, task: &TaskStatus, format: Format) {
    let view = client.subscription(&task.topic, &task.subscription).await;
    if view.is_ok_and(|view| view.paused) {
        let queue = words::queue_name(&task.topic, &task.subscription);
        let text =
            format!("the whole queue is paused; `millpond subscription resume {queue}` resumes it");
        output::warn(format, text);
    }
}

fn report(task: &TaskStatus, sentence: &str, format: Format) -> Result<(), Failure> {
    match format {
        Format::Json => output::json(&json::TaskStatus::from(task)),
        Format::Human => output::line(sentence),
    }
}
