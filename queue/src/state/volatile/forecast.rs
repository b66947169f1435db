//! The exact effect of a commit group on the counters of a recovery hint, known before the group is applied.

use std::collections::{BTreeMap, BTreeSet};

use millpond_protocol::{ProducerKey, Sequence, TopicId};

use crate::record::RecoveryHint;
use crate::state::topic::usage::Usage;

/// The messages that a group is certain to append. [`Queue::forecast`](crate::Queue::forecast) adds a record to it.
#[derive(Debug, Default)]
pub struct Forecast {
    pub(crate) appended: BTreeMap<TopicId, Usage>,
    pub(crate) last_sequences: BTreeMap<ProducerKey, Sequence>,
    /// The digests of the keys that the messages will claim.
    pub(crate) claims: BTreeSet<(TopicId, u128)>,
}

impl Forecast {
    /// Turns a hint of the state before this group into one of the state after it.
    ///
    /// A topic's `first` stays. It may then be too low, which only keeps finished messages after a salvage.
    pub fn advance(&self, hint: &mut RecoveryHint<'_>) {
        for topic in &mut hint.topics {
            if let Some(appended) = self.appended.get(&topic.topic) {
                topic.next.0 += appended.messages;
                topic.bytes += appended.bytes;
            }
        }
        for producer in &mut hint.producers {
            if let Some(last) = self.last_sequences.get(&producer.producer) {
                producer.last = *last;
            }
        }
    }
}
