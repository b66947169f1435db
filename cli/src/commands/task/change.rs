//! Changes the jobs of one task state by state, for `millpond task cancel`, `remove-jobs` and `retry`.

use std::collections::BTreeMap;

use clap::Args;
use millpond_client::{
    BulkActionState, BulkEdit, Client, Edit, EditAction, EditResult, ListTasks, MatchCount,
    MessageOutcome, PendingState, PurgeFinished, Selection, TaskStatus, Timestamp,
};
use millpond_queue::counted;
use serde_json::{Value, json};

use super::find::TaskArgs;
use super::states::{Listing, Source, State};
use super::words;
use crate::admin::bulk;
use crate::admin::conditions::ConditionArgs;
use crate::admin::confirm::{self, ConfirmArgs};
use crate::admin::losses;
use crate::admin::period::PeriodArgs;
use crate::args::Kinds;
use crate::failure::Failure;
use crate::output::{self, Format};
use crate::values::timestamp;

const WAITING: &[State] = &[State::Delayed, State::Retrying, State::Ready];
const UNFINISHED: &[State] = &[State::Delayed, State::Retrying, State::Ready, State::Running];
const FINISHED: &[State] = &[State::Dead, State::Succeeded, State::Cancelled, State::Removed];

#[derive(Debug, Args)]
pub struct CancelArgs {
    #[command(flatten)]
    pub(super) task: TaskArgs,
    /// Select the jobs in these states. A running one is stopped at its next renewal [default: all but running].
    #[arg(long, value_name = "STATE,..", value_delimiter = ',', value_parser = State::one_of(UNFINISHED))]
    state: Vec<State>,
    #[command(flatten)]
    conditions: ConditionArgs,
    /// Cancel at most N jobs.
    #[arg(long, limit(), value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

#[derive(Debug, Args)]
pub struct RemoveArgs {
    #[command(flatten)]
    pub(super) task: TaskArgs,
    /// Select the jobs in these states.
    #[arg(long, value_name = "STATE,..", value_delimiter = ',', value_parser = State::one_of(FINISHED), required = true)]
    state: Vec<State>,
    #[command(flatten)]
    period: PeriodArgs,
    /// Remove at most N jobs.
    #[arg(long, limit(), value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

pub async fn cancel(client: &Client, args: &CancelArgs, format: Format) -> Result<(), Failure> {
    let change = Change {
        verb: Verb::Cancel,
        selection: args.task.narrow(args.conditions.clone().selection(format)?)?,
        task: &args.task.find(client, ListTasks::default()).await?.rows,
        states: State::chosen(&args.state, WAITING),
        limit: args.limit,
    };
    change.run(client, args.confirm, format).await
}

pub async fn remove(client: &Client, args: &RemoveArgs, format: Format) -> Result<(), Failure> {
    let change = Change {
        verb: Verb::Remove,
        selection: args.task.narrow(args.period.add_to(Selection::all(), format)?)?,
        task: &args.task.find(client, ListTasks::default()).await?.rows,
        states: State::chosen(&args.state, &[]),
        limit: args.limit,
    };
    change.run(client, args.confirm, format).await
}

#[derive(Copy, Clone, PartialEq, Eq)]
pub enum Verb {
    /// For unfinished jobs.
    Cancel,
    /// For dead jobs, and those in the history.
    Remove,
    /// For the jobs in the history.
    RunAgain,
}

/// A change to the jobs of a task that are in some states.
pub struct Change<'a> {
    pub verb: Verb,
    pub task: &'a TaskStatus,
    pub states: Vec<State>,
    /// It has the condition on the task.
    pub selection: Selection,
    /// For all states together.
    pub limit: Option<u64>,
}

/// The numbers of jobs that a change has covered so far.
#[derive(Default)]
pub struct Tally {
    changed: BTreeMap<State, u64>,
    skipped: u64,
    /// For a count, what the broker has found in each state that a bulk action changes.
    matches: BTreeMap<State, MatchCount>,
    /// For a count, the time before which its finished jobs have ended.
    finished_before: Option<Timestamp>,
}

/// One pass over the selected jobs.
#[derive(Copy, Clone)]
enum Pass<'a> {
    Count,
    /// Changes them. With a count, it changes no others.
    Change(Option<&'a Tally>),
}

impl<'a> Pass<'a> {
    const fn is_count(self) -> bool {
        matches!(self, Self::Count)
    }

    const fn agreed(self) -> Option<&'a Tally> {
        match self {
            Self::Count => None,
            Self::Change(agreed) => agreed,
        }
    }
}

impl Tally {
    pub fn total(&self) -> u64 {
        self.changed.values().sum()
    }

    fn add(&mut self, state: State, changed: u64, skipped: u64) {
        *self.changed.entry(state).or_default() += changed;
        self.skipped += skipped;
    }

    /// Returns the fields for scripts.
    pub fn json(&self) -> Value {
        let by_state = self.changed.iter().map(|(state, count)| (state.name(), count));
        json!({"changed": self.total(), "skipped": self.skipped, "by_state": BTreeMap::from_iter(by_state)})
    }

