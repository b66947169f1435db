//! Decides whether a seek, a purge or a deletion needs steps, and where the first one starts.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use std::ops::Range;

use millpond_protocol::name::default_dead_letter;
use millpond_protocol::{SubscriptionId, Timestamp, TopicId};

use crate::level::Level;
use crate::planted::{self, Bug};
use crate::queue::Queue;
use crate::record::BulkOperation;
use crate::rules::admin::seek::Seek;
use crate::state::bulk_actions::reset::{Action, Progress, RESETS_MAX};
use crate::state::offsets::set::OffsetSet;
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;

impl Queue {
    /// Returns those of `offsets` that a seek does not replay: the subscription's `dead`, closed and foreign messages,
    /// and the reclaimed and cancelled ones. A new subscription skips the same.
    pub(crate) fn finished_after_seek(
        &self,
        sub: &Subscription,
        offsets: Range<u64>,
        dead: &OffsetSet,
    ) -> OffsetSet {
        let topic = self.topics.get(&sub.topic);
        let topic = topic.filter(|_| !planted::is(Bug::GoneForgotten));
        let cancelled = self.edits.cancelled(sub.topic).filter(|_| sub.is_queue());
        // A copy whose own subscription is gone is open to any other.
        let mut foreign = OffsetSet::default();
        foreign.insert_within(&sub.foreign, offsets.clone());
        if let Some(topic) = topic.filter(|_| !foreign.is_empty()) {
            foreign.remove_all(&self.unclaimed(topic, foreign.bounds()));
        }
        let withheld = self.withheld_from(sub, offsets.clone());
        let mut finished = OffsetSet::default();
        let sets = [
            Some(dead),
            topic.map(|topic| &topic.reclaimed),
            cancelled,
            Some(&*sub.closed),
            Some(&foreign),
            Some(&withheld),
        ];
        for set in sets.into_iter().flatten() {
            finished.insert_within(set, offsets.clone());
        }
        finished
    }

    /// Returns the oldest operation on a topic.
    pub(crate) fn first_reset(&self, topic: TopicId) -> Option<Timestamp> {
        let mut resets = self.resets.iter();
        resets.find_map(|(id, reset)| (reset.topic == topic).then_some(*id))
    }

    /// Returns whether a subscription's deletion would start at once, instead of waiting or being refused.
    pub(crate) fn can_delete_now(&self, sub: &Subscription) -> bool {
        self.resets.len() < RESETS_MAX && self.first_reset(sub.topic).is_none()
    }

    pub(crate) fn topic_of_reset(&self, operation: BulkOperation) -> Option<TopicId> {
        match operation {
            BulkOperation::Purge(topic) | BulkOperation::DeleteTopic(topic) => Some(topic),
            BulkOperation::Seek(sub, _)
            | BulkOperation::Rewind(sub, ..)
            | BulkOperation::DeleteSubscription(sub)
            | BulkOperation::DeleteSqsQueue(sub) => Some(self.subscriptions.get(&sub)?.topic),
        }
    }

    /// Returns the progress with which an operation starts. Returns `None` if its own record refuses it, or moves a
    /// stream subscription, which has no state per message.
    pub(crate) fn first_progress(&self, operation: BulkOperation) -> Option<Progress> {
        let topic = self.topics.get(&self.topic_of_reset(operation)?)?;
        let purge = || Action::Purge { count: self.purge_count(topic) };
        let mut low = 0;
        let (action, turn) = match operation {
            BulkOperation::Seek(..) | BulkOperation::Rewind(..) => {
                let (id, to, keep) = operation.as_seek()?;
                let sub = self.subscriptions.get(&id).filter(|sub| sub.is_queue())?;
                let seek = Seek::new(topic, to, keep, self.last);
                if self.has_level(Level::Causes) {
                    low = seek.passed(sub).start;
                    (Action::Seek(id), seek.target)
                } else {
                    (Action::Rebuild(id), seek.target)
                }
            }
            BulkOperation::DeleteTopic(_) if !topic.sources.is_empty() => return None,
            BulkOperation::Purge(_) | BulkOperation::DeleteTopic(_) => (purge(), topic.next),
            BulkOperation::DeleteSqsQueue(_) if self.ends_with_its_queue(topic) => {
                (purge(), topic.next)
            }
            BulkOperation::DeleteSubscription(sub) | BulkOperation::DeleteSqsQueue(sub) => {
                (Action::Abandon(sub), topic.next)
            }
        };
        let held = match action {
            Action::Seek(sub) | Action::Rebuild(sub) | Action::Abandon(sub) => vec![sub],
            Action::Purge { .. } => topic.subscriptions.values().copied().collect(),
        };
        Some(Progress { action, held, low, turn, high: topic.next })
    }

    /// Returns whether deleting an SQS queue of this topic is sure to remove the topic too.
    fn ends_with_its_queue(&self, topic: &Topic) -> bool {
        let is_default_of = |source: &SubscriptionId| {
            let source = self.subscriptions.get(source)?;
            let name = &self.topics.get(&source.topic)?.name;
            Some(*topic.name == default_dead_letter(name, &source.name))
        };
        let mut sources = topic.sources.iter();
        topic.subscriptions.len() == 1 && sources.all(|id| is_default_of(id) == Some(false))
    }
}
