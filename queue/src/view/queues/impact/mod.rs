//! Counts the messages that a purge, a deletion, a seek or an update would affect.
//!
//! The counts mirror the rules in `apply/` and `dispatch/timer_handlers.rs` and never influence them. `survey.rs` reads
//! the rows that they depend on. The rest is arithmetic on sets, which takes a step for each 4,096 offsets.

mod seek;
mod survey;

use std::ops::Range;

use millpond_protocol::call::Impact;
use millpond_protocol::control::DeadFilter;
use millpond_protocol::message::PLAIN_BYTES;
use millpond_protocol::policy::{OnLimit, SubscriptionPatch, TopicPatch};
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{
    SubscriptionConfig, SubscriptionId, Timestamp, TopicConfig, TopicId, WireError,
};

use self::survey::Facts;
pub use self::survey::Survey;
use crate::queue::Queue;
use crate::record::{BulkRecord, Keep, Record, Rules};
use crate::rules::capacity::eviction::Eviction;
use crate::state::dead_letter::DeadLetterMatcher;
use crate::state::offsets::set::OffsetSet;
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;
use crate::state::topic::usage::Usage;

impl Queue {
    /// Returns the messages that applying `record` at `now` would affect. Leaves the state unchanged.
    ///
    /// # Errors
    /// Fails with the error with which `apply` would refuse an update.
    pub fn preview(&mut self, record: &Record<'_>, now: Timestamp) -> Result<Impact, WireError> {
        self.surveyed_preview(record, None, now)
    }

    /// Like [`Self::preview`], for a record that is about to be applied. The counts of one that is refused mean nothing.
    pub fn impact(&mut self, record: &Record<'_>, now: Timestamp) -> Impact {
        self.surveyed_impact(record, None, now)
    }

    /// Like [`Self::preview`], but reads no rows if it is given the record's complete survey.
    ///
    /// # Errors
    /// Fails with the error with which `apply` would refuse an update.
    pub fn surveyed_preview(
        &mut self,
        record: &Record<'_>,
        survey: Option<Survey>,
        now: Timestamp,
    ) -> Result<Impact, WireError> {
        self.check_update(record)?;
        Ok(self.surveyed_impact(record, survey, now))
    }

    /// Like [`Self::impact`], but reads no rows if it is given the record's complete survey.
    pub fn surveyed_impact(
        &mut self,
        record: &Record<'_>,
        survey: Option<Survey>,
        now: Timestamp,
    ) -> Impact {
        match record {
            Record::Bulk(
                BulkRecord::Begin(operation) | BulkRecord::Confirmed { operation, .. },
            ) => {
                return self.surveyed_impact(&operation.record(), survey, now);
            }
            // Its counts are in its outcome.
            Record::Redrive { .. } | Record::Edit(_) => return Impact::default(),
            _ => {}
        }
        let mut survey = survey.or_else(|| self.survey(record));
        if let Some(survey) = survey.as_mut().filter(|survey| !survey.is_complete()) {
            self.continue_survey(survey, usize::MAX, now);
        }
        let facts = survey.map(|survey| survey.facts).unwrap_or_default();
        let impact = match record.without_rules() {
            Record::TopicPurge { topic } => self.purge_impact(*topic),
            Record::TopicDelete { topic } => self.purge_impact(*topic).map(|mut impact| {
                impact.dead_letters_left = self.dead_letter_count(*topic);
                impact
            }),
            Record::TopicUpdate { topic, patch } => {
                let impact = self.topic_update_impact(*topic, patch, &facts, now);
                impact.map(|impact| self.with_unsubscribed_drops(*topic, record, impact))
            }
            Record::SubscriptionUpdate { subscription, patch } => {
                self.subscription_update_impact(*subscription, patch, record, &facts, now)
            }
            Record::SubscriptionSeek { subscription, to } => {
                self.seek_impact(*subscription, *to, Keep::Nothing, &facts, now)
            }
            Record::SubscriptionRewind { subscription, to, keep } => {
                self.seek_impact(*subscription, *to, *keep, &facts, now)
            }
            Record::SubscriptionDelete { subscription } => {
                self.unsubscribe_impact(*subscription, now)
            }
            Record::DeadPurge { topic, source_topic, subscription, filter } => {
                self.dead_purge_impact(*topic, source_topic, subscription, filter, &facts)
            }
            _ => None,
        };
        impact.unwrap_or_default()
    }

    /// Adds the backlog that an update drops by setting `drop_unsubscribed`.
    fn with_unsubscribed_drops(
        &self,
        id: TopicId,
        record: &Record<'_>,
        mut impact: Impact,
    ) -> Impact {
        if let Record::WithRules(with) = record
            && let (_, Rules::Topic(rules)) = with.parts()
            && rules.drop_unsubscribed == Some(true)
            && let Some(topic) = self.topics.get(&id)
            && topic.subscriptions.is_empty()
            && !topic.is_dead_letter
        {
            impact.dropped = self.unclaimed(topic, 0..topic.next).len();
            impact.removed = impact.removed.max(impact.dropped);
            impact.blocks_publishes = false;
        }
        impact
    }

