//! `millpond task retry`: redrives the dead letters of one task, ends the backoff of its waiting retries, or runs its
//! finished jobs again.

use clap::Args;
use millpond_api::json::{Job, JobPreview};
use millpond_client::{
    BulkActionState, BulkActionStatus, BulkEdit, Client, EditAction, ListTasks, PendingState,
    Selection, TaskStatus, Timestamp,
};
use serde_json::{Value, json};

use super::change::{Change, Verb};
use super::control::warn_if_queue_is_paused;
use super::find::TaskArgs;
use super::states::{self, State};
use super::words;
use crate::admin::bulk;
use crate::admin::conditions::ConditionArgs;
use crate::admin::confirm::ConfirmArgs;
use crate::args::{Kinds, WaitArgs};
use crate::failure::Failure;
use crate::output::{self, Format};

const STATES: &[State] =
    &[State::Retrying, State::Dead, State::Succeeded, State::Cancelled, State::Removed];

#[derive(Debug, Args)]
#[command(mut_arg("wait", |arg| arg.help("Wait until all are queued again. This is the default")))]
pub struct RetryArgs {
    #[command(flatten)]
    pub(super) task: TaskArgs,
    /// Select the jobs in these states [default: dead].
    #[arg(long, value_name = "STATE,..", value_delimiter = ',', value_parser = State::one_of(STATES))]
    state: Vec<State>,
    /// Also run the jobs that wait for a retry now.
    #[arg(long)]
    waiting: bool,
    #[command(flatten)]
    conditions: ConditionArgs,
    /// Select at most N dead jobs and as many waiting ones, oldest first, and as many others, newest first.
    #[arg(long, limit(), value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Limit the changes of each kind, as in `100/s` or `10/min`.
    #[arg(short, long, per_day())]
    rate: Option<u64>,
    #[command(flatten)]
    wait: WaitArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

pub async fn run(client: &Client, args: &RetryArgs, format: Format) -> Result<(), Failure> {
    let found = args.task.find(client, ListTasks::default()).await?;
    let task = found.rows;
    let selection = args.selection(&task, format)?;
    let mut edits = args.edits(&task, &selection);
    let now = (!found.is_counted).then_some(found.now);
    let finished = args.finished(&task, selection, now)?;
    let mut object = json!({
        "topic": task.topic, "subscription": task.subscription, "task": task.task,
        "waiting": null, "dead_letters": null, "finished": null,
    });
    if args.confirm.is_dry_run() {
        return preview(client, &edits, finished.as_ref(), object, format).await;
    }
    let agreed = match &finished {
        Some(change) => change.confirm(client, args.confirm, &mut edits, format).await?,
        None => None,
    };
    let waits = args.wait.choice().unwrap_or(true);
    if !waits {
        for edit in &edits {
            bulk::warn_of_skipping(client, edit, format).await;
        }
    }
    let jobs = start(client, &edits).await?;
    let mut complete = Ok(());
    for mut job in jobs {
        if waits {
            job = bulk::follow(client, job, format).await?;
        }
        object[field(job.edit.action)] = json!(Job::from(&job));
        if format == Format::Human {
            bulk::print(&job, format)?;
        }
        if job.state != BulkActionState::Running {
            complete = complete.and(bulk::check_complete(&job));
        }
    }
    if let Some(change) = &finished {
        let tally = match change.apply(client, agreed.as_ref(), format).await {
            Err(cause) if !edits.is_empty() && !matches!(cause, Failure::PartlyChanged(_)) => {
                return Err(Failure::PartlyChanged(format!(
                    "the retry of the dead or waiting jobs was started, and then: {cause}"
                )));
            }
            result => result?,
        };
        object["finished"] = tally.json();
        if format == Format::Human {
            output::line(change.describe(&tally).1)?;
        }
        complete = complete.and(tally.check_complete());
    }
    if format == Format::Json {
        output::json(&object)?;
    } else if task.retrying > 0 && !args.waiting && args.state.is_empty() {
        output::line(format!(
            "--waiting also runs the jobs that wait for a retry, of which it has {}",
            task.retrying
        ))?;
    }
    if task.paused || task.outage.is_some() {
        let cause = if task.paused { "is paused" } else { "has an outage" };
        let resume = words::command("resume", &task);
        output::warn(
            format,
            format!("the task {cause}, so its jobs wait; `{resume}` starts them now"),
        );
    }
    warn_if_queue_is_paused(client, &task, format).await;
    complete
}

impl RetryArgs {
    fn selection(&self, task: &TaskStatus, format: Format) -> Result<Selection, Failure> {
        let selection = self.conditions.clone().selection(format)?;
        if let Some(failure) = &task.last_failure
            && let Some((shown, _)) = failure.error.split_once('\n')
            && selection.matches_failure(failure.code, shown)
            && !selection.matches_failure(failure.code, &failure.error)
        {
            output::warn(
                format,
                "the task's last error goes on after the line that you gave, so it does not match; select by a part of it with --error-contains",
            );
        }
        self.task.narrow(selection)
    }

