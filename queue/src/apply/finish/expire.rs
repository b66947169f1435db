//! Applies the records that take messages or leases away: timeouts, TTL and max-age expiry, and corrupt bodies.
//!
//! `dispatch/timer_handlers.rs` proposes most of these records. The state can change between a proposal and its record,
//! so each rule checks again what it applies to. A message that is leased when its TTL passes stays with its consumer,
//! and its expiry is decided when the lease ends.

use std::collections::BTreeMap;

use millpond_protocol::control::{DeadReason, LeaseName, LostReason};
use millpond_protocol::{Offset, SessionId, SubscriptionId, Timestamp, TopicId};

use crate::apply::consume::lease_end::LeaseEnd;
use crate::apply::consume::sessions::names;
use crate::apply::{unknown_subscription, unknown_topic};
use crate::effect::{Applied, Effect};
use crate::level::Level;
use crate::limits::EXPIRE_OVERRIDES_MAX;
use crate::queue::{Queue, RecordMeta};
use crate::record::{
    BulkOperation, BulkRecord, Expired, FailureKind, LeaseRange, OffsetRun, Overdue, Record,
};
use crate::state::dirty;
use crate::state::subscription::lease::LeaseRun;
use crate::state::subscription::ledger::Cause;
use crate::state::subscription::redelivery::Retry;
use crate::state::volatile::timers::Timer;

impl Queue {
    pub(crate) fn expire(
        &mut self,
        at: RecordMeta,
        expired: &Expired,
        out: &mut Vec<Effect>,
    ) -> Applied {
        match expired {
            Expired::Processing { subscription, session, items } => {
                self.expire_processing(at, *subscription, *session, items, out)
            }
            Expired::Held { subscription, session, ranges } => {
                let ending = if self.has_level(Level::Failures) {
                    LeaseEnd::Recall
                } else {
                    LeaseEnd::RELEASE
                };
                self.expire_held(at, *subscription, *session, ranges, ending, out)
            }
            Expired::Recalled { subscription, session, ranges } => {
                self.expire_held(at, *subscription, *session, ranges, LeaseEnd::Recall, out)
            }
            Expired::Ttl { topic, offsets } => self.expire_message_ttls(at, *topic, offsets),
            Expired::TopicTtl { topic, below } => self.expire_topic_ttl(at, *topic, below.0),
            Expired::MaxAge { subscription, below } => self.expire_age(at, *subscription, below.0),
            Expired::Subscription { subscription, after_ms, in_steps } => {
                if self.begin_expiry(*subscription, *after_ms, out) {
                    let deletion = BulkOperation::DeleteSubscription(*subscription);
                    let record = if *in_steps {
                        Record::Bulk(BulkRecord::Begin(deletion))
                    } else {
                        deletion.record()
                    };
                    return self.apply_record(at, &record, out);
                }
                Applied::Done
            }
            Expired::Producers { producers } => {
                let idle = |queue: &Self, key| {
                    let before = Timestamp(at.timestamp.0.saturating_sub(PRODUCER_IDLE_US));
                    queue.producers.get(key).is_some_and(|producer| producer.used <= before)
                };
                for key in producers {
                    if idle(self, *key) {
                        self.forget_producer(*key);
                    }
                }
                self.scheduler.timers.arm(Timer::Producers, at.timestamp);
                Applied::Done
            }
        }
    }

    /// Returns whether the message is still leased to this session under this delivery number.
    fn leased_as(&self, id: SubscriptionId, session: SessionId, lease: LeaseName) -> bool {
        let run = self.subscriptions.get(&id).and_then(|sub| sub.leases.get(lease.offset.0));
        run.is_some_and(|run| run.session == session && run.delivery == lease.delivery.0)
    }

    /// Ends each lease that is still current with a processing-timeout failure.
    fn expire_processing(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        session: SessionId,
        items: &[Overdue],
        out: &mut Vec<Effect>,
    ) -> Applied {
        let mut lost = Vec::new();
        for item in items {
            if !self.leased_as(id, session, item.lease) {
                continue;
            }
            let ending = LeaseEnd::Failure {
                kind: FailureKind::ProcessingTimeout,
                code: 0,
                delay_ms: None,
                started_at: item.story.begun_at,
            };
            self.cut_and_end(at, id, item.lease.offset.0, ending, false);
            lost.push(item.lease);
        }
        self.notify_lost(session, lost, LostReason::ProcessingTimeout, out);
        self.dirty.mark(dirty::sessions(id, 0));
        self.wake(id);
        Applied::Done
    }

