//! Finds the messages and dead letters that a selection matches, as far as the state can tell, in bounded slices.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};

use millpond_protocol::call::{
    EditResult, ListedMessage, PendingState, Selection, tasks_of_filter,
};
use millpond_protocol::{ErrorCode, Offset, Timestamp, TopicId, WireError};

use crate::limits::DEAD_SCAN_MAX;
use crate::queue::Queue;
use crate::record::{Change, Collection};
use crate::rules::admin::selection::listed;
use crate::state::dead_letter::DeadLetter;
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;
use crate::state::topic::task_index::TaskCursor;

/// Maximum number of messages that one slice examines, which bounds the time that it takes from the shard.
const SLICE_ROWS_MAX: usize = 2_048;

/// The number of offsets in one slice of a search that begins with the newest dead letters.
const NEWEST_SLICE_OFFSETS: u64 = 256;

/// A search through a range of a collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Search {
    pub collection: Collection,
    pub selection: Selection,
    /// The change that the search is for. Messages for which it would have no purpose are left out.
    pub change: Option<Change>,
    pub offsets: Range<u64>,
}

/// One slice of a search.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selected {
    pub candidates: Vec<Candidate>,
    /// The offset at which the search continues. It equals the end of the range if nothing is left.
    pub next: Offset,
}

/// A message that matches, unless the conditions that need the log fail. Those are the conditions on its bytes, and
/// those on the time of its publish or, for a dead letter, on its last failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub offset: Offset,
    /// The topic and offset under which its body was published.
    pub body: (TopicId, Offset),
    /// Whether the search's change could not be made to it.
    pub is_blocked: bool,
    pub row: CandidateRow,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CandidateRow {
    /// Without its publish time and its bytes.
    Pending(ListedMessage),
    Dead(DeadLetter),
}

impl Search {
    /// Checks that every condition can apply to the collection.
    ///
    /// # Errors
    /// Returns the refusal for the client.
    pub fn check(&self) -> Result<(), WireError> {
        let selection = &self.selection;
        let is_other = |state| state != PendingState::Delayed;
        let problem = match self.collection {
            Collection::DeadLetters { .. } | Collection::Delayed(_)
                if selection.failing_for_ms.is_some() =>
            {
                "only the unfinished messages of a subscription can be selected by how long they have been failing"
            }
            Collection::DeadLetters { .. } if selection.state.is_some() => {
                "dead letters cannot be selected by state"
            }
            Collection::DeadLetters { .. } => return selection.check(),
            _ if selection.reason.is_some() => "only dead letters can be selected by reason",
            Collection::Delayed(_)
                if selection.tests_failure() || selection.state.is_some_and(is_other) =>
            {
                "without a subscription only delayed messages are selected, and they have no failures; name a subscription"
            }
            _ => return selection.check(),
        };
        Err(WireError::new(ErrorCode::Malformed, problem))
    }

    /// Returns whether a condition needs each message from the log. Only the log has the exact time of a publish.
    #[must_use]
    pub fn tests_body(&self) -> bool {
        let is_dead = matches!(self.collection, Collection::DeadLetters { .. });
        self.selection.tests_content() || (self.selection.tests_time() && !is_dead)
    }

    /// Returns the offsets in the range that the selection names, or `None` if it takes any offset.
    fn named_offsets(&self) -> Option<BTreeSet<u64>> {
        let named = self.selection.offsets.iter().map(|offset| offset.0);
        let in_range = named.filter(|offset| self.offsets.contains(offset));
        (!self.selection.offsets.is_empty()).then(|| in_range.collect())
    }
}

impl Queue {
    /// Returns up to `max` candidates from the start of the search's range, by rising offset. It examines a limited
    /// number of messages, so it may return none although more follow.
    #[must_use]
    pub fn select(&self, search: &Search, max: usize, now: Timestamp) -> Selected {
        let max = max.clamp(1, SLICE_ROWS_MAX);
        let found = match &search.collection {
            Collection::Delayed(id) => {
                self.topics.get(id).map(|topic| self.select_pending(search, topic, None, max, now))
            }
            Collection::Subscription(id) => self.subscriptions.get(id).and_then(|sub| {
                Some(self.select_pending(search, self.topics.get(&sub.topic)?, Some(sub), max, now))
            }),
            Collection::DeadLetters { .. } => Some(self.select_dead(search, max, now)),
        };
        found.unwrap_or(Selected { candidates: Vec::new(), next: Offset(search.offsets.end) })
    }

