//! The shard's side of a lookup: finds each message of a request, and either explains it or starts to watch it.
//!
//! Both happen in the query that finds the message, so no change can come in between. A watched message is not looked at
//! again until it is woken.

use millpond_protocol::call::{Explain, Explanation};
use millpond_protocol::control::MessageState;
use millpond_protocol::{ErrorCode, Offset, Timestamp, TopicId, WireError};
use millpond_queue::Queue;

use super::{Found, Lookup, MessageName};
use crate::outbound::push::Origins;
use crate::runner::waiters::{Waiters, Watch};
use crate::service::access::auth::{Action, Caller};
use crate::service::admin::messages::{Draft, Reports};

/// The number of messages that one query looks at, so that a long list does not hold up the shard.
const SLICE_MESSAGES_MAX: usize = 128;
/// The size of a message's summary, apart from its result and its progress.
pub(super) const SUMMARY_BYTES: usize = 1_024;
/// The room for a dead letter's failures, which are read from the log after the survey.
const DEAD_HISTORY_BYTES: usize = 8_192;
/// The size of a saved value in a summary, apart from its name and its text.
const SAVED_VALUE_BYTES: usize = 96;

pub(super) struct Survey {
    pub caller: Caller,
    pub origins: Origins,
    /// `None` if the request does not wait, so that unfinished messages are explained too.
    pub waiters: Option<Waiters>,
    /// The messages to look at, last first.
    pub due: Vec<Item>,
    pub watched: Vec<(Item, Watch)>,
    /// The unfinished messages for whose watches there was no room.
    pub unwatched: Vec<Item>,
    pub ended: Vec<(Item, Ending)>,
    /// The room that is left in the response.
    pub bytes_left: usize,
}

/// The result of a lookup, which is `None` if there is no such message.
type Ending = Result<Option<Box<Found<Draft>>>, WireError>;

pub(super) struct Item {
    /// Its position in the request.
    pub index: usize,
    pub lookup: Lookup,
    /// Whether the request named it by a key.
    pub had_key: bool,
}

enum Sighting {
    Explained(Box<Found<Draft>>),
    Unknown,
    Awaited(Option<Watch>),
}

impl Survey {
    /// Looks at the next slice of the messages that are due.
    pub fn advance(&mut self, queue: &Queue, now: Timestamp) {
        for _ in 0..SLICE_MESSAGES_MAX {
            let Some(mut item) = self.due.pop_if(|_| self.bytes_left > 0) else {
                return;
            };
            match self.look(queue, &mut item.lookup, now) {
                Ok(Sighting::Awaited(Some(watch))) => self.watched.push((item, watch)),
                Ok(Sighting::Awaited(None)) => self.unwatched.push(item),
                Ok(Sighting::Explained(found)) => self.end(item, Ok(Some(found))),
                Ok(Sighting::Unknown) => self.end(item, Ok(None)),
                Err(error) => self.end(item, Err(error)),
            }
        }
    }

    /// Makes the messages that have been woken due again.
    pub fn collect_woken(&mut self) {
        let woken = self.watched.extract_if(.., |(_, watch)| watch.is_woken());
        self.due.extend(woken.map(|(item, _)| item));
    }

    fn end(&mut self, item: Item, ending: Ending) {
        let reports = ending.iter().flatten().flat_map(|found| {
            let Explanation { result, result_error, progress, .. } = &found.explanation.explanation;
            [result, result_error, progress]
        });
        let is_dead = matches!(&ending, Ok(Some(found)) if found.explanation.explanation.state == Some(MessageState::Dead));
        let found = ending.iter().flatten();
        let saved = found.flat_map(|found| &found.explanation.explanation.saved);
        let saved = saved
            .map(|it| SAVED_VALUE_BYTES + it.name.len() + it.json.as_ref().map_or(0, String::len));
        let bytes = SUMMARY_BYTES
            + saved.sum::<usize>()
            + usize::from(is_dead) * DEAD_HISTORY_BYTES
            + reports.flatten().map(String::len).sum::<usize>();
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        self.ended.push((item, ending));
    }

