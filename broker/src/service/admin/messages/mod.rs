//! Reads pages of messages, and explains one, without delivering them. The shard selects the offsets.
//!
//! The submodules run the other commands that read messages, such as listings of dead letters, finished messages and keys.

mod dead_letters;
mod erase;
mod finished;
pub(super) mod identity;
mod keys;
mod locate;
mod parts;
pub(super) mod scan;
mod task_counts;

use std::ops::Range;

use bytes::Bytes;
use millpond_protocol::call::{
    Explain, Explanation, FailedAttempt, ListMessages, MessagePage, ReadMessages,
};
use millpond_protocol::control::{MessageState, PeekedMessage};
use millpond_protocol::limits::PAGE_ROWS_MAX;
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId, WireError};
use millpond_queue::{CandidateRow, Collection, DeadLetter, Queue};
use millpond_wal::storage::DirStorage;

use self::identity::{ids_of, read_job};
use self::scan::{Scan, search_from};
use super::command::{Page, Peek};
use super::tasks::Handler;
use super::{PAGE_BYTES, push, query};
use crate::bodies::{Bodies, BodyError};
use crate::outbound::push::Origins;
use crate::service::Context;
use crate::service::access::auth::{Action, Caller};
use crate::service::consuming::body_reader::BodyReader;
use crate::service::consuming::dead_letter::{self, FailureReader};
use crate::shard::admin::messages::{self, PEEK_HOLES_MAX};
use crate::shard::admin::properties::properties;
use crate::shard::admin::push::refusal;
use crate::shard::admin::topics;
use crate::shard::io::{BodyRef, PeekPage};

properties! {
    Peek(c) => query("topic.peek", &[&c.topic], On(Read, &c.topic)).reads_log();
    ReadMessages(c) => query("topic.browse", &[&c.topic], Messages(&c.topic)).reads_log();
    ListMessages(c) => query("message.list", &names(&c.topic, &c.subscription), Messages(&c.topic)).reads_log();
    Explain(c) => query("message.explain", &[&c.topic, &c.subscription], Messages(&c.topic));
}

/// An upper bound on the fields of a listed message, apart from its bytes and its error text.
const ROW_BYTES: usize = 192;

impl Handler for Peek {
    async fn run(self, context: &Context, _: &Caller) -> Result<Page<PeekedMessage>, WireError> {
        let page = query(context, move |queue, _| {
            let page = messages::peek(queue, &self.topic, self.from, self.limit)?;
            Ok(messages::with_gaps(queue, page))
        });
        let (page, gaps) = page.await?;
        read_page(&context.bodies, page, gaps).await
    }
}

impl Handler for ReadMessages {
    async fn run(self, context: &Context, _: &Caller) -> Result<Page<PeekedMessage>, WireError> {
        let page = query(context, move |queue, _| {
            let page = messages::peek_redriven(queue, &self)?;
            Ok(messages::with_gaps(queue, page))
        });
        let (page, gaps) = page.await?;
        read_page(&context.bodies, page, gaps).await
    }
}

impl Handler for ListMessages {
    async fn run(self, context: &Context, _: &Caller) -> Result<MessagePage, WireError> {
        let search = query(context, move |queue, _| {
            let collection =
                messages::collection(queue, &self.topic, self.subscription.as_deref())?;
            search_from(queue, collection, self.selection, None, self.from)
        });
        let limit = self.limit.clamp(1, PAGE_ROWS_MAX) as usize;
        let mut scan = Scan::new(context, search.await?, limit);
        let mut page = MessagePage::default();
        let mut bytes = 0;
        let mut bodies = Vec::new();
        while page.messages.len() < limit
            && let Some(candidate) = scan.next_match().await?
        {
            let body = scan.body(&candidate).await?;
            let CandidateRow::Pending(mut message) = candidate.row else {
                continue;
            };
            bytes +=
                ROW_BYTES + message.error.len() + body.as_ref().map_or(0, |run| run.messages.len());
            bytes += super::outage_bytes(message.outage_failures.as_ref());
            if bytes > PAGE_BYTES && !page.messages.is_empty() {
                page.next = Some(candidate.offset);
                break;
            }
            if let Some(run) = body {
                // Copied, so that the page does not keep whole records in memory.
                message.published_at = Some(run.stamp);
                message.message = Bytes::copy_from_slice(&run.messages);
            }
            bodies.push(candidate.body);
            page.messages.push(message);
        }
        page.next = page.next.or_else(|| scan.remainder());
        let ids = ids_of(context, bodies).await?;
        for (message, id) in page.messages.iter_mut().zip(ids) {
            message.id = id;
        }
        Ok(page)
    }
}

