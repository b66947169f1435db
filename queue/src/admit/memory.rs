//! Estimates the fixed memory of topics and subscriptions, so that the owner of the log can refuse new ones.
//!
//! `apply` never decides by these figures. A log replays whole, whatever budget its reader has.

use millpond_protocol::{SubscriptionConfig, SubscriptionMode, TopicId};

use crate::limits::{SUBSCRIPTION_MEMORY_BYTES, TASK_QUEUE_MEMORY_BYTES, TOPIC_MEMORY_BYTES};
use crate::queue::Queue;
use crate::record::{Record, SqsQueueRecord};

impl Queue {
    /// Returns the memory that all topics and subscriptions are charged, in bytes.
    #[must_use]
    pub fn fixed_bytes(&self) -> u64 {
        self.topics.len() as u64 * TOPIC_MEMORY_BYTES
            + self.subscriptions.len() as u64 * SUBSCRIPTION_MEMORY_BYTES
            + self.subscriptions.task_queues().len() as u64 * TASK_QUEUE_MEMORY_BYTES
    }

    /// Returns the memory of the topics and subscriptions that a record would create, in bytes. It is 0 if they exist.
    #[must_use]
    pub fn fixed_bytes_of(&self, record: &Record<'_>) -> u64 {
        match record.without_rules() {
            Record::TopicCreate { name, .. } => self.new_topic_bytes(name),
            Record::SubscriptionCreate { topic, name, config, .. } => {
                self.new_subscription_bytes(Some(*topic), name, config)
            }
            Record::SubscriptionUpdate { patch, .. } => {
                patch.dead_letter.as_deref().map_or(0, |name| self.new_topic_bytes(name))
            }
            Record::SqsQueue(record) => match &**record {
                SqsQueueRecord::Create { topic, subscription, .. }
                | SqsQueueRecord::CreateWithRules { topic, subscription, .. } => {
                    let id = self.topics.id_of(topic);
                    let config = SubscriptionConfig::default();
                    self.new_topic_bytes(topic)
                        + self.new_subscription_bytes(id, subscription, &config)
                }
                _ => 0,
            },
            _ => 0,
        }
    }

    fn new_topic_bytes(&self, name: &str) -> u64 {
        self.topics.id_of(name).map_or(TOPIC_MEMORY_BYTES, |_| 0)
    }

    fn new_subscription_bytes(
        &self,
        topic: Option<TopicId>,
        name: &str,
        config: &SubscriptionConfig,
    ) -> u64 {
        let topic = topic.and_then(|id| self.topics.get(&id));
        if topic.is_some_and(|topic| topic.subscriptions.contains_key(name)) {
            return 0;
        }
        let of_dead_letters = match (&config.dead_letter, config.mode) {
            (Some(name), _) => self.new_topic_bytes(name),
            (None, SubscriptionMode::Queue) => TOPIC_MEMORY_BYTES,
            (None, _) => 0,
        };
        SUBSCRIPTION_MEMORY_BYTES + of_dead_letters
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::subscription::Subscription;
    use crate::state::topic::Topic;

    #[test]
    fn the_charges_cover_the_structures_with_room_for_their_allocations() {
        let topic = size_of::<Topic>() as u64;
        let subscription = size_of::<Subscription>() as u64;
        assert!(topic + 1_024 <= TOPIC_MEMORY_BYTES, "{topic}");
        assert!(subscription + 1_024 <= SUBSCRIPTION_MEMORY_BYTES, "{subscription}");
    }
}