    /// Takes back each unstarted lease that is still current, as a release or a recall.
    fn expire_held(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        session: SessionId,
        ranges: &[LeaseRange],
        ending: LeaseEnd,
        out: &mut Vec<Effect>,
    ) -> Applied {
        let lost = self.take_back(at, id, session, ranges, ending);
        self.notify_lost(session, lost, LostReason::HoldMax, out);
        Applied::Done
    }

    /// Ends each of these leases that is still current, and returns the ones that it ended. The
    /// caller must subtract them from the session's count of leases.
    pub(in crate::apply) fn take_back(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        session: SessionId,
        ranges: &[LeaseRange],
        ending: LeaseEnd,
    ) -> Vec<LeaseName> {
        let all = ranges.iter().flat_map(|range| {
            names(&LeaseRun {
                first: range.offset.0,
                end: range.offset.0.saturating_add(u64::from(range.count)),
                session,
                delivery: range.delivery.0,
                started_at: None,
                term: None,
            })
        });
        let mut lost = Vec::new();
        for lease in all {
            if self.leased_as(id, session, lease) {
                self.cut_and_end(at, id, lease.offset.0, ending, false);
                lost.push(lease);
            }
        }
        self.dirty.mark(dirty::sessions(id, 0));
        self.wake(id);
        lost
    }

    /// Expires the messages whose own TTL has passed, in every subscription.
    fn expire_message_ttls(&mut self, at: RecordMeta, id: TopicId, offsets: &[Offset]) -> Applied {
        let Some(topic) = self.topics.get_mut(&id) else {
            return unknown_topic();
        };
        let ttl_floor = topic.ttl_floor;
        let mut expired = Vec::with_capacity(offsets.len());
        for offset in offsets {
            let expires_at = topic.overrides_of(offset.0).expires_at;
            if let Some(expires_at) = expires_at.filter(|expires_at| *expires_at <= at.timestamp) {
                topic.expirations.remove((expires_at, offset.0));
                expired.push(offset.0);
            }
        }
        let subs: Vec<_> = topic.subscriptions.values().copied().collect();
        if subs.is_empty() {
            // A message that has not reached the topic's TTL is kept. The first subscription that
            // starts before it will dead-letter it.
            for offset in expired.iter().filter(|offset| **offset < ttl_floor) {
                self.reclaim_expired(id, *offset, offset + 1, at.timestamp);
            }
        }
        for sub in subs {
            for offset in &expired {
                self.expire_one(at, sub, *offset, DeadReason::Expired);
            }
        }
        for offset in expired.into_iter().filter(|offset| *offset < ttl_floor) {
            self.discard_unclaimed(id, offset..offset + 1);
        }
        self.scheduler.timers.arm(Timer::Topic(id), at.timestamp);
        Applied::Done
    }

    /// Advances the topic's `ttl_floor` to `below`, and expires the messages that have no TTL of their own.
    fn expire_topic_ttl(&mut self, at: RecordMeta, id: TopicId, below: u64) -> Applied {
        let Some(topic) = self.topics.get_mut(&id) else {
            return unknown_topic();
        };
        let from = topic.ttl_floor.max(topic.first);
        let below = below.min(topic.next);
        if below <= from {
            // These messages were removed in the meantime. Re-arm the timer for the ones that follow.
            self.scheduler.timers.arm(Timer::Topic(id), at.timestamp);
            return Applied::Done;
        }
        topic.ttl_floor = below;
        self.dirty.mark(dirty::topic(id, 0));
        let with_own_ttl =
            topic.overrides.range(from..below).filter(|(_, e)| e.expires_at.is_some());
        let with_own_ttl: Vec<_> = with_own_ttl.map(|(at, _)| at).collect();
        let subs: Vec<_> = topic.subscriptions.values().copied().collect();
        if subs.is_empty() {
            self.reclaim_expired(id, from, below, at.timestamp);
        }
        for sub in subs {
            for offset in from..below {
                if with_own_ttl.binary_search(&offset).is_err() {
                    self.expire_one(at, sub, offset, DeadReason::Expired);
                }
            }
        }
        self.discard_unclaimed(id, from..below);
        self.scheduler.timers.arm(Timer::Topic(id), at.timestamp);
        Applied::Done
    }