    /// Returns the candidates at the end of a search through dead letters, by falling offset. The search continues below
    /// the result's `next`.
    #[must_use]
    pub fn select_newest_dead(&self, search: &Search, now: Timestamp) -> Selected {
        let mut selected = Selected { candidates: Vec::new(), next: Offset(search.offsets.start) };
        let Collection::DeadLetters { topic, .. } = &search.collection else {
            return selected;
        };
        let dead = self.topics.get(topic);
        let Some(last) = dead.and_then(|it| it.dead_letters.last_in(search.offsets.clone())) else {
            return selected;
        };
        let first = (last + 1).saturating_sub(NEWEST_SLICE_OFFSETS).max(search.offsets.start);
        let mut slice = Search { offsets: first..last + 1, ..search.clone() };
        while !slice.offsets.is_empty() {
            let part = self.select_dead(&slice, usize::MAX, now);
            selected.candidates.extend(part.candidates);
            slice.offsets.start = part.next.0;
        }
        selected.candidates.reverse();
        selected.next = Offset(first);
        selected
    }

    /// Returns the dead letters behind a slice of a subscription's messages, if the search's filter tests their headers.
    #[must_use]
    pub fn dead_letters_to_test(
        &self,
        search: &Search,
        slice: &Selected,
    ) -> BTreeMap<Offset, DeadLetter> {
        let sub = match &search.collection {
            Collection::Subscription(id) => self.subscriptions.get(id),
            _ => None,
        };
        let Some(sub) = sub.filter(|_| search.selection.filter.tests_dead_letter_headers()) else {
            return BTreeMap::new();
        };
        self.dead_letters_among(sub.topic, slice.candidates.iter().map(|it| it.offset))
    }

    /// Returns the dead letters at these offsets of a topic.
    pub(crate) fn dead_letters_among(
        &self,
        topic: TopicId,
        offsets: impl Iterator<Item = Offset>,
    ) -> BTreeMap<Offset, DeadLetter> {
        let found = |at| Some((at, self.dead_letter_at(topic, at)?.into_owned()));
        offsets.filter_map(found).collect()
    }

