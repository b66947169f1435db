//! Counts the consumers that read each topic from the log, so that several of them can share the page cache.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use millpond_protocol::TopicId;
use parking_lot::Mutex;

/// The number of readers of each topic that has any. Clones share the counts.
#[derive(Clone, Default)]
pub(super) struct BacklogReaders(Arc<Mutex<BTreeMap<TopicId, usize>>>);

/// Counts as one reader of its topic until it is dropped.
pub(super) struct BacklogReader {
    all: BacklogReaders,
    pub topic: TopicId,
}

impl BacklogReaders {
    pub fn join(&self, topic: TopicId) -> BacklogReader {
        *self.0.lock().entry(topic).or_default() += 1;
        BacklogReader { all: self.clone(), topic }
    }

    pub fn has_several(&self, topic: TopicId) -> bool {
        self.0.lock().get(&topic).is_some_and(|&count| count > 1)
    }
}

impl Drop for BacklogReader {
    fn drop(&mut self) {
        let mut counts = self.all.0.lock();
        if let Entry::Occupied(mut count) = counts.entry(self.topic) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}
