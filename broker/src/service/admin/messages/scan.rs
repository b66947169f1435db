//! Walks through the matches of a search: the shard selects candidates, and the log decides the remaining conditions.
//!
//! A scan ends after a set time, so that no call takes long however few messages match. It always makes progress,
//! and tells where to continue.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use millpond_protocol::call::Selection;
use millpond_protocol::filter::Filter;
use millpond_protocol::{MessageView, Offset, WireError};
use millpond_queue::{Candidate, CandidateRow, Change, Collection, DeadLetter, Queue, Search};

use crate::bodies::Run;
use crate::service::Context;
use crate::service::admin::query;
use crate::service::consuming::body_reader::BodyReader;
use crate::service::consuming::dead_letter::{self, FailureDetails, FailureReader};

/// The time after which a scan stops, unless its caller sets another.
pub(in crate::service::admin) const SCAN_TIME: Duration = Duration::from_millis(500);

pub(in crate::service::admin) struct Scan<'a> {
    context: &'a Context,
    /// Its range is what the slices have left.
    search: Search,
    is_newest_first: bool,
    /// The number of candidates to ask the shard for.
    slice_max: usize,
    candidates: VecDeque<Candidate>,
    /// The candidates that are dead letters, if the filter tests their headers and their rows do not have them.
    dead_letters: BTreeMap<Offset, DeadLetter>,
    /// The candidates that must pass one of these filters at their destination.
    filters: BTreeMap<Offset, Arc<[Filter]>>,
    time_max: Duration,
    /// `None` until the first candidate or slice has been examined.
    deadline: Option<Instant>,
    bodies: BodyReader<'a>,
    failures: FailureReader<'a>,
    /// The failure of the last candidate, once it has been read.
    failure: Option<FailureDetails>,
}

impl<'a> Scan<'a> {
    /// Starts a scan whose caller will take at most `wanted` matches.
    pub fn new(context: &'a Context, search: Search, wanted: usize) -> Self {
        let may_drop = search.tests_body() || search.selection.tests_failure();
        Self {
            context,
            search,
            is_newest_first: false,
            slice_max: if may_drop { usize::MAX } else { wanted },
            candidates: VecDeque::new(),
            dead_letters: BTreeMap::new(),
            filters: BTreeMap::new(),
            time_max: SCAN_TIME,
            deadline: None,
            bodies: BodyReader::new(&context.bodies),
            failures: FailureReader::new(&context.bodies),
            failure: None,
        }
    }

    /// Sets the time after which the scan stops.
    pub const fn lasting(mut self, time_max: Duration) -> Self {
        self.time_max = time_max;
        self
    }

    /// Makes a scan of dead letters go by falling offset.
    pub const fn newest_first(mut self) -> Self {
        self.is_newest_first = true;
        self
    }

    /// Returns the next match, or `None` at the end of the range or of the time.
    pub async fn next_match(&mut self) -> Result<Option<Candidate>, WireError> {
        while self.remainder().is_some() && self.deadline.is_none_or(|at| Instant::now() < at) {
            if self.candidates.is_empty() {
                let search = self.search.clone();
                let max = self.slice_max;
                let is_newest_first = self.is_newest_first;
                let (slice, dead_letters, filters) = query(self.context, move |queue, now| {
                    let slice = if is_newest_first {
                        queue.select_newest_dead(&search, now)
                    } else {
                        queue.select(&search, max, now)
                    };
                    let dead_letters = queue.dead_letters_to_test(&search, &slice);
                    let filters = queue.filters_to_pass(&search, &slice);
                    Ok((slice, dead_letters, filters))
                })
                .await?;
                self.dead_letters = dead_letters;
                self.filters = filters;
                self.candidates = slice.candidates.into();
                if is_newest_first {
                    self.search.offsets.end = slice.next.0
                } else {
                    self.search.offsets.start = slice.next.0
                }
            }
            self.deadline.get_or_insert_with(|| Instant::now() + self.time_max);
            self.failure = None;
            if let Some(candidate) = self.candidates.pop_front()
                && self.matches(&candidate).await?
            {
                return Ok(Some(candidate));
            }
        }
        Ok(None)
    }

