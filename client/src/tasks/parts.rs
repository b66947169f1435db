//! The parts of a follow-up, as its handle and its handler see them: their counts, and a listing with their results.

use std::fmt;
use std::ops::Deref;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use futures_core::Stream;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryFutureExt, TryStreamExt};
use millpond_protocol::call::{
    JOB_PART_OF_HEADER, JOB_PARTS_HEADER, ListParts, Part, PartCounts, PartFilter, PartOf,
    PartState, UnknownTags, Value,
};
use millpond_protocol::limits::{GROUP_TIMEOUT_MS_DEFAULT, PAGE_ROWS_MAX, RESULT_BYTES_MAX};

use super::handle::{JobError, result_of};
use super::job::{TaskJob, example_id};
use super::summary::{Found, JobPhase};
use super::{SUBSCRIPTION, Task, codec};
use crate::client::Client;
use crate::error::Error;

/// Lists the parts of a follow-up in the order in which they were added, and fetches a page whenever it needs one. It is
/// also a [`Stream`]. Returned by [`JobHandle::parts`](crate::JobHandle::parts) and [`TaskJob::part_results`].
///
/// The token needs the right to `read` the queues of the follow-up and of all its parts.
#[must_use = "nothing is fetched until `next` is awaited"]
pub struct Parts(BoxStream<'static, Result<JobPart, Error>>);

/// One part of a group. It dereferences to [`Part`], which has its ID, task, state and error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobPart(Part);

impl Parts {
    /// Lists the parts of the job whose ID `follow_up` resolves to.
    pub(super) fn new(
        follow_up: impl Future<Output = Result<(Client, String), Error>> + Send + 'static,
        state: Option<PartFilter>,
    ) -> Self {
        let pages = follow_up.map_ok(move |(client, id)| {
            let mut first = ListParts::new(id);
            first.state = state;
            first.limit = PAGE_ROWS_MAX;
            first.results = true;
            stream::try_unfold((client, Some(first)), next_page)
        });
        let listed = |page: Vec<Part>| stream::iter(page).map(JobPart).map(Ok);
        let parts = pages.try_flatten_stream().map_ok(listed).try_flatten();
        Self(parts.fuse().boxed())
    }

    /// Returns the next part, or `None` after the last one or after an error. Cancel-safe.
    ///
    /// # Errors
    /// `Rejected` if the job is no follow-up, if its group is forgotten, or if the token may not read one of the queues.
    /// Otherwise the same as [`Client::request`].
    pub async fn next(&mut self) -> Option<Result<JobPart, Error>> {
        self.0.next().await
    }
}

/// A client, and its call for the next page if there is one.
type Cursor = (Client, Option<ListParts>);

async fn next_page((client, call): Cursor) -> Result<Option<(Vec<Part>, Cursor)>, Error> {
    let Some(mut call) = call else {
        return Ok(None);
    };
    let page = client.list_parts(&call).await?;
    call.from = page.next.unwrap_or_default();
    Ok(Some((page.parts, (client, page.next.map(|_| call)))))
}

impl JobPart {
    /// Returns true if it is a job of the task `U`.
    #[must_use]
    pub fn is<U: Task>(&self) -> bool {
        self.task.as_deref() == Some(U::NAME)
    }

    /// Returns the value that its handler returned. It does no I/O.
    ///
    /// # Errors
    /// `Failed` if it is dead, `Cancelled` if it was removed, and `Timeout` if it is unfinished. `ResultLost` says why the
    /// result is gone, and `Unknown` means that it is no job of `U`.
    pub fn result<U: Task>(&self) -> Result<U::Output, JobError> {
        let mut found = Found::default();
        let summary = &mut found.summary;
        summary.id = Some(self.id.clone());
        summary.error = self.error.clone();
        summary.is_finished = self.state != PartState::Unfinished;
        summary.state = match self.state {
            _ if !self.is::<U>() => {
                summary.reason = Some(format!("it is no job of the task {}", U::NAME));
                JobPhase::Unknown
            }
            PartState::Succeeded => JobPhase::Succeeded,
            PartState::Dead => JobPhase::Dead,
            PartState::Removed => JobPhase::Removed,
            // The listing does not say where an unfinished part stands.
            PartState::Unfinished => return Err(JobError::Timeout(Box::new(found.summary))),
            _ => JobPhase::Unknown,
        };
        found.result = self.result.clone().filter(|json| json != codec::NULL);
        found.result_error.clone_from(&self.result_error);
        result_of::<U>(found)
    }
}

impl<T> TaskJob<T> {
    /// Returns the counts of its parts at the start of this attempt, if it is a [follow-up](crate::NewJob::after).
    #[must_use]
    pub fn parts(&self) -> Option<PartCounts> {
        match &self.effects.job {
            Some(_) => PartCounts::decode(self.header(JOB_PARTS_HEADER)?, UnknownTags::Skip).ok(),
            None => example_counts(&self.effects.state.lock().example_parts),
        }
    }

    /// Returns its follow-up, if it is a part.
    #[must_use]
    pub fn part_of(&self) -> Option<PartOf> {
        PartOf::decode(self.header(JOB_PART_OF_HEADER)?, UnknownTags::Skip).ok()
    }

    /// Lists the parts of a follow-up with their results: all for `None`, or those in one state.
    ///
    /// ```
    /// # use millpond_client::{HandlerError, Task, TaskJob};
    /// # #[derive(serde::Serialize, serde::Deserialize)]
    /// # struct Count { file: String }
    /// # impl Task for Count { const NAME: &str = "count"; type Output = u64; }
    /// # #[derive(serde::Serialize, serde::Deserialize)]
    /// # struct Sum;
    /// # impl Task for Sum { const NAME: &str = "sum"; type Output = u64; }
    /// async fn sum(job: TaskJob<Sum>, _: ()) -> Result<u64, HandlerError> {
    ///     let (mut parts, mut words) = (job.part_results(None), 0);
    ///     while let Some(part) = parts.next().await {
    ///         words += part?.result::<Count>()?;
    ///     }
    ///     Ok(words)
    /// }
    /// ```
    pub fn part_results(&self, state: impl Into<Option<PartFilter>>) -> Parts {
        let state = state.into();
        let Some(job) = &self.effects.job else {
            let mut parts = self.effects.state.lock().example_parts.clone();
            parts.retain(|part| state.is_none_or(|wanted| wanted.matches(part.state)));
            return Parts(stream::iter(parts).map(JobPart).map(Ok).boxed());
        };
        let follow_up = job.client().map(|client| (client, self.id().to_owned()));
        Parts::new(std::future::ready(follow_up), state)
    }
}

/// For tests that call a handler without a broker.
impl<T: Task> TaskJob<T> {
    /// Makes an [example](Self::example) a follow-up, and adds a part of the task `U`. That has succeeded with a result, or
    /// is dead with an error.
    ///
    /// # Panics
    /// Panics if a worker could not keep the result.
    #[must_use]
    #[track_caller]
    pub fn with_part<U: Task>(self, result: Result<U::Output, &str>) -> Self {
        let mut part = Part::default();
        part.id = example_id().1;
        part.task = Some(U::NAME.to_owned());
        part.topic = U::QUEUE.to_owned();
        part.subscription = SUBSCRIPTION.to_owned();
        match result.map(|output| codec::encode_report(&output, RESULT_BYTES_MAX)) {
            Ok(Ok(json)) => (part.state, part.result) = (PartState::Succeeded, Some(json)),
            Ok(Err(problem)) => panic!("the result cannot be kept: {problem}"),
            Err(error) => (part.state, part.error) = (PartState::Dead, Some(error.to_owned())),
        }
        let mut state = self.effects.state.lock();
        part.index = state.example_parts.len() as u64;
        state.example_parts.push(part);
        drop(state);
        self
    }
}

fn example_counts(parts: &[Part]) -> Option<PartCounts> {
    let mut counts = PartCounts::default();
    counts.total = parts.len() as u64;
    counts.dead = parts.iter().filter(|it| it.state == PartState::Dead).count() as u64;
    counts.succeeded = counts.total - counts.dead;
    // Only such a follow-up runs after a failure.
    counts.partial = counts.dead > 0;
    counts.deadline = (SystemTime::now() + Duration::from_millis(GROUP_TIMEOUT_MS_DEFAULT)).into();
    (counts.total > 0).then_some(counts)
}

impl Stream for Parts {
    type Item = Result<JobPart, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

impl Deref for JobPart {
    type Target = Part;

    fn deref(&self) -> &Part {
        &self.0
    }
}

impl fmt::Debug for Parts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Parts").finish_non_exhaustive()
    }
}
