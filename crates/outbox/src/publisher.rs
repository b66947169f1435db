//! Distributes a round's rows to their topics, and bounds the number of topics that the relay remembers.

use std::collections::{BTreeMap, HashMap, HashSet};

use futures_util::future::join_all;
use millpond_client::{Client, Message};
use serde::Serialize;
use tokio::time::Instant;

use crate::limits::{IDLE_PRODUCERS_MAX, WAITING_TOPICS_MAX};
use crate::row::{Outcome, Row, RowId};
use crate::topic::{Mode, Topic};

pub struct Publisher {
    client: Client,
    mode: Mode,
    topics: BTreeMap<String, Topic>,
}

/// A topic whose rows stay in the table through no fault of their own.
#[derive(Clone, Debug, Serialize)]
pub struct WaitingTopic {
    pub topic: String,
    pub error: String,
}

impl Publisher {
    pub const fn new(client: Client, mode: Mode) -> Self {
        Self { client, mode, topics: BTreeMap::new() }
    }

    /// Sends rows, with all their topics at once, and returns the outcomes that arrive within the round's time. A row
    /// that follows a failed one of its key is not sent.
    pub async fn publish(&mut self, rows: Vec<Row>) -> Vec<(RowId, Outcome)> {
        let now = Instant::now();
        let mut outcomes = Vec::with_capacity(rows.len());
        let mut batches: HashMap<String, Vec<(RowId, Message)>> = HashMap::new();
        let mut blocked = HashSet::new();
        for row in rows {
            if !blocked.is_empty() && row.lane().is_some_and(|lane| blocked.contains(&lane)) {
                continue;
            }
            if row.message.is_err() {
                blocked.extend(row.lane());
            }
            match row.message {
                Ok(message) => batches.entry(row.topic).or_default().push((row.id, message)),
                Err(reason) => outcomes.push((row.id, Outcome::failed(reason))),
            }
        }
        for name in batches.keys() {
            let new = || Topic::new(name.clone(), self.mode, now);
            self.topics.entry(name.clone()).or_insert_with(new);
        }
        let sends = self
            .topics
            .iter_mut()
            .filter_map(|(name, topic)| Some(topic.send(&self.client, batches.remove(name)?, now)));
        outcomes.extend(join_all(sends).await.into_iter().flatten());
        self.trim();
        outcomes
    }

    /// Returns the outcomes that have arrived since their rounds ended.
    pub fn collect(&mut self) -> Vec<(RowId, Outcome)> {
        let mut outcomes = Vec::new();
        for topic in self.topics.values_mut() {
            topic.collect(&mut outcomes);
        }
        outcomes
    }

    /// Forgets the waiting topics that had no rows in a round that started at `start` and saw the whole table.
    pub fn forget_emptied(&mut self, start: Instant) {
        self.topics.retain(|_, topic| {
            !topic.is_stalled() || topic.is_skipped(start) || topic.used_at >= start
        });
    }

    /// Returns the topics whose rows a round that starts at `now` must leave alone.
    pub fn skipped(&self, now: Instant) -> Vec<&str> {
        let skipped = self.topics.iter().filter(|(_, topic)| topic.is_skipped(now));
        skipped.map(|(name, _)| name.as_str()).collect()
    }

    pub fn waiting(&self) -> Vec<WaitingTopic> {
        let waiting = self.topics.iter().filter_map(|(name, topic)| {
            let error = topic.problem.as_ref()?.to_string();
            let topic = name.clone();
            Some(WaitingTopic { topic, error })
        });
        waiting.collect()
    }

    /// Returns true if a later round has results to collect or an attempt to repeat.
    pub fn is_unfinished(&self) -> bool {
        self.topics.values().any(Topic::is_unfinished)
    }

    /// Returns the memory that the messages in flight take.
    pub fn in_flight_bytes(&self) -> usize {
        self.topics.values().map(Topic::in_flight_bytes).sum()
    }

    /// Drops the topics that were used longest ago, if too many are idle or too many are waiting.
    fn trim(&mut self) {
        if self.topics.len() <= IDLE_PRODUCERS_MAX {
            return;
        }
        let settled = self.topics.iter().filter(|(_, topic)| topic.in_flight_bytes() == 0);
        let mut settled: Vec<_> = settled.collect();
        settled.sort_by_key(|(_, topic)| std::cmp::Reverse(topic.used_at));
        let (waiting, idle): (Vec<_>, Vec<_>) =
            settled.into_iter().partition(|(_, topic)| topic.is_stalled());
        let excess = waiting.into_iter().skip(WAITING_TOPICS_MAX);
        let excess = excess.chain(idle.into_iter().skip(IDLE_PRODUCERS_MAX));
        let excess: Vec<String> = excess.map(|(name, _)| name.clone()).collect();
        for name in excess {
            self.topics.remove(&name);
        }
    }
}