    fn purge_impact(&self, id: TopicId) -> Option<Impact> {
        let topic = self.topics.get(&id)?;
        let mut unfinished = OffsetSet::default();
        for sub in self.subscriptions_of(topic) {
            unfinished.insert_gaps(&sub.done, sub.ack_floor..topic.next);
        }
        unfinished.insert_all(topic.returned.offsets(), 0);
        unfinished.insert_all(&self.unclaimed(topic, 0..topic.next), 0);
        // The topic's usage leaves out messages that were redriven at the first level, unless its retention keeps them.
        let uncounted_end = topic.replay_end(self.last).max(topic.first);
        let without_redriven = unfinished.count_between(0, uncounted_end);
        for sub in self.subscriptions_of(topic) {
            unfinished.insert_all(&sub.reopened, 0);
        }
        let redriven = unfinished.count_between(0, uncounted_end) - without_redriven;
        let mut impact = Impact::default();
        impact.removed = self.purge_count(topic) + redriven;
        impact.dropped = unfinished.len();
        Some(impact)
    }

    fn unsubscribe_impact(&self, id: SubscriptionId, now: Timestamp) -> Option<Impact> {
        let (sub, topic) = self.subscription_and_topic(id)?;
        let mut impact = Impact::default();
        impact.dropped = sub.backlog(topic.next);
        if topic.drops_unsubscribed() && topic.subscriptions.len() == 1 {
            impact.dropped += self.unclaimed(topic, 0..topic.next).len();
        } else if let Some(ledger) = &topic.ledger {
            let backlog = sub.unfinished(0..topic.next);
            let mut kept = sub.reopened.clone();
            kept.insert_all(sub.arrivals.offsets(), 0);
            kept.insert_difference(&backlog, &ledger.handled, ledger.head.floor..topic.next);
            impact.kept = kept.len();
        }
        // Once its last subscription is gone, a topic's TTL removes the dead letters that it had left alone.
        if let Some(ms) = topic.config.ttl_ms.filter(|_| topic.subscriptions.len() == 1) {
            let expired = 0..topic.index.older_end(now, ms, topic.next);
            let unclaimed = self.unclaimed(topic, expired);
            // Any other unclaimed message of that age has a longer TTL of its own, and stays.
            let others = difference(&unclaimed, topic.dead_letters.offsets());
            impact.dropped += unclaimed.len() - others.len();
        }
        impact.dead_letters_left = sub.dead.len();
        Some(impact)
    }

    fn dead_purge_impact(
        &self,
        dead: TopicId,
        topic: &str,
        subscription: &str,
        filter: &DeadFilter,
        facts: &Facts,
    ) -> Option<Impact> {
        let letters = &self.topics.get(&dead)?.dead_letters;
        let matching = if filter.reason.is_some() && filter.offsets.is_empty() {
            facts.letters.matching
        } else {
            DeadLetterMatcher::new(topic, subscription, filter).count(letters)
        };
        let mut impact = Impact::default();
        impact.removed = matching.min(filter.limit.unwrap_or(u64::MAX));
        Some(impact)
    }

    fn subscription_update_impact(
        &self,
        id: SubscriptionId,
        patch: &SubscriptionPatch,
        record: &Record<'_>,
        facts: &Facts,
        now: Timestamp,
    ) -> Option<Impact> {
        let (sub, topic) = self.subscription_and_topic(id)?;
        let config = sub.config.patched(patch);
        config.check().ok()?;
        let rules = updated_rules(sub, record);
        let mut affected = Affected::default();
        if let Some(lifetime) = Lifetime::of_subscription(&sub.config, &config) {
            let expired = 0..topic.index.older_end(now, lifetime.ms, topic.next);
            affected.expire(sub, &rules, expired.clone(), facts);
            affected.expire_waiting(expired, facts);
        }
        Some(affected.impact())
    }

    fn topic_update_impact(
        &mut self,
        id: TopicId,
        patch: &TopicPatch,
        facts: &Facts,
        now: Timestamp,
    ) -> Option<Impact> {
        let topic = self.topics.get_mut(&id)?;
        let config = topic.config.patched(patch);
        config.check().ok()?;
        // The rules for limits read the topic's configuration, so the new one is put in place while they are asked.
        let old = std::mem::replace(&mut topic.config, config);
        let impact = self.reconfigured_impact(id, &old, facts, now);
        self.topics.get_mut(&id)?.config = old;
        impact
    }

