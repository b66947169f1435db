//! The requests that wait for a message to be finished, or for one with a certain key to arrive.
//!
//! A request starts to watch on the shard thread, in the query that finds it has to wait, so it misses no change. A
//! round then costs a search for each finished run, however many wait. A wake-up only means "look again".

use std::collections::BTreeMap;
use std::ops::RangeBounds;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use millpond_protocol::{MessageView, Offset, SubscriptionId, TopicId};
use millpond_queue::Queue;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use xxhash_rust::xxh3::xxh3_64;

use crate::shard::Round;

/// Maximum number of awaited messages, over all requests.
const WAITERS_MAX: usize = 100_000;

#[derive(Clone, Default)]
pub(crate) struct Waiters(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    /// The number tells apart the requests that wait for the same thing.
    senders: BTreeMap<(Awaited, u64), oneshot::Sender<()>>,
    next_number: u64,
    /// The queue subscriptions that each watched topic had. A change to them, or the topic's deletion, wakes its waiters.
    shapes: BTreeMap<TopicId, Option<Vec<SubscriptionId>>>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Awaited {
    Finish(TopicId, Offset),
    /// The hash of a key, in any topic, because the right one may not exist yet.
    Arrival(u64),
}

/// A place among the waiters, which is given up when this is dropped. It completes when it is woken.
pub(crate) struct Watch {
    waiters: Waiters,
    entry: (Awaited, u64),
    woken: oneshot::Receiver<()>,
}

impl Awaited {
    fn arrival(key: &[u8]) -> Self {
        Self::Arrival(xxh3_64(key))
    }
}

impl Waiters {
    /// Starts to watch for the end of a message, unless too many are awaited.
    pub fn watch_finish(&self, queue: &Queue, topic: TopicId, offset: Offset) -> Option<Watch> {
        let shape = || shape_of(queue, topic);
        self.0.lock().shapes.entry(topic).or_insert_with(shape);
        self.watch(Awaited::Finish(topic, offset))
    }

    /// Starts to watch for a message with this key, unless too many are awaited.
    pub fn watch_arrival(&self, key: &[u8]) -> Option<Watch> {
        self.watch(Awaited::arrival(key))
    }

    fn watch(&self, awaited: Awaited) -> Option<Watch> {
        let mut table = self.0.lock();
        if table.senders.len() >= WAITERS_MAX {
            return None;
        }
        table.next_number += 1;
        let entry = (awaited, table.next_number);
        let (sender, woken) = oneshot::channel();
        table.senders.insert(entry, sender);
        Some(Watch { waiters: self.clone(), entry, woken })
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
        if round.queue.report_new_shape() {
            table.wake_changed_topics(round.queue);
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
    fn wake_changed_topics(&mut self, queue: &Queue) {
        let mut shapes = std::mem::take(&mut self.shapes);
        shapes.retain(|&topic, shape| {
            let at = |end| (Awaited::Finish(topic, Offset(end)), end);
            let entries = at(0)..=at(u64::MAX);
            if *shape != shape_of(queue, topic) {
                self.wake(entries.clone());
            }
            self.senders.range(entries).next().is_some()
        });
        self.shapes = shapes;
    }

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

/// Returns the queue subscriptions of a topic, or `None` if it does not exist.
fn shape_of(queue: &Queue, topic: TopicId) -> Option<Vec<SubscriptionId>> {
    let names = queue.queue_subscription_names(topic);
    let ids = names.filter_map(|name| queue.subscription_id(topic, name));
    queue.name_of_topic(topic).map(|_| ids.collect())
}

impl Watch {
    pub fn is_woken(&mut self) -> bool {
        self.woken.try_recv() != Err(oneshot::error::TryRecvError::Empty)
    }
}

impl Future for Watch {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        // Dropping the sender is the signal.
        Pin::new(&mut self.woken).poll(context).map(drop)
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
