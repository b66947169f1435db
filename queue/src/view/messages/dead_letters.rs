//! Queries about dead letters and redriven messages.

use std::collections::BTreeSet;
use std::sync::Arc;

use millpond_protocol::control::{DeadFilter, RedriveTarget};
use millpond_protocol::{Offset, Timestamp, TopicId};

use crate::limits::DEAD_SCAN_MAX;
use crate::queue::Queue;
use crate::state::dead_letter::{DeadLetter, DeadLetterMatcher};
use crate::state::topic::Topic;
use crate::view::backlog::dead;

/// A page of dead letters, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeadPage {
    pub letters: Vec<(Offset, DeadLetter)>,
    /// The offset at which the next page starts.
    pub next: Offset,
    pub more: bool,
}

/// The dead letters that a deleted subscription has left.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Orphans {
    pub topic: Arc<str>,
    pub subscription: Arc<str>,
    pub count: u64,
}

impl Queue {
    /// Returns the number of dead letters of all subscriptions of a topic.
    #[must_use]
    pub fn dead_letter_count(&self, topic: TopicId) -> u64 {
        let topic = self.topics.get(&topic).into_iter();
        let subs = topic.flat_map(|topic| self.subscriptions_of(topic));
        subs.map(dead).sum()
    }

    /// Returns the topic that holds this subscription's dead letters. It also finds those of a deleted subscription,
    /// unless the subscription was recreated and has dead letters of its own.
    #[must_use]
    pub fn dead_topic(&self, topic: &str, subscription: &str) -> Option<TopicId> {
        // With a dot in the name, the default topic would be that of another topic's subscription.
        millpond_protocol::name::check_subscription(subscription).ok()?;
        let name = millpond_protocol::name::default_dead_letter(topic, subscription);
        let default = self.topic_id(&name);
        let id = self.topic_id(topic);
        let id = id.and_then(|topic| self.subscription_id(topic, subscription));
        let overrides = match id.and_then(|id| self.subscriptions.get(&id)) {
            Some(sub) if dead(sub) > 0 => return sub.dead_topic,
            Some(sub) => sub.dead_topic,
            None => default,
        };
        self.topic_of_orphans(topic, subscription, default).or(overrides)
    }

    /// Returns the deleted subscriptions that still have dead letters.
    pub fn orphans(&self) -> impl Iterator<Item = Orphans> {
        let topics = self.topics.values().filter(|topic| self.may_have_orphans(topic));
        let sources = topics.flat_map(|topic| topic.dead_letters.sources());
        sources.filter(|(id, _)| !self.subscriptions.contains_key(id)).map(|(_, source)| Orphans {
            topic: source.topic.clone(),
            subscription: source.subscription.clone(),
            count: source.count,
        })
    }

    /// Returns a topic that holds dead letters of a deleted subscription. Its default dead-letter topic is searched
    /// first.
    fn topic_of_orphans(
        &self,
        topic: &str,
        subscription: &str,
        default: Option<TopicId>,
    ) -> Option<TopicId> {
        let first = default.and_then(|id| self.topics.get(&id));
        let mut topics = first.into_iter().chain(self.topics.values());
        let has_them = |dead: &&Topic| {
            let mut sources = dead.dead_letters.sources_named(topic, subscription);
            self.may_have_orphans(dead) && sources.next().is_some()
        };
        topics.find(has_them).map(|dead| dead.id)
    }

    /// Returns the names of the topics whose dead letters are in this topic, or are sent to it.
    #[must_use]
    pub fn dead_letter_sources(&self, id: TopicId) -> BTreeSet<Arc<str>> {
        let Some(dead) = self.topics.get(&id) else {
            return Default::default();
        };
        let linked = dead.sources.iter();
        let linked = linked.filter_map(|id| self.topics.get(&self.subscriptions.get(id)?.topic));
        let mut names: BTreeSet<_> = linked.map(|topic| topic.name.clone()).collect();
        if self.may_have_orphans(dead) {
            names.extend(dead.dead_letters.sources().map(|(_, source)| source.topic.clone()));
        }
        names
    }

    /// Returns whether the topic has dead letters that none of its source subscriptions accounts for.
    pub(super) fn may_have_orphans(&self, dead: &Topic) -> bool {
        let sources = dead.sources.iter();
        let sources = sources.filter_map(|id| self.subscriptions.get(id));
        let known: u64 = sources.map(|sub| sub.dead.len()).sum();
        dead.dead_letters.len() != known
    }

    /// Returns whether dead letters match the filter but none of them can be redriven, because their source
    /// subscription or topic was deleted. Recreating it with the same name does not restore the source.
    #[must_use]
    pub fn are_orphans(
        &self,
        dead: TopicId,
        topic: &str,
        subscription: &str,
        filter: &DeadFilter,
        target: RedriveTarget,
    ) -> bool {
        let Some(dead) = self.topics.get(&dead) else {
            return false;
        };
        let is_gone = |topic, subscription| match target {
            RedriveTarget::Subscription => !self.subscriptions.contains_key(&subscription),
            RedriveTarget::Topic => !self.topics.contains_key(&topic),
        };
        let sources = dead.dead_letters.sources_named(topic, subscription);
        let gone = Vec::from_iter(sources.map(|(id, source)| is_gone(source.topic_id, id)));
        if !gone.contains(&true) {
            return false;
        }
        // Of very many dead letters none is read. If some source is left, the bulk action skips the others' dead letters.
        if filter.offsets.is_empty() && dead.dead_letters.len() > DEAD_SCAN_MAX as u64 {
            return !gone.contains(&false);
        }
        let matcher = DeadLetterMatcher::new(topic, subscription, filter);
        let mut letters = matcher.select(&dead.dead_letters).peekable();
        letters.peek().is_some()
            && letters.all(|(_, letter)| is_gone(letter.source, letter.subscription_id))
    }

    /// Returns a page of the dead letters of (`topic`, `subscription`) in `dead`, starting at `from`. A page may be
    /// short or empty although `more` is set.
    #[must_use]
    pub fn dead_letters(
        &self,
        dead: TopicId,
        topic: &str,
        subscription: &str,
        from: Offset,
        limit: usize,
    ) -> DeadPage {
        let mut page = DeadPage { next: from, ..DeadPage::default() };
        let Some(dead) = self.topics.get(&dead) else {
            return page;
        };
        for (scanned, (offset, letter)) in dead.dead_letters.range(from.0..).enumerate() {
            if page.letters.len() == limit || scanned == DEAD_SCAN_MAX {
                page.next = Offset(offset);
                page.more = true;
                return page;
            }
            if letter.belongs_to(topic, subscription) {
                page.letters.push((Offset(offset), letter.into_owned()));
            }
        }
        page.next = Offset(dead.next).max(from);
        page
    }

    /// Returns the first dead letter, or message redriven to the topic, that arrived at or after `time`. The log cannot
    /// find these, because it has no publish record for them in this topic. A redriven message may have arrived up to a
    /// second before `time`.
    #[must_use]
    pub fn reference_at(&self, topic: TopicId, time: Timestamp) -> Option<Offset> {
        let topic = self.topics.get(&topic)?;
        let before = Timestamp(time.0.saturating_sub(1));
        let from = topic.index.older_end(before, 0, topic.next);
        let mut letters = topic.dead_letters.range(from..);
        let letter = letters.find(|(_, letter)| letter.dead_at >= time);
        let alias = topic.aliases.first_in(from..);
        let offsets = [letter.map(|(at, _)| at), alias];
        offsets.into_iter().flatten().min().map(Offset)
    }
}
