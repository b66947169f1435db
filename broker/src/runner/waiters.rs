//! The requests that wait for a message to be finished, or for one with a certain key to arrive.
//!
//! A request starts to watch on the shard thread, in the query that finds it has to wait, so it misses no change. A
//! round then costs a search for each finished run, however many wait. A wake-up only means "look again".

use std::collections::BTreeMap;
use std::ops::RangeBounds;
use std::sync::Arc;

use millpond_protocol::{MessageView, Offset, TopicId};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use xxhash_rust::xxh3::xxh3_64;

use crate::shard::Round;

/// Maximum number of waiting requests: half of the default `api.max_connections`, which leaves room for workers.
const WAITERS_MAX: usize = 5_000;

#[derive(Clone, Default)]
pub(crate) struct Waiters(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    /// The number tells apart the requests that wait for the same thing.
    senders: BTreeMap<(Awaited, u64), oneshot::Sender<()>>,
    next_number: u64,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Awaited {
    Finish(TopicId, Offset),
    /// The hash of a key, in any topic, because the right one may not exist yet.
    Arrival(u64),
}

/// A place among the waiters, which is given up when this is dropped.
pub(crate) struct Watch {
    waiters: Waiters,
    entry: (Awaited, u64),
    woken: oneshot::Receiver<()>,
}

impl Awaited {
    pub fn arrival(key: &[u8]) -> Self {
        Self::Arrival(xxh3_64(key))
    }
}

impl Waiters {
    /// Starts to watch, unless too many requests wait. Call it on the shard thread.
    pub fn watch(&self, awaited: Awaited) -> Option<Watch> {
        let mut table = self.0.lock();
        if table.senders.len() >= WAITERS_MAX {
            return None;
        }
        table.next_number += 1;
        let (entry, (sender, woken)) = ((awaited, table.next_number), oneshot::channel());
        table.senders.insert(entry, sender);
        Some(Watch {
            waiters: self.clone(),
            entry,
            woken,
        })
    }

    /// Wakes the requests that the records of a round may concern.
    pub fn wake(&self, round: Round<'_>) {
        let mut table = self.0.lock();
        let is_complete = round.queue.report_finishes(|topic, offsets| {
            let at = |offset| (Awaited::Finish(topic, Offset(offset)), 0);
            table.wake(at(offsets.start)..at(offsets.end));
        });
        let has_all_keys = round.queue.report_coalesced_keys(|key| table.wake_for(key));
        if !is_complete || !has_all_keys {
            table.senders.clear();
        }
        let last = table.senders.keys().next_back();
        if !matches!(last, Some((Awaited::Arrival(_), _))) {
            return;
        }
        for batch in round.appended {
            let mut rest = &batch.messages[..];
            while let Ok((message, after)) = MessageView::split(rest) {
                if let Some(key) = message.idempotency_key() {
                    table.wake_for(key.bytes);
                }
                rest = after;
            }
        }
    }
}

impl Table {
    fn wake_for(&mut self, key: &[u8]) {
        let arrival = Awaited::arrival(key);
        self.wake((arrival, 0)..=(arrival, u64::MAX));
    }

    fn wake(&mut self, entries: impl RangeBounds<(Awaited, u64)> + Clone) {
        while let Some((&entry, _)) = self.senders.range(entries.clone()).next() {
            self.senders.remove(&entry);
        }
    }
}

impl Watch {
    pub fn is_woken(&self) -> bool {
        !self.waiters.0.lock().senders.contains_key(&self.entry)
    }

    pub async fn woken(&mut self) {
        // Dropping the sender is the signal.
        let _ = (&mut self.woken).await;
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.waiters.0.lock().senders.remove(&self.entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_waiters_are_limited_and_one_that_leaves_frees_its_place() {
        let waiters = Waiters::default();
        let watch = || waiters.watch(Awaited::arrival(b"k"));
        let mut all = Vec::from_iter(std::iter::from_fn(watch));
        assert_eq!(all.len(), WAITERS_MAX);
        all.pop();
        assert!(watch().is_some());
        all.clear();
        assert!(waiters.0.lock().senders.is_empty());
    }
}