/// Whether an explanation includes the result, the progress and the stacks, which may be large.
#[derive(Copy, Clone, PartialEq)]
pub(super) enum Reports {
    Included,
    LeftOut,
}

impl Handler for Explain {
    async fn run(self, context: &Context, caller: &Caller) -> Result<Explanation, WireError> {
        let (mut explanation, body) = explain_to(context, caller, self.clone()).await?;
        if let Some(body) = body.filter(|_| explanation.state != Some(MessageState::Gone)) {
            let job = read_job(context, caller, body).await;
            let identified = query(context, move |queue, _| {
                explanation.id = Some(queue.message_id(body).to_string());
                if let Some(job) = job {
                    job.correct_attempts(queue, &self, &mut explanation);
                    explanation.task = job.task;
                }
                Ok(explanation)
            });
            return identified.await;
        }
        Ok(explanation)
    }
}

/// An explanation, and the place of its message's body.
type Explained = (Explanation, Option<(TopicId, Offset)>);

/// Explains a message, with what its handlers have reported if `caller` may read the topic.
async fn explain_to(
    context: &Context,
    caller: &Caller,
    call: Explain,
) -> Result<Explained, WireError> {
    let denied = (!caller.limits().is_none_or(|it| it.allows(Action::Read, Some(&call.topic))))
        .then(|| call.topic.clone());
    let origins = context.push_origins.clone();
    let draft = query(context, move |queue, now| {
        Draft::new(queue, &call, Reports::Included, &origins, now)
    });
    let (mut explanation, body) = draft.await?.complete(context).await?;
    if let Some(topic) = denied {
        let has_result = explanation.result.take().is_some() || explanation.result_error.is_some();
        let text =
            || format!("the token lacks the scope read:{topic}, which reading a result needs");
        explanation.result_error = has_result.then(text);
        explanation.progress = None;
        explanation.stacks = Vec::new();
        explanation.saved = Vec::new();
    }
    Ok((explanation, body))
}

/// The part of an explanation that the shard knows.
pub(super) struct Draft {
    pub explanation: Explanation,
    letter: Option<DeadLetter>,
    place: Option<(SubscriptionId, (TopicId, Offset), Timestamp)>,
}

impl From<Explanation> for Draft {
    fn from(explanation: Explanation) -> Self {
        Self { explanation, letter: None, place: None }
    }
}

impl Draft {
    pub fn new(
        queue: &Queue,
        call: &Explain,
        reports: Reports,
        origins: &Origins,
        now: Timestamp,
    ) -> Result<Self, WireError> {
        let mut explanation = Explanation::default();
        let mut place = None;
        if let Collection::Subscription(id) =
            messages::collection(queue, &call.topic, Some(&call.subscription))?
        {
            explanation = queue.explain(id, call.offset, now).unwrap_or_default();
            let body = queue.body_of(topics::id(queue, &call.topic)?, call.offset);
            place = Some((id, body, now));
            if reports == Reports::Included {
                queue.explain_reports(id, call.offset, now, &mut explanation);
            }
            if let Some(refused) = refusal(queue, id, origins) {
                push::explain_refusal(&mut explanation, refused);
            } else if queue.subscription_rules(id).is_some_and(SubscriptionRules::is_push) {
                push::explain_pushing(&mut explanation);
            }
        }
        let letter = explanation.dead_letter.and_then(|offset| {
            let dead = queue.dead_topic(&call.topic, &call.subscription)?;
            Some(queue.dead_letter_at(dead, offset)?.into_owned())
        });
        Ok(Self { explanation, letter, place })
    }

