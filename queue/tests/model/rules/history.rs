//! The model's rule for how long a topic remembers an acknowledged message: its history counts from the ack.

use std::collections::{BTreeMap, BTreeSet};

use millpond_protocol::{Offset, SubscriptionId, Timestamp};
use millpond_queue::Record;

use crate::rules::apply::Observed;
use crate::state::*;

#[derive(Clone, Debug, Default)]
pub struct Memory {
    /// The topic's rule `history`.
    pub rule_ms: u64,
    /// The messages below the first offset that the core has not forgotten.
    pub trimmed: BTreeSet<u64>,
    /// The messages that were unfinished after the previous record.
    unfinished: BTreeSet<(SubscriptionId, u64)>,
    /// The time until which each acknowledged message must be remembered, as long as its subscription exists.
    owed: BTreeMap<(SubscriptionId, u64), Timestamp>,
}

impl Topic {
    pub fn history_ms(&self) -> u64 {
        self.memory.rule_ms.max(self.config.retention_ms)
    }
}

impl Model {
    /// Checks that nothing is forgotten early, and adopts the core's choice of what else it still remembers.
    pub fn check_memory(&mut self, record: &Record<'_>, applied: &Observed<'_>) {
        for (id, topic) in &mut self.topics {
            let subs = self.subs.values().filter(|sub| sub.topic == *id);
            let items = subs.flat_map(|sub| (0..).zip(&sub.items).map(|(at, it)| (sub.id, at, it)));
            let ms = topic.history_ms();
            let before = std::mem::take(&mut topic.memory.unfinished);
            for (sub, at, item) in items {
                if !item.is_finished() {
                    topic.memory.unfinished.insert((sub, at));
                } else if item.state == State::Acked && before.contains(&(sub, at)) {
                    // A retention may count from the publish if the ack followed within a thousandth of it.
                    let until = applied.stamp.plus_ms(ms - ms.div_ceil(1_000));
                    topic.memory.owed.insert((sub, at), until);
                }
            }
            let config = &topic.config;
            let memory = &mut topic.memory;
            let is_reset = matches!(record, Record::TopicUpdate { topic, .. } | Record::TopicPurge { topic } if topic == id);
            // A limit shortens a retention, and with it a history that rests on nothing else.
            let has_limit = config.max_messages.or(config.max_bytes).is_some();
            if is_reset || (has_limit && memory.rule_ms == 0) {
                memory.owed.clear();
            }
            memory.owed.retain(|(sub, at), until| {
                self.subs.contains_key(sub) && applied.stamp < *until && !topic.gone.contains(at)
            });
            let remembers = |at: &u64| applied.core.remembers(*id, Offset(*at));
            for (_, at) in memory.owed.keys() {
                assert!(remembers(at), "{at} of {id:?} is forgotten early");
                let (topic, body) = topic.messages[*at as usize].body;
                assert!(
                    !applied.core.is_reclaimed(topic, Offset(body), Offset(body + 1)),
                    "{at} of {id:?} is remembered without its body"
                );
            }
            memory.trimmed = (0..topic.first).filter(remembers).collect();
        }
    }
}