    /// Returns the bulk actions. The redrive comes last, or its jobs might fail again in time for the other.
    fn edits(&self, task: &TaskStatus, selection: &Selection) -> Vec<BulkEdit> {
        let states = State::chosen(&self.state, &[State::Dead]);
        let retrying = selection.clone().state(PendingState::Retrying);
        let run_now = self.waiting || states.contains(&State::Retrying);
        let run_now = run_now.then_some((EditAction::RunNow, retrying));
        let redrive =
            states.contains(&State::Dead).then(|| (EditAction::Redrive, selection.clone()));
        let edit = |(action, selection)| {
            let mut edit = BulkEdit::new(&task.topic, Some(&task.subscription), action, selection);
            edit.limit = self.limit;
            match self.rate {
                Some(rate) => edit.rate_per_day(rate),
                None => edit,
            }
        };
        run_now.into_iter().chain(redrive).map(edit).collect()
    }

    /// Returns the change to the jobs in the history, if one of their states is selected. `now` is the broker's time.
    fn finished<'a>(
        &self,
        task: &'a TaskStatus,
        mut selection: Selection,
        now: Option<Timestamp>,
    ) -> Result<Option<Change<'a>>, Failure> {
        let mut states = State::chosen(&self.state, &[]);
        states.retain(|state| state.is_in_history());
        let Some(first) = states.first() else {
            return Ok(None);
        };
        states::check(&states, &selection)?;
        if self.rate.is_some() {
            return Err(Failure::Conflict(format!(
                "--rate does not apply to {} jobs; slow the task down with `millpond task limit` instead",
                first.name()
            )));
        }
        // A job that this command retries may finish while it runs, and must not be selected again.
        let now = now
            .unwrap_or_else(|| Timestamp(jiff::Timestamp::now().as_microsecond().unsigned_abs()));
        selection.until = Some(selection.until.unwrap_or(now.next()).min(now.next()));
        Ok(Some(Change { verb: Verb::RunAgain, task, states, selection, limit: self.limit }))
    }
}

async fn preview(
    client: &Client,
    edits: &[BulkEdit],
    finished: Option<&Change<'_>>,
    mut object: Value,
    format: Format,
) -> Result<(), Failure> {
    let mut phrases = Vec::new();
    for edit in edits {
        let count = bulk::count(client, edit, format).await?;
        let action = edit.edit.action;
        object[field(action)] = json!(JobPreview::from(&count));
        phrases.push(bulk::describe_count(&count, action));
    }
    if let Some(change) = finished {
        let count = change.count(client, format).await?;
        object["finished"] = count.json();
        phrases.push(change.describe(&count).0);
    }
    output::dry_run(format, &phrases.join(", and "), object)
}

/// Starts the actions, and reports a failure as partial if one has started before it.
async fn start(client: &Client, edits: &[BulkEdit]) -> Result<Vec<BulkActionStatus>, Failure> {
    let mut jobs = Vec::<BulkActionStatus>::new();
    for edit in edits {
        match (client.start_job(edit).await, jobs.first()) {
            (Ok(job), _) => jobs.push(job),
            (Err(error), None) => return Err(error.into()),
            (Err(error), Some(first)) => {
                return Err(Failure::PartlyChanged(format!(
                    "bulk action {} runs the waiting retries, but the redrive has failed: {error}",
                    first.job
                )));
            }
        }
    }
    Ok(jobs)
}

/// Returns the field of the JSON output that reports an action.
fn field(action: EditAction) -> &'static str {
    match action {
        EditAction::RunNow => "waiting",
        _ => "dead_letters",
    }
}