    /// Counts what a topic's configuration does to messages that the `old` one left alone.
    fn reconfigured_impact(
        &self,
        id: TopicId,
        old: &TopicConfig,
        facts: &Facts,
        now: Timestamp,
    ) -> Option<Impact> {
        let topic = self.topics.get(&id)?;
        let eviction = self.evicted(topic, facts);
        let evicted_end = eviction.end.max(topic.first);
        let ttl = Lifetime::of_topic(old, &topic.config);
        let expired = ttl.map(|ttl| evicted_end..topic.index.older_end(now, ttl.ms, topic.next));
        let mut affected = Affected::default();
        for sub in self.subscriptions_of(topic) {
            affected.evict(sub, topic, &eviction);
            if let Some(expired) = expired.clone() {
                affected.expire(sub, &sub.rules, expired, facts);
            }
        }
        if let Some(expired) = expired.clone() {
            affected.expire_waiting(expired, facts);
        }
        let evicted = topic.first..evicted_end;
        let Some(kept) = self.kept(id) else {
            // Without subscriptions there are no dead letters: evicted and expired messages are just removed.
            affected.dropped.insert_gaps(&topic.reclaimed, evicted);
            if let Some(expired) = expired {
                let mut spared = facts.own_ttls.clone();
                spared.insert_all(&topic.reclaimed, evicted_end);
                affected.dropped.insert_gaps(&spared, expired);
            }
            let mut impact = affected.impact();
            impact.removed = impact.dropped;
            if let Some(ledger) = &topic.ledger {
                impact.dropped = difference(&affected.dropped, &ledger.handled)
                    .count_between(ledger.head.floor, topic.next);
            }
            impact.blocks_publishes = self.blocks_publishes(topic);
            return Some(impact);
        };
        let unclaimed = self.unclaimed(topic, evicted);
        affected.dropped.insert_all(&unclaimed, 0);
        if let Some(expired) = expired {
            let mut alive = difference(&facts.own_ttls, &facts.past_own_ttl);
            alive.insert_all(topic.dead_letters.offsets(), 0);
            let unclaimed = self.unclaimed(topic, expired.clone());
            affected.dropped.insert_difference(&unclaimed, &alive, expired);
        }
        // Finished messages are removed once the retention or the limit no longer keeps them for replay.
        let removed_end = evicted_end.max(kept.min(topic.replay_end(now)));
        let mut impact = affected.impact();
        impact.removed = removed_end - topic.first - topic.reclaimed.count_between(0, removed_end);
        impact.blocks_publishes = self.blocks_publishes(topic);
        Some(impact)
    }

    fn evicted(&self, topic: &Topic, facts: &Facts) -> Evicted {
        if let Some(Eviction { end, returned, .. }) = self.whole_eviction(topic) {
            return Evicted { end, returned: Some(returned) };
        }
        let end = match topic.config.on_limit {
            OnLimit::RefusePublish => 0,
            OnLimit::DeadLetter | OnLimit::Drop => self.eviction_end(topic, &facts.returned),
        };
        Evicted { end, returned: None }
    }

    fn blocks_publishes(&self, topic: &Topic) -> bool {
        let smallest = Usage::of(1, PLAIN_BYTES as u64);
        self.check_capacity(topic, smallest).is_err()
    }
}

/// The messages that a topic's limit evicts.
struct Evicted {
    /// It can be below the topic's first offset.
    end: u64,
    /// The returned ones. If `None`, those below `end` stand in for them.
    returned: Option<Vec<(SubscriptionId, u64)>>,
}

/// A topic's TTL or a subscription's max age.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
struct Lifetime {
    ms: u64,
    /// True for a topic's TTL, which does not apply to messages that have their own.
    spares_own_ttl: bool,
}

/// The offsets that an update affects. Sets count a message once, however many subscriptions have it.
#[derive(Debug, Default)]
struct Affected {
    dropped: OffsetSet,
    dead_lettered: OffsetSet,
    expire_before_due: OffsetSet,
    depends_on_filter: bool,
}

impl Affected {
    /// Adds the unfinished messages of a subscription that the topic's limit evicts.
    fn evict(&mut self, sub: &Subscription, topic: &Topic, eviction: &Evicted) {
        let end = eviction.end;
        let evicted = match topic.config.on_limit {
            OnLimit::DeadLetter if sub.dead_topic.is_some() => &mut self.dead_lettered,
            _ => &mut self.dropped,
        };
        let trimmed_end = end.max(topic.first);
        if let Some(returned) = &eviction.returned {
            let offsets = sub.ack_floor..trimmed_end;
            evicted.insert_difference(
                &sub.unfinished(offsets.clone()),
                sub.arrivals.offsets(),
                offsets,
            );
            evicted.extend(
                returned.iter().filter_map(|(id, offset)| (*id == sub.id).then_some(*offset)),
            );
            self.depends_on_filter |=
                (end > 0 || !returned.is_empty()) && is_untested_below(sub, topic.next);
            return;
        }
        evicted.insert_gaps(&sub.done, sub.ack_floor..trimmed_end);
        let uncounted = difference(&sub.reopened, topic.returned.offsets());
        evicted.insert_difference(&sub.reopened, &uncounted, 0..end);
        self.depends_on_filter |= is_untested_below(sub, trimmed_end);
    }