    /// Returns a cursor over the jobs that can match, if a search names their tasks and not their offsets.
    fn cursor_for<'a>(&self, search: &Search, topic: &'a Topic) -> Option<TaskCursor<'a>> {
        let tasks = tasks_of_filter(&search.selection.filter);
        let tasks = tasks.filter(|_| search.selection.offsets.is_empty());
        tasks.map(|tasks| self.task_cursor(topic, tasks))
    }

    fn select_pending(
        &self,
        search: &Search,
        topic: &Topic,
        sub: Option<&Subscription>,
        max: usize,
        now: Timestamp,
    ) -> Selected {
        let mut candidates = Vec::new();
        let mut at = search.offsets.start;
        let end = search.offsets.end.min(topic.next);
        let named = search.named_offsets();
        let mut jobs = self.cursor_for(search, topic);
        let is_spent = self.task_slice_limit();
        for step in 0..SLICE_ROWS_MAX.min(self.affordable_offsets(&search.collection)) {
            // The task's jobs and the messages in the wanted state skip ahead in turn, so the sparser set sets the cost.
            if let Some(jobs) = &mut jobs {
                if step > 0 && is_spent() {
                    break;
                }
                at = jobs.first_from(at).unwrap_or(end);
            }
            let next = (at < end).then(|| match &named {
                Some(named) => named.range(at..).next().copied(),
                None => next_to_examine(search, topic, sub, at..end),
            });
            let Some(offset) = next.flatten().filter(|offset| *offset < end) else {
                at = search.offsets.end;
                break;
            };
            if jobs.as_mut().is_some_and(|it| it.first_from(offset) != Some(offset)) {
                at = offset + 1;
                continue;
            }
            if candidates.len() == max {
                at = offset;
                break;
            }
            at = offset + 1;
            let mut message = listed(topic, sub, offset, now);
            let is_delayed = || {
                message.state == PendingState::Delayed
                    && !topic.reclaimed.contains(offset)
                    && !self.is_finished_everywhere(topic, offset)
            };
            let is_member = sub.map_or_else(is_delayed, |sub| !sub.is_finished(offset));
            if is_member
                && search.selection.admits(Offset(offset))
                && self.matches(&search.selection, sub, &message, now)
            {
                if sub.is_none()
                    && let Some(sub) = self.overrider_of_delay(topic, offset)
                {
                    let own = listed(topic, Some(sub), offset, now);
                    message.state = own.state;
                    message.due = own.due;
                }
                if let Some(sub) = sub {
                    message.due = self.shown_due(sub, offset, message.due);
                }
                let body = self.body_of(topic.id, Offset(offset));
                candidates.extend(self.candidate(
                    search,
                    offset,
                    body,
                    CandidateRow::Pending(message),
                    now,
                ));
            }
        }
        let next = Offset(at);
        Selected { candidates, next }
    }

    fn select_dead(&self, search: &Search, max: usize, now: Timestamp) -> Selected {
        let mut candidates = Vec::new();
        let next = self.visit_dead_letters(search, |offset, letter, _| {
            if candidates.len() == max {
                return ControlFlow::Break(());
            }
            let body = letter.body;
            let row = CandidateRow::Dead(letter.into_owned());
            candidates.extend(self.candidate(search, offset.0, body, row, now));
            ControlFlow::Continue(())
        });
        Selected { candidates, next }
    }

    /// Visits the dead letters that may match in one slice of a search, and returns the offset at which it continues.
    /// `visit` learns whether the last failure is known to match, and breaks to end the slice before that dead letter.
    pub(in crate::plan) fn visit_dead_letters(
        &self,
        search: &Search,
        mut visit: impl FnMut(Offset, Cow<'_, DeadLetter>, bool) -> ControlFlow<()>,
    ) -> Offset {
        let end = Offset(search.offsets.end);
        let Collection::DeadLetters { topic, source_topic, subscription } = &search.collection
        else {
            return end;
        };
        let Some(dead) = self.topics.get(topic).filter(|_| !search.offsets.is_empty()) else {
            return end;
        };
        let named = search.named_offsets();
        let mut jobs = self.cursor_for(search, dead);
        // Reading all rows is quicker than looking up each, where every one is a candidate.
        let all_end = match (&named, &jobs) {
            (Some(_), _) => 0,
            (_, Some(jobs)) => jobs.indexed_from.min(end.0),
            _ => end.0,
        };
        let start = search.offsets.start;
        let has_cursor = jobs.is_some();
        let all = dead.dead_letters.range(start..all_end);
        let mut from = start.max(all_end);
        let of_tasks = std::iter::from_fn(|| {
            let offset = jobs.as_mut()?.first_from(from).filter(|at| *at < end.0)?;
            from = dead.dead_letters.offsets().next_present(offset + 1).unwrap_or(end.0);
            Some(offset)
        });
        let single = named.into_iter().flatten().chain(of_tasks);
        let single = single.map(|offset| (offset, dead.dead_letters.get(offset)));
        let letters = all.map(|(offset, letter)| (offset, Some(letter))).chain(single);
        let mut tested = 0;
        let is_spent = self.task_slice_limit();
        for (read, (offset, letter)) in letters.enumerate() {
            if read == DEAD_SCAN_MAX
                || tested == SLICE_ROWS_MAX
                || (has_cursor && read > 0 && is_spent())
            {
                return Offset(offset);
            }
            let Some(letter) = letter else {
                continue;
            };
            if letter.belongs_to(source_topic, subscription)
                && search.selection.admits(Offset(offset))
            {
                tested += 1;
                let verdict = letter.died_as(&search.selection);
                if verdict != Some(false)
                    && visit(Offset(offset), letter, verdict.is_some()).is_break()
                {
                    return Offset(offset);
                }
            }
        }
        end
    }

    fn candidate(
        &self,
        search: &Search,
        offset: u64,
        body: (TopicId, Offset),
        row: CandidateRow,
        now: Timestamp,
    ) -> Option<Candidate> {
        let change = search.change.as_ref();
        let result = change.map(|change| self.edit_result(&search.collection, change, offset, now));
        let is_blocked = match result {
            None | Some(EditResult::Changed) => change.is_some_and(|change| {
                self.would_expire_first(&search.collection, change, offset, now)
            }),
            // A message that a consumer holds is running already, and a move task leaves it alone.
            Some(EditResult::Leased)
                if matches!(change, Some(Change::RunNow | Change::Redrive(_))) =>
            {
                return None;
            }
            Some(
                EditResult::Leased
                | EditResult::NotFound
                | EditResult::NoRoom
                | EditResult::WaitsForParts
                | EditResult::Handled,
            ) => true,
            Some(_) => return None,
        };
        let offset = Offset(offset);
        Some(Candidate { offset, body, is_blocked, row })
    }
}

/// Returns the first offset from the start of `range` on that can match. It walks the smallest structure that holds all
/// matches, so that a few retries are found quickly in a long backlog.
fn next_to_examine(
    search: &Search,
    topic: &Topic,
    sub: Option<&Subscription>,
    range: Range<u64>,
) -> Option<u64> {
    let Range { start, end } = range;
    let Some(sub) = sub else {
        return topic.delays.next_in(start, end);
    };
    let state = search.selection.state;
    if state == Some(PendingState::Leased) {
        sub.leases.next(start).map(|run| run.first.max(start))
    } else if state == Some(PendingState::Retrying)
        || search.selection.tests_failure()
        || search.selection.failing_for_ms.is_some()
    {
        sub.retries.next_in(start, end)
    } else if state == Some(PendingState::Delayed) || search.change == Some(Change::RunNow) {
        let retry = sub.retries.next_in(start, end);
        topic.delays.next_in(start, retry.unwrap_or(end)).or(retry)
    } else {
        Some(sub.next_unfinished(start))
    }
}
