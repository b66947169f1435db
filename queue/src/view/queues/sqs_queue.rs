//! Read-only queries about SQS queues.

use std::ops::Bound;
use std::sync::Arc;

use millpond_protocol::name::SQS_SUBSCRIPTION;
use millpond_protocol::{SubscriptionId, Timestamp};

use crate::queue::Queue;
use crate::state::subscription::Subscription;
use crate::state::subscription::sqs_queue::{Labels, UNENFORCED_PREFIX};

/// An SQS queue's settings and figures.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueInfo {
    pub labels: Arc<Labels>,
    /// Whether the subscription has order by key.
    pub is_ordered: bool,
    pub created_at: Timestamp,
    pub changed_at: Timestamp,
    pub ready: u64,
    /// Messages whose initial delay has not passed.
    pub delayed: u64,
    /// Messages that are leased or wait for a retry.
    pub not_visible: u64,
    pub oldest_ready_ms: Option<u64>,
    pub max_age_ms: Option<u64>,
    /// The topics whose subscription of the same name sends its dead letters here, in name order.
    pub sources: Vec<String>,
}

impl Queue {
    /// Returns a subscription's labels, which are empty if it has none.
    #[must_use]
    pub fn labels(&self, id: SubscriptionId) -> Option<Arc<Labels>> {
        Some(Arc::clone(&self.subscriptions.get(&id)?.sqs_queue.labels))
    }

    #[must_use]
    pub fn queue_info(&self, id: SubscriptionId, now: Timestamp) -> Option<QueueInfo> {
        let sub = self.subscriptions.get(&id)?;
        let view = self.subscription_view(id, now)?;
        let backing_off = (sub.retries.waiting() - sub.retries.ready(now)).min(view.scheduled);
        // A take would get these messages, even though the record that ends their leases is not durable yet.
        let overdue: u64 = sub.leases.overdue(now).map(|run| run.end - run.first).sum();
        let sources = self.topics.get(&sub.topic)?.sources.iter();
        let sources = sources.filter_map(|id| self.subscriptions.get(id));
        let sources = sources.filter(|source| source.name == sub.name);
        let topics = sources.filter_map(|source| self.topics.get(&source.topic));
        let mut sources: Vec<_> = topics.map(|topic| topic.name.to_string()).collect();
        sources.sort_unstable();
        Some(QueueInfo {
            labels: Arc::clone(&sub.sqs_queue.labels),
            is_ordered: sub.is_ordered(),
            created_at: sub.created_at,
            changed_at: sub.sqs_queue.changed_at.unwrap_or(sub.created_at),
            ready: view.ready + overdue,
            delayed: view.scheduled - backing_off,
            not_visible: view.in_flight - overdue + backing_off,
            oldest_ready_ms: view.oldest_ready_ms,
            max_age_ms: sub.config.max_age_ms,
            sources,
        })
    }

    /// Returns whether a subscription is an SQS dead-letter queue that holds nothing but dead letters. Those need no
    /// consumer, and are reported as a problem of the queues in which they failed.
    pub(super) fn only_stores_dead_letters(&self, sub: &Subscription) -> bool {
        &*sub.name == SQS_SUBSCRIPTION
            && self.topics.get(&sub.topic).is_some_and(|topic| {
                !topic.sources.is_empty() && sub.backlog(topic.next) <= topic.dead_letters.len()
            })
    }

    /// Returns the names, in order, of the topics after `after` that start with `prefix` and have this subscription.
    pub fn topics_with<'a>(
        &'a self,
        subscription: &'a str,
        prefix: &'a str,
        after: Option<&'a str>,
    ) -> impl Iterator<Item = &'a str> {
        let from =
            after.filter(|after| *after >= prefix).map_or(Bound::Included(prefix), Bound::Excluded);
        let names = self.topics.names_from(from);
        names
            .take_while(move |(name, _)| name.starts_with(prefix))
            .filter(move |(_, id)| self.subscription_id(**id, subscription).is_some())
            .map(|(name, _)| &**name)
    }

    /// Returns each setting that is stored but has no effect, as (topic, setting).
    pub fn unenforced_settings(&self) -> impl Iterator<Item = (&str, &str)> {
        self.subscriptions.values().flat_map(|sub| {
            let from = (Bound::Included(UNENFORCED_PREFIX), Bound::Unbounded);
            let labels = sub.sqs_queue.labels.range::<str, _>(from);
            let settings = labels.map_while(|(key, _)| key.strip_prefix(UNENFORCED_PREFIX));
            settings.filter_map(|setting| Some((&*self.topics.get(&sub.topic)?.name, setting)))
        })
    }
}