    fn look(
        &self,
        queue: &Queue,
        lookup: &mut Lookup,
        now: Timestamp,
    ) -> Result<Sighting, WireError> {
        if let Some(topic) = &lookup.topic {
            self.caller.authorize(Action::Read, Some(topic))?;
        }
        let Some((topic, offset)) = place_of(queue, lookup) else {
            return Ok(match (&lookup.name, &self.waiters) {
                (MessageName::Key(key), Some(waiters)) => {
                    Sighting::Awaited(waiters.watch_arrival(key.as_bytes()))
                }
                _ => Sighting::Unknown,
            });
        };
        let name = queue.name_of_topic(topic).unwrap_or_default();
        if self.caller.authorize(Action::Read, Some(name)).is_err() {
            // The caller has not named the topic, and must not learn its name.
            return Err(self.caller.forbidden("may not read the topic of this message"));
        }
        let wanted = lookup.subscription.as_deref();
        let subscription = choose_subscription(queue, topic, name, wanted)?;
        let replacement = |at| queue.replacement_in(topic, wanted, at);
        let offset = replacement(offset).unwrap_or(offset);
        // A copy that was redriven to the topic may have been replaced in turn.
        let copy = queue.present_offset((topic, offset), subscription);
        let newer = Some(copy).filter(|at| *at != offset).and_then(replacement);
        let offset = newer.unwrap_or(offset);
        let id = queue.message_id((topic, offset));
        let offset = queue.present_offset((topic, offset), subscription);
        if let Some(waiters) = &self.waiters
            && is_unfinished(queue, topic, offset, subscription, now)
        {
            // Its key may pass to a newer message as soon as it is finished.
            lookup.name = MessageName::Id(id);
            return Ok(Sighting::Awaited(waiters.watch_finish(queue, topic, offset)));
        }
        let mut draft = match subscription {
            Some(subscription) => {
                let call = Explain {
                    topic: name.to_owned(),
                    subscription: subscription.to_owned(),
                    offset,
                };
                Draft::new(queue, &call, Reports::Included, &self.origins, now)?
            }
            None => queue.explain_unsubscribed(topic, offset, now).into(),
        };
        // They are large, and no part of a summary.
        draft.explanation.stacks = Vec::new();
        Ok(Sighting::Explained(Box::new(Found {
            id,
            topic: name.to_owned(),
            subscription: subscription.map(str::to_owned),
            offset,
            explanation: draft,
        })))
    }
}

fn place_of(queue: &Queue, lookup: &Lookup) -> Option<(TopicId, Offset)> {
    match &lookup.name {
        MessageName::Id(id) => queue.place_of(*id).filter(|(topic, _)| {
            let name = queue.name_of_topic(*topic);
            name.is_some_and(|name| lookup.topic.as_deref().is_none_or(|wanted| wanted == name))
        }),
        MessageName::Key(key) => {
            let topic = queue.topic_id(lookup.topic.as_deref()?)?;
            Some((topic, queue.last_with_key(topic, key.as_bytes())?))
        }
    }
}

/// Returns the subscription that a lookup means, or `None` if that does not exist.
fn choose_subscription<'a>(
    queue: &'a Queue,
    topic: TopicId,
    name: &str,
    wanted: Option<&'a str>,
) -> Result<Option<&'a str>, WireError> {
    if let Some(wanted) = wanted {
        return Ok(queue.subscription_id(topic, wanted).map(|_| wanted));
    }
    let mut names = queue.queue_subscription_names(topic);
    let only = names.next();
    if let Some((first, second)) = only.zip(names.next()) {
        let text = format!(
            "the topic {name} has several subscriptions, such as {first} and {second}; name one of them"
        );
        return Err(WireError::new(ErrorCode::Malformed, text));
    }
    Ok(only)
}

fn is_unfinished(
    queue: &Queue,
    topic: TopicId,
    offset: Offset,
    subscription: Option<&str>,
    now: Timestamp,
) -> bool {
    use MessageState::{Leased, Ready, Scheduled};
    let state = match subscription.and_then(|name| queue.subscription_id(topic, name)) {
        Some(id) => queue.message_status(id, offset, now).and_then(|it| it.state),
        None => queue.explain_unsubscribed(topic, offset, now).state,
    };
    matches!(state, Some(Ready | Leased | Scheduled))
}
