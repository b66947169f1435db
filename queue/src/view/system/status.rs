//! Lists the topics and subscriptions of a status in slices, each of which takes a bounded amount of work.
//!
//! Records may be applied between two slices. Each row is then true of the moment of its own slice.

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

use millpond_protocol::control::{SubscriptionView, TopicView};
use millpond_protocol::{SubscriptionId, Timestamp};

use crate::queue::Queue;
use crate::view::backlog::ScanBudget;

/// The work after which a slice ends, in table operations.
const SLICE_WORK_MAX: u64 = 4_096;
/// The work of a row apart from its table operations. It includes the figures that the caller adds to it.
const ROW_WORK: u64 = 16;

/// The rows that have been listed so far, and the place at which to continue.
pub struct StatusRows {
    /// In name order.
    pub topics: Vec<TopicView>,
    /// In the order of their topics, and then in name order.
    pub subscriptions: Vec<SubscriptionView>,
    /// Whether there are more topics or subscriptions than may be listed.
    pub is_truncated: bool,
    rows_max: usize,
    /// The last topic that was listed or skipped.
    last: Option<Arc<str>>,
    /// Its subscriptions that have yet to be listed.
    pending: VecDeque<SubscriptionId>,
    topic_budget: ScanBudget,
    subscription_budget: ScanBudget,
}

impl StatusRows {
    /// Starts a list of at most `rows_max` topics, and as many subscriptions.
    #[must_use]
    pub fn new(rows_max: usize) -> Self {
        Self {
            topics: Vec::new(),
            subscriptions: Vec::new(),
            is_truncated: false,
            rows_max,
            last: None,
            pending: VecDeque::new(),
            topic_budget: ScanBudget::default(),
            subscription_budget: ScanBudget::default(),
        }
    }

    /// Leaves out `topic` and the topics before it, with their subscriptions.
    pub fn skip_through(&mut self, topic: &str) {
        self.last = Some(topic.into());
    }
}

impl Queue {
    /// Returns the topics that keep finished messages beyond their retention, each with the estimated bytes of those and
    /// of their results.
    pub fn history_sizes(&self) -> impl Iterator<Item = (&str, u64)> {
        let (results, _) = self.report_bytes();
        self.topics.values().filter_map(move |topic| {
            let count = Some(topic.remembered_beyond_retention()).filter(|count| *count > 0)?;
            let result_bytes = results.get(&topic.id).unwrap_or(&0) / topic.history_holders();
            let each = topic.finished_message_bytes() + result_bytes;
            Some((&*topic.name, count.saturating_mul(each)))
        })
    }

    /// Adds a slice of the topics for which `is_visible` holds, and of their subscriptions. Returns true once the list is
    /// complete.
    pub fn list_status_rows(
        &self,
        rows: &mut StatusRows,
        now: Timestamp,
        is_visible: impl Fn(&str) -> bool,
    ) -> bool {
        let last = rows.last.clone();
        let after = last.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut names = self.topics.names_from(after);
        let started = self.work();
        let mut own_work = 0;
        while own_work + (self.work() - started) < SLICE_WORK_MAX {
            if let Some(id) = rows.pending.pop_front() {
                // A scrape counts the runnable messages in the same slice.
                own_work += ROW_WORK + self.runnable_work(id);
                let view = self.budgeted_subscription_view(id, now, &mut rows.subscription_budget);
                rows.subscriptions.extend(view);
                continue;
            }
            let Some((name, id)) = names.next() else {
                return true;
            };
            let Some(topic) = self.topics.get(id).filter(|_| is_visible(name)) else {
                rows.last = Some(name.clone());
                own_work += 1;
                continue;
            };
            if rows.topics.len() == rows.rows_max {
                rows.is_truncated = true;
                return true;
            }
            rows.last = Some(name.clone());
            own_work += ROW_WORK;
            let view = self.budgeted_topic_view(*id, now, &mut rows.topic_budget);
            rows.topics.extend(view);
            let capacity = rows.rows_max - rows.subscriptions.len();
            rows.is_truncated |= topic.subscriptions.len() > capacity;
            let ids = topic.subscriptions.values().take(capacity);
            rows.pending.extend(ids);
        }
        false
    }
}
