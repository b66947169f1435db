//! Counts what a seek skips and replays, and what the replayed messages then cost: their own expiry, and the eviction of
//! others from a topic that they overfill.

use std::mem;

use millpond_protocol::call::Impact;
use millpond_protocol::policy::OnLimit;
use millpond_protocol::{Offset, SubscriptionId, Timestamp};

use super::{Affected, Facts, difference};
use crate::queue::Queue;
use crate::record::{Keep, StartPosition};
use crate::rules::admin::seek::Seek;
use crate::state::offsets::set::OffsetSet;
use crate::state::subscription::Subscription;
use crate::state::subscription::ledger::Cause;
use crate::state::topic::Topic;
use crate::state::topic::ledger::TopicLedger;

/// The fields of a subscription and its topic that say which messages are finished.
struct Progress {
    ack_floor: u64,
    done: OffsetSet,
    reopened: OffsetSet,
    ledger: Option<TopicLedger>,
}

impl Queue {
    /// Compares the messages that are unfinished before the seek with those that are unfinished after it.
    pub(super) fn seek_impact(
        &mut self,
        id: SubscriptionId,
        to: StartPosition,
        keep: Keep,
        facts: &Facts,
        now: Timestamp,
    ) -> Option<Impact> {
        let (sub, topic) = self.subscription_and_topic(id)?;
        let target = topic.start_offset(to);
        let closed = self.finished_after_seek(sub, target..topic.next, &facts.dead);
        let before = sub.unfinished(0..topic.next);
        let mut after = OffsetSet::default();
        after.insert_gaps(&closed, target..topic.next);
        let seek = Seek::new(topic, to, keep, now);
        after.insert_within(&before, 0..seek.passed(sub).start);
        after.insert_all(&before, target);
        after.insert_common(&before, &facts.due_later);
        if !seek.is_to_latest {
            after.insert_difference(sub.arrivals.offsets(), &facts.returned_earlier, 0..target);
        }

        let mut affected = Affected { dropped: difference(&before, &after), ..Affected::default() };
        let replayed = difference(&after, &before);
        let mut scheduled = OffsetSet::default();
        scheduled.insert_common(&after, &difference(&facts.due_later, sub.arrivals.offsets()));
        let mut expired = expired_on_replay(sub, topic, &replayed, facts, now);
        let from = sub.position();
        let drops_expired = sub.drops_expired();
        affected.depends_on_filter = sub.rules.filter.is_some() && !replayed.is_empty();
        if let Some(first) = replayed.next_present(0)
            && topic.config.on_limit != OnLimit::RefusePublish
            && topic.stored().exceeds(&topic.config)
        {
            let ack_floor = target.min(sub.ack_floor);
            let mut done = OffsetSet::default();
            let mut reopened = OffsetSet::default();
            done.insert_gaps(&after, ack_floor..topic.next);
            reopened.insert_within(&after, 0..ack_floor);
            // Skipping a message handles it.
            let handled = &affected.dropped;
            let progress = Progress {
                ack_floor,
                done,
                reopened,
                ledger: topic.ledger.as_ref().map(|ledger| {
                    TopicLedger::new(
                        now,
                        &difference(&ledger.unhandled(0..topic.next), handled),
                        topic.next,
                    )
                }),
            };
            self.count_evictions(id, progress, first, facts, &mut expired, &mut affected)?;
        }
        if drops_expired {
            affected.dropped.insert_all(&expired, 0)
        } else {
            affected.dead_lettered.insert_all(&expired, 0)
        }
        let mut impact = affected.impact();
        impact.from = Some(from);
        impact.to = Some(Offset(target));
        impact.replayed = replayed.len();
        if keep != Keep::All {
            impact.scheduled_kept = scheduled.count_between(0, target);
            impact.returned_kept = after.count_between(0, target) - impact.scheduled_kept;
        }
        Some(impact)
    }

    /// Adds what the topic's limit evicts from any subscription once this one has `progress`. Removes from `expired` the
    /// messages that are evicted before they can expire.
    fn count_evictions(
        &mut self,
        id: SubscriptionId,
        mut progress: Progress,
        first_replayed: u64,
        facts: &Facts,
        expired: &mut OffsetSet,
        affected: &mut Affected,
    ) -> Option<()> {
        // The rules for limits read the subscriptions, so the new progress is put in place while they are asked.
        self.swap_progress(id, &mut progress)?;
        let (sub, topic) = self.subscription_and_topic(id)?;
        let mut eviction = self.evicted(topic, facts);
        // Expiry comes first, unless it has to wait for sorting. A drop does not wait.
        if sub.sorting.is_some() && topic.config.on_limit == OnLimit::Drop {
            expired.remove_below(eviction.end);
        }
        self.subscriptions.get_mut(&id)?.done.insert_all(expired, 0);
        let topic = self.topics.get_mut(&self.subscriptions.get(&id)?.topic)?;
        topic.book_all(expired, Cause::Expired);
        let (sub, topic) = self.subscription_and_topic(id)?;
        if sub.sorting.is_none() || topic.config.on_limit != OnLimit::Drop {
            // The expired messages make room.
            let later = self.evicted(topic, facts);
            // But the messages before the replay do not wait for it to be sorted, unless a filter may exclude it.
            if sub.sorting.is_none() || sub.rules.filter.is_some() {
                eviction = later;
            } else if eviction.end > first_replayed {
                eviction = later;
                eviction.end = eviction.end.max(first_replayed);
            }
        }
        affected.dropped.insert_all(&self.unclaimed(topic, 0..eviction.end), 0);
        for sub in self.subscriptions_of(topic) {
            affected.evict(sub, topic, &eviction);
        }
        self.swap_progress(id, &mut progress)
    }

    fn swap_progress(&mut self, id: SubscriptionId, progress: &mut Progress) -> Option<()> {
        let sub = self.subscriptions.get_mut(&id)?;
        let topic = self.topics.get_mut(&sub.topic)?;
        mem::swap(&mut sub.ack_floor, &mut progress.ack_floor);
        mem::swap(&mut sub.done, &mut progress.done);
        mem::swap(&mut sub.reopened, &mut progress.reopened);
        mem::swap(&mut topic.ledger, &mut progress.ledger);
        topic.invalidate_usage(topic.first..topic.next);
        Some(())
    }
}

/// Returns the replayed messages that are too old, and so expire at once. A message's own TTL replaces the topic's.
fn expired_on_replay(
    sub: &Subscription,
    topic: &Topic,
    replayed: &OffsetSet,
    facts: &Facts,
    now: Timestamp,
) -> OffsetSet {
    let Some(first) = replayed.next_present(0).filter(|_| sub.is_queue()) else {
        return OffsetSet::default();
    };
    let older = |ms: Option<u64>| ms.map_or(0, |ms| topic.index.older_end(now, ms, topic.next));
    let age_end = older(sub.config.max_age_ms).max(first);
    let ttl_end = older(topic.config.ttl_ms).max(age_end);
    let mut alive = OffsetSet::default();
    alive.insert_within(&facts.own_ttls, age_end..ttl_end);
    alive.insert_range(ttl_end, topic.next);
    difference(replayed, &difference(&alive, &facts.past_own_ttl))
}
