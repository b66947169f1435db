//! [`Topics`], the table of all topics.
//!
//! Invariants: `by_name` lists exactly the topics in `all`, and `next_id` never falls.

use std::collections::BTreeMap;
use std::ops::{Bound, Deref, Index, RangeBounds};
use std::sync::Arc;

use millpond_protocol::TopicId;

use crate::state::topic::Topic;

/// Dereferences to the map of the topics, for reading. Only the methods here add or remove one.
#[derive(Debug)]
pub struct Topics {
    /// Boxed, because ascending IDs leave every node of the tree half empty, and a topic is large.
    all: BTreeMap<TopicId, Box<Topic>>,
    by_name: BTreeMap<Arc<str>, TopicId>,
    next_id: TopicId,
}

impl Topics {
    pub fn new() -> Self {
        Self { all: BTreeMap::new(), by_name: BTreeMap::new(), next_id: TopicId(1) }
    }

    pub fn insert(&mut self, topic: Topic) {
        self.by_name.insert(topic.name.clone(), topic.id);
        self.all.insert(topic.id, Box::new(topic));
    }

    pub fn remove(&mut self, id: TopicId) -> Option<Topic> {
        let topic = self.all.remove(&id)?;
        self.by_name.remove(&topic.name);
        Some(*topic)
    }

    /// Ensures that no new topic gets an ID below `end`.
    pub fn skip_ids_below(&mut self, end: u32) {
        self.next_id = self.next_id.max(TopicId(end));
    }

    pub fn get_mut(&mut self, id: &TopicId) -> Option<&mut Topic> {
        self.all.get_mut(id).map(Box::as_mut)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut Topic> {
        self.all.values_mut().map(Box::as_mut)
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&TopicId, &mut Topic)> {
        self.all.iter_mut().map(|(id, topic)| (id, &mut **topic))
    }

    pub fn range_mut(
        &mut self,
        ids: impl RangeBounds<TopicId>,
    ) -> impl Iterator<Item = (&TopicId, &mut Topic)> {
        self.all.range_mut(ids).map(|(id, topic)| (id, &mut **topic))
    }

    pub fn get(&self, id: &TopicId) -> Option<&Topic> {
        self.all.get(id).map(Box::as_ref)
    }

    pub fn values(&self) -> impl Iterator<Item = &Topic> + Clone {
        self.all.values().map(Box::as_ref)
    }

    pub fn next_id(&self) -> TopicId {
        self.next_id
    }

    pub fn id_of(&self, name: &str) -> Option<TopicId> {
        self.by_name.get(name).copied()
    }

    /// Returns the names from `start` on in alphabetical order, each with its topic.
    pub fn names_from<'a>(
        &'a self,
        start: Bound<&str>,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a TopicId)> + use<'a> {
        self.by_name.range::<str, _>((start, Bound::Unbounded))
    }
}

impl Deref for Topics {
    type Target = BTreeMap<TopicId, Box<Topic>>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl Index<&TopicId> for Topics {
    type Output = Topic;

    fn index(&self, id: &TopicId) -> &Topic {
        &self.all[id]
    }
}
