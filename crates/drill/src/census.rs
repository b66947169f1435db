//! Counts the lost and duplicated messages of a finished history that the [`Recorder`](crate::recorder::Recorder) wrote.
//!
//! The oracle checks far more, but stops after a few violations. The census gives the totals.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use crate::history::{Event, History, SettleKind, TopicNo};

/// The fate of the messages of a run.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Census {
    /// Messages whose publish was acknowledged.
    pub acknowledged: u64,
    /// Acknowledged messages that are not stored at the end. In a topic that reclaims finished messages, one that
    /// reached a consumer is not lost.
    pub lost: u64,
    /// Messages that were seen at more than one offset.
    pub duplicated: u64,
    /// Deliveries of a message that a consumer had already acked or read. At-least-once delivery allows them.
    pub redelivered: u64,
}

impl Census {
    /// Returns `None` if the history has no final state.
    pub fn of(history: &History) -> Option<Self> {
        let end = history.events.iter().rev().find_map(|event| match event {
            Event::End(end) => Some(end),
            _ => None,
        })?;
        let mut acknowledged = BTreeMap::<u64, TopicNo>::new();
        let mut delivered = BTreeSet::new();
        let mut processed = BTreeSet::new();
        // Each message's digest, with every offset at which it was seen.
        let mut sightings = BTreeSet::new();
        let mut redelivered = 0;
        for event in &history.events {
            match event {
                Event::Accepted { topic, messages, .. } => {
                    for ack in messages {
                        acknowledged.insert(ack.digest, *topic);
                        sightings.extend(ack.offset.map(|offset| (ack.digest, offset)));
                    }
                }
                Event::Delivered(delivery) => {
                    delivered.extend(delivery.digest);
                    sightings.extend(delivery.digest.map(|digest| (digest, delivery.offset)));
                    let message = (delivery.sub, delivery.offset);
                    redelivered += u64::from(processed.contains(&message));
                    if history.subs[delivery.sub].is_stream {
                        processed.insert(message);
                    }
                }
                Event::SettleTaken { sub, items, .. } => {
                    let acks = items.iter().filter(|item| item.how == SettleKind::Ack);
                    processed.extend(acks.map(|item| (*sub, item.offset)));
                }
                Event::Started { topics, .. } => {
                    let found = topics.iter().flat_map(|topic| &topic.messages);
                    sightings.extend(found.map(|seen| (seen.digest, seen.offset)));
                }
                _ => {}
            }
        }
        let mut stored = BTreeSet::new();
        for seen in end.topics.iter().flat_map(|topic| &topic.messages) {
            stored.insert(seen.digest);
            sightings.insert((seen.digest, seen.offset));
        }
        let is_lost = |(digest, topic): &(&u64, &TopicNo)| {
            let may_be_reclaimed = !history.topics[**topic].keeps_all && delivered.contains(digest);
            !stored.contains(digest) && !may_be_reclaimed
        };
        let is_duplicated = |digest: &&u64| {
            let mut offsets = sightings.range((**digest, 0)..=(**digest, u64::MAX));
            offsets.nth(1).is_some()
        };
        Some(Self {
            acknowledged: acknowledged.len() as u64,
            lost: acknowledged.iter().filter(is_lost).count() as u64,
            duplicated: acknowledged.keys().filter(is_duplicated).count() as u64,
            redelivered,
        })
    }
}
