//! The states by which the jobs of a task are selected, and the listing of one state.

use bytes::Bytes;
use clap::ValueEnum;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use millpond_client::{
    Client, FinishedMessage, ListFinishedJobs, MessageOutcome, MessageView, Offset, OutageFailures,
    PendingState, Selection, TaskStatus, Timestamp,
};
use millpond_protocol::limits::PAGE_ROWS_MAX;

use crate::failure::Failure;

/// A job's state, in the words of the libraries. Commands take the states in this order, in which jobs pass through them.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum State {
    Delayed,
    Retrying,
    Ready,
    Running,
    Dead,
    Succeeded,
    Cancelled,
    Removed,
}

/// The collection of the broker that has the jobs in a state.
pub enum Source {
    Unfinished(PendingState),
    DeadLetters,
    History(&'static [MessageOutcome]),
}

impl State {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Delayed => "delayed",
            Self::Retrying => "retrying",
            Self::Ready => "ready",
            Self::Running => "running",
            Self::Dead => "dead",
            Self::Succeeded => "succeeded",
            Self::Cancelled => "cancelled",
            Self::Removed => "removed",
        }
    }

    pub const fn source(self) -> Source {
        match self {
            Self::Delayed => Source::Unfinished(PendingState::Delayed),
            Self::Retrying => Source::Unfinished(PendingState::Retrying),
            Self::Ready => Source::Unfinished(PendingState::Ready),
            Self::Running => Source::Unfinished(PendingState::Leased),
            Self::Dead => Source::DeadLetters,
            Self::Succeeded => Source::History(&[MessageOutcome::Acked]),
            Self::Cancelled => Source::History(&[MessageOutcome::Cancelled]),
            Self::Removed => Source::History(&[
                MessageOutcome::Replaced,
                MessageOutcome::Expired,
                MessageOutcome::Skipped,
                MessageOutcome::Filtered,
            ]),
        }
    }

    pub const fn is_in_history(self) -> bool {
        matches!(self.source(), Source::History(_))
    }

    /// Returns a parser that takes only these states.
    pub fn one_of(states: &'static [Self]) -> impl TypedValueParser<Value = Self> {
        PossibleValuesParser::new(states.iter().map(|state| state.name()))
            .try_map(|name| Self::from_str(&name, false))
    }

    /// Returns the given states in order and once each, or the default if none is given.
    pub fn chosen(given: &[Self], default: &[Self]) -> Vec<Self> {
        let mut states = if given.is_empty() { default } else { given }.to_vec();
        states.sort_unstable();
        states.dedup();
        states
    }
}

/// Refuses a condition that the history cannot test, if one of the states is listed from it.
pub fn check(states: &[State], selection: &Selection) -> Result<(), Failure> {
    match states.iter().find(|state| state.is_in_history()) {
        Some(state) if selection.code.is_some() => Err(Failure::Conflict(format!(
            "--code cannot select {} jobs; choose unfinished or dead ones with --state",
            state.name()
        ))),
        _ => Ok(()),
    }
}

/// A job in a listing.
pub struct ListedJob {
    pub id: String,
    pub state: State,
    /// Its offset in the queue, also if it is dead.
    pub offset: Offset,
    pub published_at: Option<Timestamp>,
    pub due: Option<Timestamp>,
    pub finished_at: Option<Timestamp>,
    pub failures: u32,
    pub outage_failures: Option<OutageFailures>,
    pub error: String,
    pub message: Bytes,
}

/// The jobs of one task in one state, a page at a time.
pub struct Listing<'a> {
    task: &'a TaskStatus,
    state: State,
    /// It has the condition on the task.
    selection: &'a Selection,
    /// The number of collections that have been read to their end. Each outcome in the history counts as one.
    ended: usize,
    next: Option<Offset>,
}

impl<'a> Listing<'a> {
    pub const fn new(task: &'a TaskStatus, state: State, selection: &'a Selection) -> Self {
        Self { task, state, selection, ended: 0, next: None }
    }

