//! Checks admission and the reported sizes against the model's own sums of message sizes.

use millpond_protocol::policy::OnLimit;
use millpond_protocol::{ErrorCode, ProducerKey, TopicId};
use millpond_queue::PublishRecord;

use crate::rules::producers::Batch;
use crate::state::{Message, Model};
use crate::world::World;

impl World {
    /// Commits a publish if admission accepts it, and otherwise checks that the refusal is justified.
    pub fn offer(&mut self, publish: PublishRecord<'_>) {
        let Err(error) = self.core.check_publish(&publish) else {
            let record = self.core.admit(publish);
            self.commit(&record);
            return;
        };
        let last = self.model.producers[&publish.producer].last;
        self.check_refusal(publish, last, error.code);
    }

    /// Checks that admission had a reason to refuse the messages with sequence numbers above `last`.
    pub fn check_refusal(&self, publish: PublishRecord<'_>, last: u64, code: ErrorCode) {
        let batch = Batch::read(publish.previous, publish.count, publish.messages);
        let new = batch.messages.iter().filter(|(number, _)| *number > last);
        let new: Vec<_> = new.map(|(_, message)| message).collect();
        let config = &self.model.topics[&publish.topic].config;
        let exceeds = |all: &[&Message]| {
            let bytes = all.iter().map(|message| message.bytes).sum::<u64>();
            config.max_messages.is_some_and(|max| all.len() as u64 > max)
                || config.max_bytes.is_some_and(|max| bytes > max)
        };
        match code {
            ErrorCode::BacklogLimit => {
                assert_eq!(config.on_limit, OnLimit::RefusePublish);
                let can_succeed = publish.producer != ProducerKey(0) || !exceeds(&new);
                assert!(can_succeed, "waiting would never make room");
                let held = self.model.messages_where(publish.topic, Model::is_held);
                let all: Vec<_> = held.chain(new).collect();
                assert!(exceeds(&all), "refused below the limit");
            }
            ErrorCode::TooLarge => {
                assert_eq!(config.on_limit, OnLimit::RefusePublish);
                assert!(exceeds(&new), "it fits into the empty topic");
            }
            ErrorCode::InvalidPolicy => assert!(new.iter().any(|message| message.delay_ms > 0)),
            other => panic!("refused with {other:?}"),
        }
    }

    /// Checks that each topic's size is that of its unfinished messages.
    pub fn check_sizes(&self) {
        for (id, topic) in &self.model.topics {
            let mut messages = (0..).zip(&topic.messages);
            if topic.is_dead || messages.any(|(at, message)| message.body != (*id, at)) {
                // The size of a reference may be an estimate, and a dead-letter topic also keeps parked messages.
                continue;
            }
            // A message that runs again when only the history has kept it gets the average size of its neighbors.
            let subs = self.model.subs.values().filter(|sub| sub.topic == *id);
            let trimmed = subs.flat_map(|sub| sub.items.iter().take(topic.first as usize));
            let estimated = trimmed.filter(|item| item.has_run_again && !item.is_finished());
            let sizes = || topic.messages.iter().map(|message| message.bytes);
            let spread = sizes().max().unwrap_or(0) - sizes().min().unwrap_or(0);
            let doubt = estimated.count() as u64 * spread;
            let sum = |predicate: Predicate| {
                let messages = self.model.messages_where(*id, predicate);
                messages.map(|message| message.bytes).sum::<u64>()
            };
            let at_most = match topic.config.retention_ms {
                0 => sum(Model::is_held),
                _ => sum(|model, id, at| at >= model.topics[&id].first || model.is_held(id, at)),
            };
            let expected = sum(Model::is_held).saturating_sub(doubt)..=at_most + doubt;
            let bytes = self.core.topic_view(*id).unwrap().bytes;
            assert!(expected.contains(&bytes), "{bytes} is not in {expected:?}");
        }
    }
}

type Predicate = fn(&Model, TopicId, u64) -> bool;

impl Model {
    fn messages_where(&self, id: TopicId, predicate: Predicate) -> impl Iterator<Item = &Message> {
        let topic = &self.topics[&id];
        let offsets = (0..topic.next()).filter(move |at| predicate(self, id, *at));
        offsets.map(|at| &topic.messages[at as usize])
    }
}