    /// Fails if a selected job was left as it was.
    pub fn check_complete(&self) -> Result<(), Failure> {
        match self.skipped {
            0 => Ok(()),
            count => Err(Failure::PartlyChanged(format!("{} skipped", counted(count, "job")))),
        }
    }
}

impl Change<'_> {
    async fn run(
        &self,
        client: &Client,
        confirm: ConfirmArgs,
        format: Format,
    ) -> Result<(), Failure> {
        let object = |tally: &Tally| {
            let task = self.task;
            let mut object = tally.json();
            (object["topic"], object["subscription"]) =
                (json!(task.topic), json!(task.subscription));
            (object["task"], object["done"]) = (json!(task.task), json!(true));
            object["since"] = json!(self.selection.since.map(timestamp::rfc3339));
            object["until"] = json!(self.selection.until.map(timestamp::rfc3339));
            object
        };
        if self.states.contains(&State::Dead) && self.task.dead > 0 {
            losses::warn_of_unread_dead_letters(
                client,
                &self.task.topic,
                &self.task.subscription,
                &[],
                format,
            )
            .await;
        }
        if confirm.is_dry_run() {
            let count = self.count(client, format).await?;
            return output::dry_run(format, &self.describe(&count).0, object(&count));
        }
        let agreed = self.confirm(client, confirm, &mut [], format).await?;
        let tally = self.apply(client, agreed.as_ref(), format).await?;
        match format {
            Format::Json => output::json(&object(&tally))?,
            Format::Human => output::line(self.describe(&tally).1)?,
        }
        tally.check_complete()
    }

    /// On a terminal, asks whether to go on, and returns the count to which the user has agreed. The question also
    /// counts the `others`, which are the bulk actions that the same command starts, and limits them to their counts.
    pub async fn confirm(
        &self,
        client: &Client,
        confirm: ConfirmArgs,
        others: &mut [BulkEdit],
        format: Format,
    ) -> Result<Option<Tally>, Failure> {
        if !confirm.asks(format) {
            return Ok(None);
        }
        let count = self.count(client, format).await?;
        if count.total() > 0 {
            let mut phrases = Vec::new();
            for other in others {
                let matches = bulk::count(client, other, format).await?;
                phrases.push(bulk::describe_count(&matches, other.edit.action));
                *other = other.clone().only_counted(&matches);
            }
            phrases.push(self.describe(&count).0);
            let changes = phrases.join(", and ");
            confirm::ask(&format!("This will {changes}. Continue?")).await?;
        }
        Ok(Some(count))
    }

    /// Counts the jobs that would be changed.
    pub async fn count(&self, client: &Client, format: Format) -> Result<Tally, Failure> {
        let mut tally = Tally::default();
        for state in &self.states {
            let limit = self.limit.unwrap_or(u64::MAX) - tally.total();
            self.step(client, *state, limit, Pass::Count, &mut tally, format).await?;
        }
        Ok(tally)
    }

    /// Changes the jobs. It leaves out those that have come to match since the count that was `agreed`.
    pub async fn apply(
        &self,
        client: &Client,
        agreed: Option<&Tally>,
        format: Format,
    ) -> Result<Tally, Failure> {
        let mut tally = Tally::default();
        for state in &self.states {
            let limit = match agreed {
                Some(agreed) => agreed.changed.get(state).copied().unwrap_or(0),
                None => self.limit.unwrap_or(u64::MAX) - tally.total(),
            };
            match self.step(client, *state, limit, Pass::Change(agreed), &mut tally, format).await {
                Err(cause) if tally.total() > 0 => {
                    let done = self.describe(&tally).1;
                    return Err(Failure::PartlyChanged(format!("{done}, and then: {cause}")));
                }
                result => result?,
            }
        }
        Ok(tally)
    }

    /// Returns the phrase for changing these jobs, in the infinitive and in the past tense.
    pub fn describe(&self, tally: &Tally) -> (String, String) {
        let (verb, past, rest, cause) = match self.verb {
            Verb::Cancel => ("cancel", "cancelled", "", "that had just changed"),
            Verb::Remove => ("remove", "removed", "", "that had just changed"),
            Verb::RunAgain => (
                "queue",
                "queued",
                " to run again",
                "that the queue no longer stores or has no room for",
            ),
        };
        let states = tally.changed.iter().filter(|(_, count)| **count > 0);
        let states =
            Vec::from_iter(states.map(|(state, count)| format!("{count} {}", state.name())));
        let name = words::task_name(self.task.task.as_deref());
        let mut parts = vec![format!("{} of {name}{rest}", counted(tally.total(), "job"))];
        parts.extend((!states.is_empty()).then(|| format!(" ({})", states.join(", "))));
        parts.extend((tally.skipped > 0).then(|| format!(", skipping {} {cause}", tally.skipped)));
        let object = parts.concat();
        (format!("{verb} {object}"), format!("{past} {object}"))
    }

    /// Counts or changes up to `limit` jobs in one state.
    async fn step(
        &self,
        client: &Client,
        state: State,
        limit: u64,
        pass: Pass<'_>,
        tally: &mut Tally,
        format: Format,
    ) -> Result<(), Failure> {
        if state != State::Dead || limit == 0 {
            return self.step_in_source(client, state, limit, pass, tally, format).await;
        }
        // The jobs that are already without a dead letter go first. The last step then finds only those that were counted.
        let dead = &[MessageOutcome::Dead];
        let before = tally.total();
        self.erase(client, state, limit, dead, pass, tally).await?;
        let left = limit - (tally.total() - before);
        let before = tally.total();
        let purge = self.step_in_source(client, state, left, pass, tally, format);
        let result = purge.await;
        let purged = tally.total() - before;
        if !pass.is_count() && purged > 0 {
            // The dead letters were counted after the history, so the time of that count does not bound them.
            self.erase(client, state, purged, dead, Pass::Change(None), &mut Tally::default())
                .await?;
        }
        result
    }

    /// Like `step`, but only in the collection that lists the state.
    async fn step_in_source(
        &self,
        client: &Client,
        state: State,
        limit: u64,
        pass: Pass<'_>,
        tally: &mut Tally,
        format: Format,
    ) -> Result<(), Failure> {
        tally.add(state, 0, 0);
        let mut selection = self.selection.clone();
        let edit: Edit = match state.source() {
            _ if limit == 0 => return Ok(()),
            Source::History(outcomes) if self.verb == Verb::Remove => {
                return self.erase(client, state, limit, outcomes, pass, tally).await;
            }
            Source::History(_) => {
                return self.run_again(client, state, limit, pass.is_count(), tally).await;
            }
            Source::DeadLetters => EditAction::Purge.into(),
            Source::Unfinished(pending) => {
                selection.state = Some(pending);
                match pending {
                    PendingState::Leased => Edit::cancel_running(),
                    _ => EditAction::Cancel.into(),
                }
            }
        };
        let mut job =
            BulkEdit::new(&self.task.topic, Some(&self.task.subscription), edit, selection);
        // Without `--limit`, the remainder of the largest number is no limit to store.
        job.limit = Some(limit).filter(|limit| *limit < u64::MAX - tally.total());
        if pass.is_count() {
            let count = bulk::count(client, &job, format).await?;
            tally.add(state, count.matched, count.skipped);
            tally.matches.insert(state, count);
            return Ok(());
        }
        if let Some(agreed) = pass.agreed() {
            let Some(count) = agreed.matches.get(&state).filter(|count| count.matched > 0) else {
                return Ok(());
            };
            job = job.only_counted(count);
        }
        let status = bulk::follow(client, client.start_job(&job).await?, format).await?;
        tally.add(state, status.changed, status.skipped);
        match status.state {
            BulkActionState::Finished => Ok(()),
            _ => bulk::check_complete(&status),
        }
    }

    async fn erase(
        &self,
        client: &Client,
        state: State,
        mut left: u64,
        outcomes: &[MessageOutcome],
        pass: Pass<'_>,
        tally: &mut Tally,
    ) -> Result<(), Failure> {
        let mut call = PurgeFinished::new(&self.task.topic, &self.task.subscription, outcomes);
        call.tasks = Some(Vec::from_iter(self.task.task.clone()));
        call.dry_run = pass.is_count();
        call.finished_since = self.selection.since;
        loop {
            let counted_at = pass.agreed().map_or(tally.finished_before, |it| it.finished_before);
            call.finished_before = counted_at.or(self.selection.until);
            call.limit = Some(left);
            let part = client.purge_finished(&call).await?;
            tally.add(state, part.count, 0);
            tally.finished_before = part.finished_before;
            left = left.saturating_sub(part.count);
            match part.next {
                Some(next) if left > 0 => call.from = next,
                _ => return Ok(()),
            }
        }
    }

    async fn run_again(
        &self,
        client: &Client,
        state: State,
        mut left: u64,
        is_dry_run: bool,
        tally: &mut Tally,
    ) -> Result<(), Failure> {
        let topic = &self.task.topic;
        let name = Some(&*self.task.subscription);
        let mut listing = Listing::new(self.task, state, &self.selection);
        while let Some(jobs) = listing.next_page(client, left).await? {
            let offsets = Vec::from_iter(jobs.iter().map(|job| job.offset));
            let results = match is_dry_run {
                _ if offsets.is_empty() => continue,
                true => client.preview_edit(topic, name, EditAction::RunAgain, &offsets).await?,
                false => client.edit_messages(topic, name, EditAction::RunAgain, &offsets).await?,
            };
            let changed =
                results.iter().filter(|one| one.result == EditResult::Changed).count() as u64;
            tally.add(state, changed, results.len() as u64 - changed);
            left = left.saturating_sub(changed);
        }
        Ok(())
    }
}
