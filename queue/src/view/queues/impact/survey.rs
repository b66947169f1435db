//! Reads the table rows on which a count depends, in as many steps as the caller likes.
//!
//! A survey walks up a topic's offsets and turns the rows into sets of offsets, at a bit for each message. The count
//! itself then reads no row. It combines these sets with the subscriptions' current progress, so it misses only the rows
//! that changed behind the survey.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::ops::Range;

use millpond_protocol::call::Selection;
use millpond_protocol::policy::OnLimit;
use millpond_protocol::{SubscriptionId, Timestamp, TopicConfig, TopicId};

use super::{Affected, Lifetime, updated_rules};
use crate::queue::Queue;
use crate::record::{
    BulkRecord, CountedRedrive, EditRecord, Keep, LetterCounts, Record, StartPosition,
};
use crate::rules::admin::seek::Seek;
use crate::state::dead_letter::DeadLetterMatcher;
use crate::state::offsets::set::OffsetSet;
use crate::state::subscription::Subscription;
use crate::state::subscription::redelivery::NEVER;
use crate::state::topic::Topic;
use crate::state::topic::usage::Usage;

/// The progress of reading the rows for the counts of one record. See [`Queue::survey`].
#[derive(Debug)]
pub struct Survey {
    needs: Needs,
    /// The offsets whose rows are still to be read.
    left: Range<u64>,
    pub(super) facts: Facts,
}

/// The rows that a count depends on. Messages that come and go do not change this, but settings may.
#[derive(Debug, Default, PartialEq, Eq)]
struct Needs {
    topic: TopicId,
    returned: bool,
    own_ttls: bool,
    seek: Option<(SubscriptionId, StartPosition, Keep)>,
    /// A TTL or a max age that becomes shorter.
    lifetime: Option<Lifetime>,
    /// The one subscription that `lifetime` applies to, and whether it is going to drop expired messages.
    only: Option<(SubscriptionId, bool)>,
    /// The source topic, the subscription and the selection of the dead letters to count.
    letters: Option<(String, String, Selection)>,
}

/// The contents of the rows that have been read.
#[derive(Debug, Default)]
pub(super) struct Facts {
    /// For each step, its end and the sum of its redriven messages that the topic has trimmed.
    pub returned: Vec<(u64, Usage)>,
    /// The messages that have a TTL of their own, and those of them for which it has passed.
    pub own_ttls: OffsetSet,
    pub past_own_ttl: OffsetSet,
    /// The messages that are dead in the subscription.
    pub dead: OffsetSet,
    /// Its returned messages whose place in line is before the seek's target.
    pub returned_earlier: OffsetSet,
    /// Its messages before the target that the seek keeps for their due time.
    pub due_later: OffsetSet,
    /// Each subscription's messages that do not die of their age: the redriven ones, and those that a newer job replaces.
    pub spared: BTreeMap<SubscriptionId, OffsetSet>,
    /// The effect of the shorter lifetime on the redriven ones.
    pub of_redriven: Affected,
    /// The other retries, and the delayed messages, that are not due within the shorter lifetime.
    pub due_too_late: OffsetSet,
    pub letters: LetterCounts,
}

impl Survey {
    /// Returns whether all rows have been read.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.left.is_empty()
    }

    /// Returns whether both read the same rows. After a change of settings, a record may need a new survey.
    #[must_use]
    pub fn is_like(&self, other: &Self) -> bool {
        self.needs == other.needs
    }

    /// Returns the record that takes the place of one that starts a redrive, and spares `apply` the count.
    #[must_use]
    pub fn counted_redrive(&self, record: &Record<'_>) -> Option<Record<'static>> {
        if let Record::Edit(edit) = record
            && let EditRecord::StartBulkAction(plan) = &**edit
        {
            return Some(EditRecord::StartCounted(plan.clone(), self.facts.letters).into());
        }
        let &Record::Redrive { topic, ref filter, rate_per_s, target, .. } = record else {
            return None;
        };
        let (source_topic, subscription, _) = self.needs.letters.clone()?;
        Some(Record::Bulk(BulkRecord::Redrive(Box::new(CountedRedrive {
            topic,
            source_topic,
            subscription,
            filter: filter.clone(),
            rate_per_s,
            target,
            counts: self.facts.letters,
        }))))
    }
}