    /// Returns up to `limit` further jobs, or `None` at the end or for a limit of 0. A page may be empty.
    pub async fn next_page(
        &mut self,
        client: &Client,
        limit: u64,
    ) -> Result<Option<Vec<ListedJob>>, Failure> {
        let rows = limit.min(PAGE_ROWS_MAX.into()) as u32;
        let (jobs, next) = match self.state.source() {
            _ if rows == 0 => return Ok(None),
            Source::Unfinished(state) if self.ended == 0 => {
                self.unfinished(client, state, rows).await?
            }
            Source::DeadLetters if self.ended == 0 => self.dead(client, rows).await?,
            Source::History(outcomes) if self.ended < outcomes.len() => {
                self.finished(client, outcomes[self.ended], rows).await?
            }
            _ => return Ok(None),
        };
        self.ended += usize::from(next.is_none());
        self.next = next;
        Ok(Some(jobs))
    }

    async fn unfinished(
        &self,
        client: &Client,
        state: PendingState,
        rows: u32,
    ) -> Result<Page, Failure> {
        let topic = &self.task.topic;
        let name = Some(&*self.task.subscription);
        let selection = self.selection.clone().state(state);
        let from = self.next.unwrap_or_default();
        let page = client.messages(topic, name, &selection, from, rows).await?;
        let jobs = page.messages.into_iter().map(|one| ListedJob {
            id: one.id,
            state: self.state,
            offset: one.offset,
            published_at: one.published_at,
            due: one.due.filter(|_| matches!(self.state, State::Delayed | State::Retrying)),
            finished_at: None,
            failures: one.failures,
            outage_failures: one.outage_failures,
            error: one.error,
            message: one.message,
        });
        Ok((jobs.collect(), page.next))
    }

    async fn dead(&self, client: &Client, rows: u32) -> Result<Page, Failure> {
        let topic = &self.task.topic;
        let name = &self.task.subscription;
        let from = self.next.unwrap_or_default();
        let page = client.find_dead_letters(topic, name, self.selection, from, rows).await?;
        let mut ids = page.ids.into_iter();
        let mut outages = page.outage_failures.into_iter();
        let letters = page.letters.into_iter().map(|details| details.letter);
        let jobs = letters.map(|one| ListedJob {
            id: ids.next().unwrap_or_default(),
            state: self.state,
            offset: one.source_offset,
            published_at: Some(one.published_at),
            due: None,
            finished_at: Some(one.dead_at),
            failures: one.failures,
            outage_failures: outages.next().flatten(),
            error: one.error,
            message: one.message,
        });
        Ok((jobs.collect(), page.next))
    }

    async fn finished(
        &self,
        client: &Client,
        outcome: MessageOutcome,
        rows: u32,
    ) -> Result<Page, Failure> {
        let selection = self.selection;
        // The broker selects from the history by task, outcome and time, which leaves the other conditions.
        let is_narrowed = selection.tests_failure()
            || selection.search.is_some()
            || selection.filter.conditions().count() > 1;
        let mut list = ListFinishedJobs::default();
        list.of.topic.clone_from(&self.task.topic);
        list.of.subscription.clone_from(&self.task.subscription);
        list.task = self.task.task.clone().unwrap_or_default();
        list.of.outcome = Some(outcome);
        list.of.before = self.next;
        list.of.limit = if is_narrowed { PAGE_ROWS_MAX } else { rows };
        list.since = selection.since;
        list.until = selection.until;
        let mut page = client.list_finished_jobs(&list).await?;
        let is_match = |one: &FinishedMessage| {
            let has_failed = one.failures > 0 || one.outage_failures.is_some();
            (!selection.tests_failure() || (has_failed && selection.matches_failure(0, &one.error)))
                && MessageView::split(&one.message)
                    .is_ok_and(|(view, _)| selection.matches_content(&view))
        };
        page.messages.retain(|one| !is_narrowed || is_match(one));
        let left_out = page.messages.get(rows as usize).map(|one| one.offset.next());
        let jobs = page.messages.into_iter().take(rows as usize).map(|one| ListedJob {
            id: one.id,
            state: self.state,
            offset: one.offset,
            published_at: one.published_at,
            due: None,
            finished_at: Some(one.finished_at),
            failures: one.failures,
            outage_failures: one.outage_failures,
            error: one.error,
            message: one.message,
        });
        Ok((jobs.collect(), left_out.or(page.next)))
    }
}

/// Some jobs, and the offset at which their collection continues.
type Page = (Vec<ListedJob>, Option<Offset>);
