//! Tells a full topic that keeps refusing sends from backpressure that producers wait out.
//!
//! Refusals are a problem once they have come in ten different seconds, or once the topic has had no room for the last
//! one for ten seconds. The problem ends when the topic has room, and has refused nothing for a minute.

use millpond_protocol::{ErrorCode, Timestamp, TopicId, WireError};

use crate::queue::Queue;
use crate::state::topic::Topic;
use crate::state::topic::refusals::Refusals;
use crate::state::topic::usage::Usage;

const LASTING_SECONDS: u64 = 10;
const QUIET_MS: u64 = 60_000;

/// A topic that keeps refusing sends.
#[derive(Copy, Clone, Debug)]
pub struct RefusingTopic<'a> {
    pub name: &'a str,
    pub since: Timestamp,
}

impl Queue {
    /// Notes that a send was refused, if the reason is that its topic is full. `size` is the number of messages that must
    /// fit together, and their bytes.
    pub fn note_refusal(
        &mut self,
        id: TopicId,
        size: (u32, usize),
        error: &WireError,
        now: Timestamp,
    ) {
        let topic = self.topics.get(&id);
        let Some(topic) = topic.filter(|_| error.code == ErrorCode::BacklogLimit) else {
            return;
        };
        let mut next = Refusals {
            since: now,
            last_at: now,
            seconds: 1,
            is_lasting: self.refusing_since(topic, now).is_some(),
            end: (topic.next, now),
            needed: Usage { messages: u64::from(size.0), bytes: size.1 as u64 },
        };
        let continues = |it: &Refusals| next.is_lasting || now.ms_since(it.last_at) < QUIET_MS;
        if let Some(before) = topic.refusals.filter(continues) {
            let second = |at: Timestamp| at.0 / 1_000_000;
            next.since = before.since;
            next.seconds = before.seconds + u64::from(second(now) > second(before.last_at));
            if before.end.0 == topic.next {
                next.end = before.end;
            }
        }
        if let Some(topic) = self.topics.get_mut(&id) {
            topic.refusals = Some(next);
        }
    }

    /// Returns the topics whose refusals are a problem.
    pub fn refusing_topics(&self, now: Timestamp) -> impl Iterator<Item = RefusingTopic<'_>> {
        self.topics.values().filter_map(move |topic| {
            let since = self.refusing_since(topic, now)?;
            let name = &*topic.name;
            Some(RefusingTopic { name, since })
        })
    }

    fn refusing_since(&self, topic: &Topic, now: Timestamp) -> Option<Timestamp> {
        let refusals = topic.refusals.as_ref()?;
        let is_repeated = (refusals.is_lasting || refusals.seconds >= LASTING_SECONDS)
            && now.ms_since(refusals.last_at) < QUIET_MS;
        // Senders may be rare, or may have given up.
        let is_still_full = || {
            let (end, since) = refusals.end;
            topic.next == end
                && now.ms_since(since) >= LASTING_SECONDS * 1_000
                && self.check_capacity(topic, refusals.needed).is_err()
        };
        (is_repeated || is_still_full()).then_some(refusals.since)
    }
}