impl Queue {
    /// Begins a survey for the counts of `record`. Returns `None` if they depend on no rows, or on only a few.
    #[must_use]
    pub fn survey(&self, record: &Record<'_>) -> Option<Survey> {
        let needs = self.needs(record)?;
        let topic = self.topics.get(&needs.topic)?;
        let first = match needs.seek {
            Some((id, to, keep)) if !needs.returned => {
                let sub = self.subscriptions.get(&id)?;
                let kept = match keep {
                    Keep::DueFrom(_) => Some(sub.next_unfinished(0)),
                    Keep::Nothing | Keep::All => sub.arrivals.offsets().next_present(0),
                };
                topic.start_offset(to).min(kept.unwrap_or(u64::MAX))
            }
            _ => 0,
        };
        Some(Survey { needs, left: first..topic.next, facts: Facts::default() })
    }

    /// Reads about `rows_max` more rows of a survey.
    pub fn continue_survey(&self, survey: &mut Survey, rows_max: usize, now: Timestamp) {
        let Survey { needs, left, facts } = survey;
        let Some(topic) = self.topics.get(&needs.topic) else {
            left.start = left.end;
            return;
        };
        let end = offset_after(self.surveyed_keys(needs, topic, left.clone()), rows_max);
        let end = end.map_or(left.end, |end| end.max(left.start + 1));
        let offsets = std::mem::replace(&mut left.start, end)..end;
        self.read_facts(needs, topic, offsets.clone(), now, facts);
        if let Some(lifetime) = needs.lifetime {
            self.read_waiting(needs, topic, offsets, lifetime, now, facts);
        }
    }

    fn needs(&self, record: &Record<'_>) -> Option<Needs> {
        let mut needs = Needs::default();
        match record.without_rules() {
            Record::TopicUpdate { topic, patch } => {
                let old = &self.topics.get(topic)?.config;
                let config = old.patched(patch);
                needs.topic = *topic;
                needs.returned = evicts(&config);
                needs.lifetime = Lifetime::of_topic(old, &config);
                needs.own_ttls = needs.lifetime.is_some();
            }
            Record::SubscriptionUpdate { subscription, patch } => {
                let sub = self.subscriptions.get(subscription)?;
                let drops = updated_rules(sub, record).drop_expired == Some(true);
                needs.topic = sub.topic;
                needs.only = Some((sub.id, drops));
                let config = sub.config.patched(patch);
                needs.lifetime = Some(Lifetime::of_subscription(&sub.config, &config)?);
            }
            Record::SubscriptionSeek { subscription, .. }
            | Record::SubscriptionRewind { subscription, .. } => {
                let (sub, topic) = self.subscription_and_topic(*subscription)?;
                needs.topic = topic.id;
                needs.seek = record.as_seek();
                needs.own_ttls = sub.is_queue();
                needs.returned = evicts(&topic.config);
            }
            Record::DeadPurge { topic, source_topic, subscription, filter }
            | Record::Redrive { topic, source_topic, subscription, filter, .. } => {
                let is_purge = matches!(record, Record::DeadPurge { .. });
                let may_be_handled = !is_purge && !self.topics.get(topic)?.subscriptions.is_empty();
                let reads_all =
                    filter.offsets.is_empty() && (filter.reason.is_some() || may_be_handled);
                if !reads_all {
                    return None;
                }
                let letters = (
                    source_topic.to_string(),
                    subscription.to_string(),
                    Selection::of_dead_filter(filter),
                );
                needs.topic = *topic;
                needs.letters = Some(letters);
            }
            Record::Edit(edit) => {
                let EditRecord::StartBulkAction(plan) = &**edit else {
                    return None;
                };
                let (dead, topic, subscription) = plan.counted_source()?;
                let may_be_handled = !self.topics.get(&dead)?.subscriptions.is_empty();
                let reads_all = plan.selection.offsets.is_empty()
                    && (may_be_handled || plan.selection != Selection::all());
                let selection = reads_all.then(|| plan.selection.clone())?;
                needs.topic = dead;
                needs.letters = Some((topic.to_owned(), subscription.to_owned(), selection));
            }
            _ => return None,
        }
        Some(needs)
    }