    /// Reclaims the messages past the TTL in a topic that has no subscriptions.
    ///
    /// `ttl_floor` is first checked against the current TTL, because it may have been set under a
    /// shorter one. It is also lowered so that this record visits a bounded number of rows.
    /// `TopicTtl` records reclaim the rest.
    pub(in crate::apply) fn reclaim_past_ttl(&mut self, id: TopicId, now: Timestamp) {
        let is_bounded = self.has_level(Level::Accounting);
        let Some(topic) = self.topics.get_mut(&id) else {
            return;
        };
        let ttl_ms = topic.config.ttl_ms;
        let expired = ttl_ms.map_or(0, |ms| topic.index.older_end(now, ms, topic.next));
        topic.ttl_floor = topic.ttl_floor.min(expired);
        if is_bounded
            && topic.ttl_floor > topic.first + EXPIRE_OVERRIDES_MAX as u64
            && let Some(stop) = topic.offset_after_overrides(topic.first, EXPIRE_OVERRIDES_MAX)
        {
            topic.ttl_floor = topic.ttl_floor.min(stop);
        }
        topic.ttl_proposed = topic.ttl_floor;
        self.dirty.mark(dirty::topic(id, 0));
        self.scheduler.timers.arm(Timer::Topic(id), now);
        let first = topic.first;
        let below = topic.ttl_floor;
        self.reclaim_expired(id, first, below, now);
    }

    /// Reclaims the messages in `from..below`, which have exceeded the TTL of a topic without subscriptions. A message
    /// with a longer TTL of its own is kept, but does not keep the ones after it.
    fn reclaim_expired(&mut self, id: TopicId, from: u64, below: u64, now: Timestamp) {
        let Some(topic) = self.topics.get_mut(&id) else {
            return;
        };
        let unexpired = topic.overrides.range(from..below.max(from));
        let unexpired = unexpired.filter(|(_, overrides)| overrides.expires_at > Some(now));
        let unexpired: Vec<_> = unexpired.map(|(offset, _)| offset).collect();
        let mut first = from;
        for end in unexpired.into_iter().chain([below]) {
            if first < end {
                topic.book(first..end, Cause::Expired);
                topic.reclaim(first, end, &mut self.dirty);
            }
            first = end + 1;
        }
        let first = topic.reclaimed.next_absent(topic.first);
        self.trim_in_steps(id, first);
    }

