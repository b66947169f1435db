//! Hands the figures of all topics and subscriptions to the broker's statistics, a slice at a time.
//!
//! Collecting resets only volatile tallies, so it is no change of the state.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use millpond_protocol::call::Figures;
use millpond_protocol::{SubscriptionId, Timestamp, TopicId};

use crate::queue::Queue;
use crate::state::volatile::histogram::Histograms;
use crate::state::volatile::tally::Flow;
use crate::view::backlog::{ScanBudget, oldest_ready_ms};

/// A slice ends with the topic at which it has visited this many topics and subscriptions.
const SLICE_VISITS: usize = 256;

/// A subscription, or without one the publishes to a topic.
pub type StatsSource = (TopicId, Option<SubscriptionId>);

/// The figures of some topics since they were last collected.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct StatsSlice {
    /// Sources without any event or backlog are left out.
    pub rows: Vec<(StatsSource, Figures)>,
    /// The distributions of the rows that have durations.
    pub histograms: BTreeMap<StatsSource, Histograms>,
    /// The subscriptions whose ledgers have changed.
    pub flows: Vec<(SubscriptionId, Flow)>,
    /// Where the next slice starts, unless this is the last one.
    pub next: Option<TopicId>,
    /// Whether the figures are worthless, because the state was recovered or replaced after the last collection began.
    pub is_first: bool,
}

impl Queue {
    /// Returns the timestamp of the last applied record.
    #[must_use]
    pub fn last_applied_at(&self) -> Timestamp {
        self.last
    }

    /// Returns the time from which the counters and the tasks' figures count.
    #[must_use]
    pub fn counted_since(&self) -> Option<Timestamp> {
        self.stats.counted_since
    }

    /// Returns the topics whose names are wanted.
    pub fn topic_ids_where(&self, is_wanted: impl Fn(&str) -> bool) -> BTreeSet<TopicId> {
        let wanted = self.topics.names_from(Bound::Unbounded).filter(|(name, _)| is_wanted(name));
        wanted.map(|(_, id)| *id).collect()
    }

    /// Returns the next slice of a collection, which begins with `from` set to `None`.
    pub fn collect_stats(&mut self, from: Option<TopicId>, now: Timestamp) -> StatsSlice {
        let mut slice = StatsSlice { is_first: !self.stats.was_collected, ..StatsSlice::default() };
        self.stats.was_collected |= from.is_none();
        let mut visits = 0;
        for (id, topic) in self.topics.range_mut(from.unwrap_or_default()..) {
            if visits >= SLICE_VISITS {
                slice.next = Some(*id);
                break;
            }
            visits += 1 + topic.subscriptions.len();
            let before = std::mem::replace(&mut topic.collected_to, topic.next);
            // A dead letter is counted where it died.
            if !topic.is_dead_letter {
                let mut figures = Figures::default();
                figures.published = topic.next.saturating_sub(before);
                slice.rows.push(((*id, None), figures));
            }
            for sub in topic.subscriptions.values() {
                if let Some(sub) = self.subscriptions.get_mut(sub) {
                    let (mut figures, histograms) = sub.tally.take(sub.counters);
                    if histograms != Histograms::default() {
                        slice.histograms.insert((*id, Some(sub.id)), histograms);
                    }
                    let flow = sub.ledger.as_ref().map(|it| sub.tally.take_flow(it, topic.next));
                    if let Some(flow) = flow.filter(|it| *it != Flow::default()) {
                        slice.flows.push((sub.id, flow));
                    }
                    figures.backlog = sub.backlog(topic.next);
                    slice.rows.push(((*id, Some(sub.id)), figures));
                }
            }
        }
        slice.rows.retain(|row| row.1 != Figures::default());
        let mut budget = ScanBudget::default();
        for ((topic, sub), figures) in &mut slice.rows {
            if figures.backlog > 0
                && let Some(sub) = sub.and_then(|id| self.subscriptions.get(&id))
                && let Some(topic) = self.topics.get(topic)
            {
                figures.oldest_ready_ms = oldest_ready_ms(sub, topic, now, &mut budget);
            }
        }
        slice
    }
}