    /// Returns the offsets of the rows that are to be read, for each table.
    fn surveyed_keys<'a>(
        &'a self,
        needs: &Needs,
        topic: &'a Topic,
        Range { start, end }: Range<u64>,
    ) -> Vec<Keys<'a>> {
        let mut tables: Vec<Keys<'a>> = Vec::new();
        if needs.returned {
            let trimmed = topic.returned.messages(start..end.min(topic.first));
            tables.push(Box::new(trimmed.map(|(offset, _)| offset)));
        }
        if needs.own_ttls {
            tables.push(Box::new(topic.overrides.keys(start..end)));
        }
        if let Some((id, to, keep)) = needs.seek
            && let Some(sub) = self.subscriptions.get(&id)
        {
            if let Keep::DueFrom(_) = keep {
                let end = topic.start_offset(to).clamp(start, end);
                tables.push(Box::new(sub.retries.offsets(start, end)));
                tables.push(Box::new(topic.delays.offsets(start, end)));
                tables.push(Box::new(topic.delays.ended.keys(start..end)));
                tables.push(Box::new(topic.coalesced.keys(start..end)));
            }
            tables.push(Box::new(sub.arrivals.range(start..end).map(|(offset, _)| offset)));
            tables.push(Box::new(sub.dead.keys(start..end)));
        }
        if needs.letters.is_some() {
            tables.push(Box::new(topic.dead_letters.keys(start..end)));
        }
        if needs.lifetime.is_some() {
            tables.push(Box::new(topic.delays.offsets(start, end)));
            for sub in self.expiring(needs, topic) {
                tables.push(Box::new(sub.retries.offsets(start, end)));
                tables.push(Box::new(sub.siblings.offsets(start..end)));
            }
        }
        tables
    }

    fn read_facts(
        &self,
        needs: &Needs,
        topic: &Topic,
        offsets: Range<u64>,
        now: Timestamp,
        facts: &mut Facts,
    ) {
        if needs.returned && offsets.start < topic.first {
            let end = offsets.end.min(topic.first);
            let sum = topic.returned.sum(offsets.start..end);
            facts.returned.push((end, sum));
        }
        if needs.own_ttls {
            for (offset, overrides) in topic.overrides.range(offsets.clone()) {
                if let Some(at) = overrides.expires_at {
                    facts.own_ttls.insert(offset);
                    facts.past_own_ttl.extend((at <= now).then_some(offset));
                }
            }
        }
        if let Some((id, to, keep)) = needs.seek
            && let Some(sub) = self.subscriptions.get(&id)
        {
            let seek = Seek::new(topic, to, keep, self.last.max(now));
            let passed = offsets.start..seek.target.clamp(offsets.start, offsets.end);
            facts.due_later.insert_all(&seek.due_later(sub, topic, passed), 0);
            let earlier = sub
                .arrivals
                .range(offsets.clone())
                .filter(|(_, at)| seek.skips_returned(topic, *at));
            facts.returned_earlier.extend(earlier.map(|(offset, _)| offset));
            facts.dead.extend(sub.dead.keys(offsets.clone()));
        }
        if let Some((source_topic, subscription, selection)) = &needs.letters {
            let matcher = DeadLetterMatcher::of(source_topic, subscription, selection.clone());
            for (offset, letter) in topic.dead_letters.range(offsets) {
                if matcher.matches(offset, &letter) {
                    facts.letters.add(self.is_redrivable(topic, offset));
                }
            }
        }
    }

    /// Reads the coalesced jobs, the retries and the delays that a shorter lifetime may cut short.
    fn read_waiting(
        &self,
        needs: &Needs,
        topic: &Topic,
        Range { start, end }: Range<u64>,
        lifetime: Lifetime,
        now: Timestamp,
        facts: &mut Facts,
    ) {
        let subs = self.expiring(needs, topic);
        for sub in &subs {
            let is_replaced = |old: &u64| {
                let mut successors = sub.successors_of(*old, topic, now);
                successors.any(|new| !lifetime.ends_before(topic, new, now))
            };
            let replaced = sub.siblings.offsets(start..end).filter(is_replaced);
            facts.spared.entry(sub.id).or_default().extend(replaced);
            let drops = needs.only.map_or(sub.drops_expired(), |(_, drops)| drops);
            for (offset, retry) in sub.retries.range(start, end) {
                // The parts of a follow-up may end at any time.
                let due = retry.due().map(|due| if due == NEVER { now } else { due });
                if retry.redrives() == 0 {
                    let is_late = due.is_some_and(|due| lifetime.ends_before(topic, offset, due));
                    facts.due_too_late.extend(is_late.then_some(offset));
                    continue;
                }
                // The age of a redriven message counts from its redrive.
                facts.spared.entry(sub.id).or_default().insert(offset);
                let ends_at = sub.arrivals.get(offset).map(|at| at.plus_ms(lifetime.ms));
                let affected = &mut facts.of_redriven;
                let set = match ends_at.zip(due) {
                    Some((at, _)) if at <= now && drops => &mut affected.dropped,
                    Some((at, _)) if at <= now => &mut affected.dead_lettered,
                    Some((at, due)) if at <= due => &mut affected.expire_before_due,
                    _ => continue,
                };
                set.insert(offset);
            }
        }
        for (offset, due) in topic.delays.range(start, end) {
            let waits =
                |sub: &&Subscription| !sub.is_finished(offset) && !sub.retries.contains(offset);
            if lifetime.ends_before(topic, offset, due)
                && (topic.subscriptions.is_empty() || subs.iter().any(waits))
            {
                facts.due_too_late.insert(offset);
            }
        }
    }

    /// Returns the subscriptions whose messages the shorter lifetime applies to.
    fn expiring<'a>(&'a self, needs: &Needs, topic: &'a Topic) -> Vec<&'a Subscription> {
        let is_meant = |sub: &Subscription| needs.only.is_none_or(|(id, _)| id == sub.id);
        let subs = self.subscriptions_of(topic);
        subs.filter(|sub| sub.is_queue() && is_meant(sub)).collect()
    }
}

/// Ascending offsets.
type Keys<'a> = Box<dyn Iterator<Item = u64> + 'a>;

/// Returns the offset that follows the lowest `rows` of all tables together, if they have more.
fn offset_after(mut tables: Vec<Keys<'_>>, rows: usize) -> Option<u64> {
    let firsts = tables.iter_mut().enumerate();
    let firsts = firsts.filter_map(|(table, keys)| Some(Reverse((keys.next()?, table))));
    let mut heads: BinaryHeap<_> = firsts.collect();
    for _ in 0..rows {
        let Reverse((_, table)) = heads.pop()?;
        heads.extend(tables[table].next().map(|key| Reverse((key, table))));
    }
    heads.pop().map(|Reverse((key, _))| key)
}

/// Returns whether a topic has a limit that evicts messages.
fn evicts(config: &TopicConfig) -> bool {
    config.on_limit != OnLimit::RefusePublish && config.max_messages.or(config.max_bytes).is_some()
}