    /// Returns the next offset to examine, unless the range is exhausted.
    pub fn remainder(&self) -> Option<Offset> {
        let offsets = &self.search.offsets;
        let unselected =
            if self.is_newest_first { offsets.clone().next_back() } else { offsets.clone().next() };
        self.candidates.front().map(|next| next.offset).or(unselected.map(Offset))
    }

    /// Returns the message of the last candidate as a run of one, or `None` if it is corrupt or has just been removed.
    pub async fn body(&mut self, candidate: &Candidate) -> Result<Option<Run>, WireError> {
        let following = self.candidates.iter().map(|next| next.body);
        self.bodies.read(candidate.body, following).await
    }

    /// Returns whether the search's change would send the last candidate to a topic whose filters all exclude it.
    pub async fn would_be_discarded(&mut self, candidate: &Candidate) -> Result<bool, WireError> {
        let Some(filters) = self.filters.get(&candidate.offset).cloned() else {
            return Ok(false);
        };
        let body = self.body(candidate).await?;
        let message = body.as_ref().and_then(|body| MessageView::split(&body.messages).ok());
        Ok(!message
            .is_some_and(|(message, _)| filters.iter().any(|filter| filter.matches(&message))))
    }

    /// Returns the final error and the history of the last candidate, which is `letter`.
    pub async fn failure(&mut self, letter: &DeadLetter) -> FailureDetails {
        let following = |nth| dead_letter_of(self.candidates.get(nth)?, &self.dead_letters);
        let failure = match self.failure.take() {
            Some(failure) => failure,
            None => self.failures.read(letter, following).await,
        };
        self.failure.insert(failure).clone()
    }

    /// Returns the code and the text of a dead letter's final error.
    pub async fn last_error(&mut self, letter: &DeadLetter) -> (u32, Arc<str>) {
        if let Some(known) = letter.last_error() {
            return known;
        }
        let failure = self.failure(letter).await;
        (failure.code, failure.text.into())
    }

    async fn matches(&mut self, candidate: &Candidate) -> Result<bool, WireError> {
        if let CandidateRow::Dead(letter) = &candidate.row
            && self.search.selection.tests_failure()
        {
            let (code, error) = self.last_error(letter).await;
            if !self.search.selection.matches_failure(code, &error) {
                return Ok(false);
            }
        }
        if !self.search.tests_body() {
            return Ok(true);
        }
        let Some(body) = self.body(candidate).await? else {
            return Ok(false);
        };
        if matches!(candidate.row, CandidateRow::Pending(_))
            && !self.search.selection.matches_time(body.stamp)
        {
            return Ok(false);
        }
        let is_tested = self.search.selection.filter.tests_dead_letter_headers();
        let letter = dead_letter_of(candidate, &self.dead_letters).filter(|_| is_tested);
        let added = match letter.cloned() {
            Some(letter) => {
                let failure = self.failure(&letter).await;
                dead_letter::headers(&letter, &failure, Some(body.stamp))
            }
            None => Bytes::new(),
        };
        let selection = &self.search.selection;
        let message = MessageView::split(&body.messages);
        Ok(message.is_ok_and(|(message, _)| selection.matches_content_with(&message, &added)))
    }
}

/// Returns the checked search of a collection from an offset on.
pub(in crate::service::admin) fn search_from(
    queue: &Queue,
    collection: Collection,
    selection: Selection,
    change: Option<Change>,
    from: Offset,
) -> Result<Search, WireError> {
    let all = queue.offsets_of(&collection);
    let offsets = from.0.clamp(all.start, all.end)..all.end;
    let search = Search { collection, selection, change, offsets };
    search.check().map(|()| search)
}

fn dead_letter_of<'a>(
    candidate: &'a Candidate,
    pending: &'a BTreeMap<Offset, DeadLetter>,
) -> Option<&'a DeadLetter> {
    match &candidate.row {
        CandidateRow::Dead(letter) => Some(letter),
        CandidateRow::Pending(_) => pending.get(&candidate.offset),
    }
}