    /// Adds the parts that are read from the log, such as the history of a dead message.
    pub async fn complete(self, context: &Context) -> Result<Explained, WireError> {
        let Self { mut explanation, letter, place } = self;
        if let Some((id, body, now)) = place {
            let waits = context.health.symptoms().waits.of(id, now);
            task_counts::explain_wait(context, &waits, body, &mut explanation).await?;
        }
        if let Some(letter) = letter {
            let failure = dead_letter::read_failure(&context.bodies, &letter).await;
            let errors = dead_letter::attempt_errors(&letter, &failure);
            for (item, error) in failure.history.into_iter().zip(errors) {
                let mut attempt = FailedAttempt::default();
                attempt.at = item.at;
                attempt.duration_ms = item.duration_ms;
                attempt.code = item.code;
                attempt.consumer = item.consumer;
                attempt.error = error;
                attempt.outcome = item.outcome.as_str().to_owned();
                explanation.history.push(attempt);
            }
            // No consumer is behind the death of a follow-up whose parts have failed.
            let is_judged =
                |it: &FailedAttempt| explanation.parts.is_some() && it.consumer.is_empty();
            let fatal = explanation.history.last().filter(|it| !is_judged(it));
            if let Some(fatal) = fatal.filter(|attempt| attempt.at == letter.dead_at) {
                let by = &mut explanation.finished_by;
                by.get_or_insert_with(|| fatal.consumer.clone());
            }
        }
        Ok((explanation, place.map(|(_, body, _)| body)))
    }
}

/// Reads the messages of a peek. A corrupt message is listed with an empty body. The others are copied, so that the
/// page does not keep whole records in memory.
async fn read_page(
    bodies: &Bodies<DirStorage>,
    page: PeekPage,
    gaps: Vec<Range<u64>>,
) -> Result<Page<PeekedMessage>, WireError> {
    let mut reader = BodyReader::new(bodies);
    let mut failures = FailureReader::new(bodies);
    let mut references = page.elsewhere.as_slice();
    let mut messages = Vec::new();
    let mut bytes = 0;
    let mut at = page.first;
    let mut holes = 0;
    let mut gaps = gaps.into_iter().peekable();
    while at < page.end
        && bytes < PAGE_BYTES
        && messages.len() < page.limit as usize
        && holes < PEEK_HOLES_MAX
    {
        if let Some(gap) = gaps.next_if(|gap| gap.start <= at.0) {
            at = Offset(gap.end);
            continue;
        }
        let following = (at.0 + 1..page.end.0)
            .map(|next| (page.topic, Offset(next)))
            .take(page.limit as usize - messages.len() - 1);
        let message = match references {
            [first, rest @ ..] if first.0 == at => {
                references = rest;
                Some(referenced_message(&mut reader, &mut failures, first, rest).await)
            }
            _ => match reader.try_read((page.topic, at), following).await {
                Ok(run) => run.map(|run| PeekedMessage {
                    offset: at,
                    published_at: run.stamp,
                    extra: Bytes::new(),
                    message: Bytes::copy_from_slice(&run.messages),
                }),
                // A hole: the offset was purged or redriven, or never held a message of its own.
                Err(BodyError::Gone(_)) => {
                    holes += 1;
                    None
                }
                Err(BodyError::Damaged { .. }) => Some(PeekedMessage {
                    offset: at,
                    published_at: Timestamp(0),
                    extra: Bytes::new(),
                    message: Bytes::new(),
                }),
                Err(error) => return Err(error.into_wire_error()),
            },
        };
        bytes += message.as_ref().map_or(0, |m| m.message.len() + m.extra.len());
        if bytes > PAGE_BYTES && !messages.is_empty() {
            break;
        }
        messages.extend(message);
        at = at.next();
    }
    Ok(Page { items: messages, next: at, more: at < page.next })
}

/// Reads a message whose body is stored at another offset. The body is left empty if it cannot be read.
async fn referenced_message(
    reader: &mut BodyReader<'_>,
    failures: &mut FailureReader<'_>,
    (offset, reference): &(Offset, BodyRef),
    following: &[(Offset, BodyRef)],
) -> PeekedMessage {
    let bodies = following.iter().map(|(_, it)| (it.topic, it.offset));
    let run = reader.read((reference.topic, reference.offset), bodies).await.unwrap_or_default();
    let following = |nth: usize| Some(&following.get(nth)?.1);
    let extra = failures.extra_headers(reference, run.as_slice(), following).await;
    let (published_at, message) =
        run.map(|run| (run.stamp, Bytes::copy_from_slice(&run.messages))).unwrap_or_default();
    PeekedMessage { offset: *offset, published_at, extra, message }
}
