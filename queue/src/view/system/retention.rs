//! Finds the data that compaction must keep.

use millpond_protocol::{Offset, TopicId};

use crate::ids::RecordId;
use crate::queue::Queue;

impl Queue {
    /// Returns whether the body published at this offset may still be read.
    #[must_use]
    pub fn is_live(&self, topic: TopicId, offset: Offset) -> bool {
        let kept = self.topics.get(&topic);
        kept.is_some_and(|kept| offset.0 >= kept.first || kept.remembers(offset.0))
            || self.pins.has_body((topic, offset))
    }

    /// Returns the topic's first offset. Earlier bodies may still be live through dead letters; see
    /// [`is_live`](Self::is_live).
    #[must_use]
    pub fn first_kept(&self, topic: TopicId) -> Offset {
        Offset(self.topics.get(&topic).map_or(u64::MAX, |topic| topic.first))
    }

    /// Returns whether this record holds the failure history of a dead letter or retry.
    #[must_use]
    pub fn record_is_pinned(&self, record_id: RecordId) -> bool {
        self.pins.has_record(record_id)
    }
}