    /// Advances a subscription's `age_floor` to `below`, and dead-letters its waiting messages.
    fn expire_age(&mut self, at: RecordMeta, id: SubscriptionId, below: u64) -> Applied {
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return unknown_subscription();
        };
        let next = self.topics.get(&sub.topic).map_or(0, |topic| topic.next);
        let from = sub.age_floor.max(sub.ack_floor);
        let below = below.min(next);
        sub.age_floor = sub.age_floor.max(below);
        self.dirty.mark(dirty::subscription(id, 0));
        for offset in from..below {
            self.expire_one(at, id, offset, DeadReason::MaxAge);
        }
        self.expire_redriven(at, id);
        self.scheduler.timers.arm(Timer::Subscription(id), at.timestamp);
        Applied::Done
    }

    /// Dead-letters a waiting message. Leased, finished and unsorted messages are left alone, and redriven ones are
    /// left to `expire_redriven`.
    pub(in crate::apply) fn expire_one(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        offset: u64,
        reason: DeadReason,
    ) {
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let is_redriven = sub.retries.get(offset).is_some_and(|retry| retry.redrives() > 0);
        if !sub.is_queue()
            || offset < sub.start
            || is_redriven
            || sub.is_unsorted(offset)
            || sub.is_finished(offset)
            || sub.leases.get(offset).is_some()
        {
            return;
        }
        if !self.replace_expired(id, offset) && !self.drop_if_expired(id, offset, reason) {
            self.dead_letter_waiting(at, id, offset, reason);
        }
    }

    /// Finishes an expired message without a dead letter, if the subscription's rules ask for that. Returns whether it
    /// did. The message must not be leased.
    pub(in crate::apply) fn drop_if_expired(
        &mut self,
        id: SubscriptionId,
        offset: u64,
        reason: DeadReason,
    ) -> bool {
        let sub = self.subscriptions.get(&id);
        let sub = sub.filter(|_| matches!(reason, DeadReason::Expired | DeadReason::MaxAge));
        let Some(sub) = sub.filter(|sub| sub.drops_expired()) else {
            return false;
        };
        *self.stats.drops.totals.entry(sub.topic).or_default() += 1;
        self.forget_retries(id, offset, offset + 1);
        self.finish(id, offset..offset + 1, Cause::Expired);
        self.wake(id);
        true
    }

    /// Dead-letters a message that is not leased.
    pub(super) fn dead_letter_waiting(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        offset: u64,
        reason: DeadReason,
    ) {
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let retry = *sub.retries.take(offset).unwrap_or_default();
        self.pins.unpin_record(retry.record_id());
        self.dead_letter_message(at, id, offset, retry, reason);
        // Other messages may have been blocked by `max_retrying`, or by a session that was being drained for it.
        self.wake(id);
    }

    /// Dead-letters a subscription's unfinished messages below `first`, which the topic's limit evicts.
    pub(in crate::apply) fn dead_letter_below(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        first: u64,
        out: &mut Vec<Effect>,
    ) {
        let Some(sub) = self.subscriptions.get(&id) else {
            return;
        };
        if !sub.is_queue() || sub.dead_topic.is_none() {
            // Parking the messages would free no space, so they are dropped permanently.
            if sub.is_queue() && sub.ack_floor < first {
                let done = sub.done.count_between(sub.ack_floor, first);
                let dead = first - sub.ack_floor - done;
                *self.stats.counters.dead.entry(DeadReason::Expired).or_default() += dead;
                if let Some(sub) = self.subscriptions.get_mut(&id) {
                    sub.counters.dead += dead;
                }
            }
            self.drop_below(id, first, Cause::Dropped, out);
            return;
        }
        let mut offset = sub.ack_floor;
        let mut lost = LostLeases::new();
        while offset < first {
            let Some(sub) = self.subscriptions.get(&id) else {
                return;
            };
            if sub.done.contains(offset) || offset < sub.ack_floor {
                offset = sub.done.next_absent(offset.max(sub.ack_floor));
                continue;
            }
            self.dead_letter_any_state(at, id, offset, DeadReason::Expired, &mut lost);
            offset += 1;
        }
        self.notify_leases_lost(lost, out);
    }

    /// Dead-letters a message whether it is waiting or leased. A revoked lease is added to `lost`.
    fn dead_letter_any_state(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        offset: u64,
        reason: DeadReason,
        lost: &mut LostLeases,
    ) {
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let Some(run) = sub.leases.cut(offset, offset + 1) else {
            return self.dead_letter_waiting(at, id, offset, reason);
        };
        self.dirty.mark(dirty::leases(id, 0));
        self.scheduler.runnable.insert(id);
        lost.entry(run.session).or_default().extend(names(&run));
        let retry = sub
            .retries
            .take(offset)
            .map_or_else(|| Retry::first(run.session, run.delivery), |retry| *retry);
        self.pins.unpin_record(retry.record_id());
        self.dead_letter_message(at, id, offset, retry, reason);
    }

    /// Dead-letters one message whether it is waiting or leased, and notifies its consumer.
    pub(in crate::apply) fn dead_letter_now(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        offset: u64,
        reason: DeadReason,
        out: &mut Vec<Effect>,
    ) {
        let mut lost = LostLeases::new();
        self.dead_letter_any_state(at, id, offset, reason, &mut lost);
        self.notify_leases_lost(lost, out);
    }

    fn notify_leases_lost(&mut self, lost: LostLeases, out: &mut Vec<Effect>) {
        for (session, leases) in lost {
            self.notify_lost(session, leases, LostReason::Expired, out);
        }
    }

    /// Dead-letters messages with unreadable bodies in every queue subscription, even if they are leased.
    pub(crate) fn damaged(
        &mut self,
        at: RecordMeta,
        id: TopicId,
        ranges: &[OffsetRun],
        out: &mut Vec<Effect>,
    ) -> Applied {
        let Some(topic) = self.topics.get(&id) else {
            return unknown_topic();
        };
        let next = topic.next;
        let subs: Vec<_> = topic.subscriptions.values().copied().collect();
        let mut lost = LostLeases::new();
        for sub in subs {
            for range in ranges {
                let first = range.offset.0;
                let end = first.saturating_add(u64::from(range.count));
                for offset in first..end.min(next) {
                    let waits = self.subscriptions.get(&sub).is_some_and(|sub| {
                        sub.is_queue() && offset >= sub.start && !sub.is_finished(offset)
                    });
                    if waits {
                        self.dead_letter_any_state(at, sub, offset, DeadReason::Damaged, &mut lost);
                    }
                }
            }
        }
        self.notify_leases_lost(lost, out);
        Applied::Done
    }
}

/// Revoked leases, grouped by session.
type LostLeases = BTreeMap<SessionId, Vec<LeaseName>>;

/// `PRODUCER_IDLE_MS` in microseconds.
const PRODUCER_IDLE_US: u64 = crate::limits::PRODUCER_IDLE_MS * 1_000;