    /// Adds a subscription's waiting messages among those that are `expired` under a shorter lifetime. `rules` are the
    /// subscription's after the update.
    fn expire(
        &mut self,
        sub: &Subscription,
        rules: &SubscriptionRules,
        expired: Range<u64>,
        facts: &Facts,
    ) {
        if !sub.is_queue() {
            return;
        }
        let mut spared = facts.spared.get(&sub.id).cloned().unwrap_or_default();
        // Leased messages do not expire.
        for run in sub.leases.between(expired.start, expired.end) {
            spared.insert_range(run.first, run.end);
        }
        spared.insert_within(&facts.own_ttls, expired.clone());
        spared.insert_within(&sub.done, expired.clone());
        self.depends_on_filter |= is_untested_below(sub, expired.end);
        let set = if rules.drop_expired == Some(true) {
            &mut self.dropped
        } else {
            &mut self.dead_lettered
        };
        set.insert_gaps(&spared, expired.start.max(sub.ack_floor)..expired.end);
    }

    /// Adds the redriven messages that a shorter lifetime kills, and the messages after the `expired` ones that will
    /// expire before they are due.
    fn expire_waiting(&mut self, expired: Range<u64>, facts: &Facts) {
        let of_redriven = &facts.of_redriven;
        self.dropped.insert_all(&of_redriven.dropped, 0);
        self.dead_lettered.insert_all(&of_redriven.dead_lettered, 0);
        let late = &mut self.expire_before_due;
        late.insert_all(&of_redriven.expire_before_due, 0);
        late.insert_all(&facts.due_too_late, expired.start.max(expired.end));
    }

    fn impact(&self) -> Impact {
        let mut impact = Impact::default();
        impact.dropped = self.dropped.len();
        impact.dead_lettered = self.dead_lettered.len();
        impact.expire_before_due = self.expire_before_due.len();
        impact.depends_on_filter = self.depends_on_filter;
        impact
    }
}

impl Lifetime {
    /// Returns a topic's new TTL, if it is shorter than the old one.
    fn of_topic(old: &TopicConfig, new: &TopicConfig) -> Option<Self> {
        let ms = shortened(old.ttl_ms, new.ttl_ms)?;
        let spares_own_ttl = true;
        Some(Self { ms, spares_own_ttl })
    }

    /// Returns a subscription's new max age, if it is shorter than the old one.
    fn of_subscription(old: &SubscriptionConfig, new: &SubscriptionConfig) -> Option<Self> {
        let ms = shortened(old.max_age_ms, new.max_age_ms)?;
        let spares_own_ttl = false;
        Some(Self { ms, spares_own_ttl })
    }

    /// Returns whether this lifetime ends for the message at `offset` no later than `due`.
    fn ends_before(self, topic: &Topic, offset: u64, due: Timestamp) -> bool {
        let is_spared = self.spares_own_ttl && topic.overrides_of(offset).expires_at.is_some();
        !is_spared && topic.index.reaches_age_at(offset, self.ms).is_some_and(|end| end <= due)
    }
}

/// Returns whether a subscription's filter has yet to test a message below `end`.
fn is_untested_below(sub: &Subscription, end: u64) -> bool {
    let Some((frontier, current)) = sub.frontier().zip(sub.rules.filter.as_ref()) else {
        return false;
    };
    let mut from = frontier;
    let earlier = sub.filters.earlier(frontier);
    earlier.chain([(u64::MAX, current)]).any(|(until, filter)| {
        let start = std::mem::replace(&mut from, until);
        start < end && !filter.is_empty()
    })
}

/// Returns the new lifetime if it is shorter than the old one. `None` means unlimited.
fn shortened(old_ms: Option<u64>, new_ms: Option<u64>) -> Option<u64> {
    new_ms.filter(|new_ms| old_ms.is_none_or(|old_ms| *new_ms < old_ms))
}

/// Returns a subscription's rules after the update in `record`.
fn updated_rules(sub: &Subscription, record: &Record<'_>) -> SubscriptionRules {
    if let Record::WithRules(with) = record
        && let Rules::Subscription(changes) = with.parts().1
    {
        return sub.rules.updated(changes);
    }
    sub.rules.clone()
}

/// Returns the offsets that are in `set` but not in `other`.
fn difference(set: &OffsetSet, other: &OffsetSet) -> OffsetSet {
    let mut difference = OffsetSet::default();
    difference.insert_difference(set, other, 0..set.end());
    difference
}
