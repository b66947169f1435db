//! The model's rules for the life cycle of one message in one subscription: leases, settlements, timeouts, backoff and
//! expiry.

use std::collections::BTreeSet;
use std::ops::Range;

use millpond_protocol::control::{
    DeadReason, LeaseName, MessageState, Outcome as SettleOutcome, RejectKind,
};
use millpond_protocol::hot::AckRun;
use millpond_protocol::limits::DELAY_MS_MAX;
use millpond_protocol::policy::{Backoff, Jitter};
use millpond_protocol::{
    Delivery, ErrorCode, Offset, SessionId, SubscriptionId, Timestamp, TopicId,
};
use millpond_queue::{
    Applied, Effect, Expired, FailureKind, LeaseRange, OffsetRun, Record, Refusal, SettleEntry,
    SettleGroupsRecord,
};

use crate::coverage::Rule;
use crate::rules::apply::Observed;
use crate::state::*;

/// The required result of one settlement.
enum Expected {
    Accept,
    Refuse,
    /// The rules allow both, so the model follows the core.
    Either,
}

/// Returns the items of the `Settle` record that has the same effect.
pub fn entries_of(record: &SettleGroupsRecord) -> Vec<SettleEntry> {
    let leases = record.leases().zip(record.own_delays_ms());
    let entries = leases.map(|((lease, group), own_ms)| {
        let mut entry = group.entry(lease);
        if let SettleOutcome::Nack { delay_ms, .. } = &mut entry.outcome {
            *delay_ms = delay_ms.map(|shared_ms| own_ms.unwrap_or(shared_ms));
        }
        entry
    });
    entries.collect()
}

/// The settlement of one lease.
pub struct Settled<'a> {
    pub lease: LeaseName,
    pub was_started: bool,
    /// `None` for an ack.
    pub settlement: Option<&'a SettleOutcome>,
}

impl Model {
    pub fn apply_lease_record(&mut self, record: &Record<'_>, applied: &Observed<'_>) {
        match record {
            Record::Lease { subscription, session, ranges } => {
                self.lease(*subscription, *session, ranges, applied)
            }
            Record::Settle { subscription, session, acks, items } => {
                self.settle(*subscription, *session, acks, items, applied)
            }
            Record::SettleGroups(record) => {
                let items = entries_of(record);
                self.settle(record.subscription, record.session, &[], &items, applied);
            }
            Record::SessionEnd { session, clean, begun, .. } => {
                self.session_end(*session, *clean, begun, applied)
            }
            Record::Expire(Expired::Processing { subscription, session, items }) => {
                for item in items {
                    let at = item.lease.offset.0;
                    if self.holds(*subscription, *session, item.lease) {
                        self.revoke(*subscription, at, Ending::Taken);
                        let kind = FailureKind::ProcessingTimeout;
                        self.fail(*subscription, at, kind, 0, None, applied);
                    }
                }
            }
            Record::Expire(Expired::Held { subscription, session, ranges }) => {
                for lease in names(ranges) {
                    if self.holds(*subscription, *session, lease) {
                        self.revoke(*subscription, lease.offset.0, Ending::Taken);
                        self.recall(*subscription, lease.offset.0, applied);
                    }
                }
            }
            Record::Expire(Expired::Recalled { subscription, session, ranges }) => {
                for lease in names(ranges) {
                    if self.holds(*subscription, *session, lease) {
                        self.revoke(*subscription, lease.offset.0, Ending::Taken);
                        self.recall(*subscription, lease.offset.0, applied);
                    }
                }
            }
            Record::Expire(Expired::Ttl { topic, offsets }) => {
                for offset in offsets {
                    self.expire_everywhere(*topic, offset.0, DeadReason::Expired, applied);
                    let has_passed = |topic: &Topic| offset.0 < topic.outlived;
                    if self.topics.get(topic).is_some_and(has_passed) {
                        self.reclaim_expired(*topic, offset.0..offset.0 + 1, applied.stamp);
                    }
                }
            }
            Record::Expire(Expired::TopicTtl { topic, below }) => {
                for offset in 0..self.end_of(*topic).min(below.0) {
                    if self.topics[topic].messages[offset as usize].ttl_ms == 0 {
                        self.expire_everywhere(*topic, offset, DeadReason::Expired, applied);
                    }
                }
                let end = self.end_of(*topic).min(below.0);
                let from = self.topics.get(topic).map_or(end, |topic| topic.outlived);
                self.reclaim_expired(*topic, from..end, applied.stamp);
                if let Some(topic) = self.topics.get_mut(topic) {
                    topic.outlived = from.max(end);
                }
            }
            Record::Expire(Expired::MaxAge { subscription, below }) => {
                let end = self.subs.get(subscription).map_or(0, |sub| sub.items.len() as u64);
                for offset in 0..end.min(below.0) {
                    if self.subs[subscription].items[offset as usize].redrives == 0 {
                        self.expire(*subscription, offset, DeadReason::MaxAge, applied);
                    }
                }
                self.expire_redriven(*subscription, applied);
            }
            Record::Damaged { topic, ranges } => {
                for run in ranges {
                    let end = self.end_of(*topic).min(run.offset.0 + u64::from(run.count));
                    for offset in run.offset.0..end {
                        self.expire_everywhere(*topic, offset, DeadReason::Damaged, applied);
                    }
                }
            }
            _ => self.apply_dead_letter_record(record, applied),
        }
    }

    /// On a topic without subscriptions, reclaims the messages past both the topic's TTL and their own, even if earlier
    /// ones remain.
    fn reclaim_expired(&mut self, id: TopicId, offsets: Range<u64>, stamp: Timestamp) {
        for at in offsets.clone() {
            self.expire_unclaimed(id, at, stamp);
        }
        let is_unread = self.subs_of(id).is_empty();
        let Some(topic) = self.topics.get_mut(&id).filter(|_| is_unread) else {
            return;
        };
        let is_expired = |at: &u64| {
            let message = &topic.messages[*at as usize];
            message.ttl_ms == 0 || message.published.plus_ms(message.ttl_ms) <= stamp
        };
        topic.gone.extend(offsets.filter(is_expired));
    }

    fn end_of(&self, topic: TopicId) -> u64 {
        self.topics.get(&topic).map_or(0, Topic::next)
    }

    pub fn holds(&self, sub: SubscriptionId, session: SessionId, lease: LeaseName) -> bool {
        let Some(sub) = self.subs.get(&sub) else {
            return false;
        };
        let item = sub.items.get(lease.offset.0 as usize);
        item.and_then(Item::lease) == Some((session, lease.delivery))
    }

    fn expire_everywhere(
        &mut self,
        topic: TopicId,
        offset: u64,
        reason: DeadReason,
        applied: &Observed<'_>,
    ) {
        for sub in self.subs_of(topic) {
            if self.subs[&sub].is_queue() {
                self.expire(sub, offset, reason, applied);
            }
        }
    }

    /// Dead-letters a message unless it is finished. The core may instead let a lease run out first, in which case its
    /// effects do not report the lease as lost.
    fn expire(
        &mut self,
        sub: SubscriptionId,
        offset: u64,
        reason: DeadReason,
        applied: &Observed<'_>,
    ) {
        let item = &self.subs[&sub].items[offset as usize];
        if item.is_finished() {
            return;
        }
        if item.redrives > 0 && !self.is_removed(sub, offset, applied) {
            return;
        }
        let leased = self.subs[&sub].items[offset as usize].lease();
        if let Some((session, delivery)) = leased
            && !reports_loss(applied.effects, session, name(offset, delivery))
        {
            self.item(sub, offset).is_expired = true;
            return;
        }
        self.revoke(sub, offset, Ending::Revoked);
        self.end_message(sub, offset, vec![reason], applied);
    }

    /// Returns whether the current record made the core dead-letter this message, or drop it as expired.
    fn is_removed(&self, sub: SubscriptionId, offset: u64, applied: &Observed<'_>) -> bool {
        let status = applied.core.message_status(sub, Offset(offset), applied.stamp);
        match status.and_then(|status| status.state) {
            Some(MessageState::Acked) if self.subs[&sub].drops_expired => true,
            // Without a dead-letter topic, the message is parked.
            Some(MessageState::Dead) if self.subs[&sub].dead_topic.is_empty() => true,
            _ => self.is_letter_new(sub, offset, applied),
        }
    }

    /// Ends a message for one of these reasons. If it has only expired, its subscription may drop it instead.
    pub fn end_message(
        &mut self,
        id: SubscriptionId,
        offset: u64,
        mut reasons: Vec<DeadReason>,
        applied: &Observed<'_>,
    ) {
        if self.subs[&id].drops_expired {
            reasons.retain(|reason| !matches!(reason, DeadReason::Expired | DeadReason::MaxAge));
        }
        if reasons.is_empty() {
            self.item(id, offset).state = State::Gone;
            self.reached.insert(Rule::ExpiredDropped);
        } else {
            self.dead_letter_message(id, offset, reasons, applied);
        }
    }

    /// Returns whether the current record made the core create a dead letter for this message.
    fn is_letter_new(&self, sub: SubscriptionId, offset: u64, applied: &Observed<'_>) -> bool {
        let Some(dead) = self.topic_named(&self.subs[&sub].dead_topic) else {
            return false;
        };
        let new = (self.topics[&dead].next()..)
            .map_while(|at| applied.core.dead_letter_at(dead, Offset(at)));
        new.into_iter()
            .any(|letter| (letter.subscription_id, letter.source_offset) == (sub, Offset(offset)))
    }

    fn lease(
        &mut self,
        id: SubscriptionId,
        session: SessionId,
        ranges: &[LeaseRange],
        applied: &Observed<'_>,
    ) {
        let is_known = self.sessions.get(&session).is_some_and(|known| known.sub == id);
        for lease in names(ranges) {
            let is_refused = reports_loss(applied.effects, session, lease);
            let is_admitted = is_known && !self.is_barred(id, ranges, lease, applied.stamp);
            if is_admitted && self.may_be_leased(id, lease, applied.stamp, is_refused) {
                self.grant_lease(id, session, lease, applied.stamp);
            } else if is_known {
                self.lost.insert((session, lease));
                self.sessions.get_mut(&session).unwrap().started_at.remove(&lease);
            } else {
                self.maybe_lost.insert((session, lease));
            }
        }
    }

    pub fn grant_lease(
        &mut self,
        id: SubscriptionId,
        session: SessionId,
        lease: LeaseName,
        stamp: Timestamp,
    ) {
        let new_name = self.names.insert((id, session, lease));
        assert!(new_name, "{lease:?} of {session:?} was used before");
        let item = self.item(id, lease.offset.0);
        item.state = State::Leased { session, delivery: lease.delivery, at: stamp };
        item.leases.push(PastLease { session, delivery: lease.delivery, ending: None });
        item.deliveries += 1;
        item.first_attempt.get_or_insert(stamp);
        item.is_restored = false;
        self.counts.delivered += 1;
        self.note_lease(id, lease, stamp);
    }

    pub fn may_be_leased(
        &self,
        id: SubscriptionId,
        lease: LeaseName,
        stamp: Timestamp,
        is_refused: bool,
    ) -> bool {
        let sub = &self.subs[&id];
        let available = self.available(sub, lease.offset.0);
        if available.is_none_or(|(from, _)| from > stamp) {
            return false;
        }
        // The message may have expired between the proposal and now.
        let is_expired = is_refused && self.outlived(sub, lease.offset.0, stamp) != Some(false);
        let is_invalidated = is_refused && self.invalidated.contains(&(id, lease));
        !is_expired && !is_invalidated
    }

    fn settle(
        &mut self,
        id: SubscriptionId,
        session: SessionId,
        acks: &[AckRun],
        items: &[SettleEntry],
        applied: &Observed<'_>,
    ) {
        let Some(sub) = self.subs.get(&id) else {
            let gone =
                [ErrorCode::UnknownSubscription, ErrorCode::Deleted, ErrorCode::SessionEnded];
            if applied.code().is_some() {
                applied.accepted(&gone);
            }
            return;
        };
        if !sub.is_queue() {
            applied.accepted(&[ErrorCode::WrongMode, ErrorCode::SessionEnded]);
            return;
        }
        let Applied::Settled { count, refused } = applied.outcome else {
            panic!("expected a Settled outcome: {:?}", applied.outcome);
        };
        assert!(refused.is_sorted_by_key(|refusal| refusal.ordinal), "{refused:?}");
        let ack = |run: &AckRun| {
            let offset = run.offset.0;
            let delivery = run.delivery;
            (0..u64::from(run.run)).map(move |i| Settled {
                lease: name(offset + i, delivery),
                was_started: true,
                settlement: None,
            })
        };
        let acks = acks.iter().flat_map(ack);
        let items = items.iter().map(|item| Settled {
            lease: item.lease,
            was_started: item.begun_at.is_some(),
            settlement: Some(&item.outcome),
        });
        let mut total = 0;
        for (ordinal, settled) in acks.chain(items).enumerate() {
            let refusal = refused.iter().find(|refusal| refusal.ordinal == ordinal as u64);
            self.settle_one(id, session, settled, refusal, applied);
            total += 1;
        }
        assert_eq!(*count, total, "the outcome must cover every settlement");
        assert!(refused.iter().all(|refusal| refusal.ordinal < total), "{refused:?}");
    }

    pub fn settle_one(
        &mut self,
        id: SubscriptionId,
        session: SessionId,
        settled: Settled<'_>,
        refusal: Option<&Refusal>,
        applied: &Observed<'_>,
    ) {
        let Settled { lease, was_started, settlement } = settled;
        let offset = lease.offset.0;
        let context =
            || format!("{settlement:?} of {lease:?} by {session:?} at {:?}", applied.stamp);
        let Some(item) = self.subs[&id].items.get(offset as usize) else {
            let refusal =
                refusal.unwrap_or_else(|| panic!("accepted for a missing message: {}", context()));
            assert_eq!(refusal.state, MessageState::Gone);
            return;
        };
        let mut expected = expected(item, session, lease.delivery, settlement);
        if item.state == State::Dead && self.is_purged(id, offset) {
            expected = Expected::Either;
        }
        // A crash can lose a lease before it is durable although its delivery was sent. Its ack may be accepted.
        let is_survivor = session.0 >> 32 < u64::from(self.recovery_epoch)
            && self.sessions.contains_key(&session)
            && self.is_due(id, offset, applied.stamp)
            && item.leases.iter().all(|past| past.delivery < lease.delivery);
        if settlement.is_none() && is_survivor && lease.delivery.0 < u32::MAX {
            expected = Expected::Either;
        }
        match (expected, refusal) {
            (Expected::Accept | Expected::Either, None) => {}
            (Expected::Refuse | Expected::Either, Some(refusal)) => {
                assert_eq!(refusal.code, ErrorCode::LeaseLost);
                self.check_state(id, offset, refusal.state, applied.stamp);
                self.counts.late += 1;
                return;
            }
            (Expected::Accept, Some(refusal)) => panic!("{refusal:?} for {}: {item:?}", context()),
            (Expected::Refuse, None) => panic!("wrongly accepted: {}: {item:?}", context()),
        }
        let held = item.lease() == Some((session, lease.delivery));
        if !held && (settlement.is_some() || item.is_finished()) {
            return;
        }
        let ending = ending(settlement);
        let item = self.item(id, offset);
        item.end(ending);
        item.was_interrupted &= matches!(settlement, Some(SettleOutcome::Extend));
        match settlement {
            None => {
                item.state = State::Acked;
                self.counts.acked += 1;
                self.note_ack(id, offset, held.then_some(lease), applied);
            }
            Some(SettleOutcome::Nack { delay_ms, code, .. }) => {
                self.fail(id, offset, FailureKind::Nack, *code, *delay_ms, applied)
            }
            Some(SettleOutcome::Reject { kind, code, .. }) => {
                item.failures += 1;
                item.failed_at = Some(applied.place);
                item.history.push((applied.stamp, FailureKind::Reject, *code));
                self.counts.failures += 1;
                let reason = match kind {
                    RejectKind::Rejected => DeadReason::Rejected,
                    RejectKind::Undecodable => DeadReason::Undecodable,
                };
                self.dead_letter_message(id, offset, vec![reason], applied);
            }
            Some(SettleOutcome::Release { delay_ms }) => {
                self.settle_release(id, offset, was_started, *delay_ms, applied)
            }
            Some(SettleOutcome::Extend) => {}
        }
    }

    fn is_due(&self, id: SubscriptionId, offset: u64, now: Timestamp) -> bool {
        let available = self.available(&self.subs[&id], offset);
        available.is_some_and(|(from, _)| from <= now)
    }

    /// Checks the state that the core reports for a message against the model's.
    pub fn check_state(
        &self,
        id: SubscriptionId,
        offset: u64,
        reported: MessageState,
        now: Timestamp,
    ) {
        let item = &self.subs[&id].items[offset as usize];
        let is_due = self.available(&self.subs[&id], offset);
        let fits = match reported {
            MessageState::Ready => is_due.is_some_and(|(from, _)| from <= now),
            MessageState::Scheduled => is_due.is_some_and(|(from, _)| from > Timestamp(0)),
            MessageState::Leased => item.lease().is_some(),
            MessageState::Dead => item.state == State::Dead,
            // Messages before the subscription's start, and purged ones, may be reported as acked.
            MessageState::Acked | MessageState::Gone => match item.state {
                State::Acked | State::Gone => true,
                State::Dead => self.is_purged(id, offset),
                _ => false,
            },
        };
        assert!(fits, "offset {offset} of {id:?} at {now:?} is reported as {reported:?}: {item:?}");
    }

    /// Returns whether a dead message or its dead letter is gone. It may then be reported as any finished state.
    fn is_purged(&self, id: SubscriptionId, offset: u64) -> bool {
        let is_gone = self.topics[&self.subs[&id].topic].first > offset;
        let mut letters = self.letters();
        is_gone || !letters.any(|(_, _, letter)| (letter.sub, letter.offset) == (id, offset))
    }

    /// Ends a session and releases its leases. If it was lost, its culprit is charged a failure, and its other started
    /// messages are interrupted.
    fn session_end(
        &mut self,
        session: SessionId,
        clean: bool,
        begun: &[OffsetRun],
        applied: &Observed<'_>,
    ) {
        if !self.sessions.contains_key(&session) {
            return;
        }
        let id = self.sessions[&session].sub;
        self.allow_losses(session);
        let held = self.applied_leases(session);
        let was_begun = |lease: &&LeaseName| {
            begun.iter().any(|run| {
                (run.offset.0..run.offset.0 + u64::from(run.count)).contains(&lease.offset.0)
            })
        };
        let begun: BTreeSet<LeaseName> = held.iter().filter(was_begun).copied().collect();
        let culprit = self.culprit(id, begun.iter().map(|lease| lease.offset.0).collect());
        for lease in held {
            let offset = lease.offset.0;
            self.revoke(id, offset, Ending::Taken);
            if !clean && culprit == Some(offset) {
                self.fail(id, offset, FailureKind::SessionLost, 0, None, applied);
                continue;
            }
            if !clean && begun.contains(&lease) {
                self.interrupt(id, offset, applied);
            } else if clean {
                self.recall(id, offset, applied);
            } else {
                self.lose_unstarted(id, offset, applied);
            }
        }
        self.lost.clear();
        self.sessions.remove(&session);
        let sub = self.subs.get_mut(&id).unwrap();
        let was_active = sub.line.first() == Some(&session);
        sub.line.retain(|other| *other != session);
        if let (true, Some(&next)) = (was_active, sub.line.first()) {
            let reported = Effect::Active { session: next, from: Offset(sub.committed) };
            assert!(
                applied.effects.contains(&reported),
                "{reported:?} is missing in {:?}",
                applied.effects
            );
            self.sessions.get_mut(&next).unwrap().read = None;
        }
    }

    /// Returns the only started message of a lost session, or else the only suspect among them.
    pub fn culprit(&self, id: SubscriptionId, mut started: Vec<u64>) -> Option<u64> {
        if started.len() > 1 {
            started.retain(|at| self.subs[&id].items[*at as usize].is_suspect);
        }
        started.pop().filter(|_| started.is_empty())
    }

    /// Returns a message whose session was lost. The second time makes it a suspect.
    fn interrupt(&mut self, id: SubscriptionId, offset: u64, applied: &Observed<'_>) {
        let item = self.item(id, offset);
        item.is_suspect = item.is_suspect || item.was_interrupted;
        item.was_interrupted = true;
        self.count_release(id, offset, None, applied);
    }

    /// Returns a message that a lost session had not started. Only the delivery of a suspect counts, and the third release
    /// makes a suspect.
    fn lose_unstarted(&mut self, id: SubscriptionId, offset: u64, applied: &Observed<'_>) {
        if self.is_spared(id, offset, None, applied.stamp) {
            return self.spare(id, offset, None, applied);
        }
        let item = self.item(id, offset);
        if item.is_suspect {
            return self.count_release(id, offset, None, applied);
        }
        item.releases += 1;
        item.is_suspect = item.releases - item.before_redrive.1 >= 3;
        self.counts.released += 1;
        self.recall(id, offset, applied);
    }

    /// Applies a consumer's own release, which clears a suspect that it had started.
    pub fn settle_release(
        &mut self,
        id: SubscriptionId,
        offset: u64,
        was_started: bool,
        delay_ms: Option<u64>,
        applied: &Observed<'_>,
    ) {
        let item = self.item(id, offset);
        item.was_interrupted = false;
        item.is_retrying = false;
        if self.is_spared(id, offset, None, applied.stamp) {
            return self.spare(id, offset, delay_ms, applied);
        }
        self.item(id, offset).is_suspect &= !was_started;
        self.count_release(id, offset, delay_ms, applied);
    }

    /// Counts a failure, then dead-letters the message or schedules its retry.
    pub fn fail(
        &mut self,
        id: SubscriptionId,
        offset: u64,
        kind: FailureKind,
        code: u32,
        delay_ms: Option<u64>,
        applied: &Observed<'_>,
    ) {
        self.item(id, offset).is_retrying = true;
        if self.is_spared(id, offset, Some((kind, code)), applied.stamp) {
            let item = self.item(id, offset);
            item.is_suspect = false;
            item.lost_last = None;
            return self.spare(id, offset, delay_ms, applied);
        }
        let max_attempts = self.max_attempts(&self.subs[&id], offset);
        let max_deliveries = self.subs[&id].config.max_deliveries;
        let item = self.item(id, offset);
        item.failures += 1;
        item.failed_at = Some(applied.place);
        item.history.push((applied.stamp, kind, code));
        item.is_suspect &= kind == FailureKind::SessionLost;
        let is_last = item.failures + 1 >= max_attempts;
        item.lost_last = (kind == FailureKind::SessionLost).then_some(is_last);
        let mut over = Vec::new();
        let deliveries = item.deliveries - item.before_redrive.0;
        let failures = item.failures;
        if failures >= max_attempts {
            over.push(DeadReason::MaxAttempts);
        }
        if deliveries >= max_deliveries {
            over.push(DeadReason::MaxDeliveries);
        }
        self.counts.failures += 1;
        if self.expires_with_lease(id, offset, applied) {
            over.extend([DeadReason::Expired, DeadReason::MaxAge]);
        }
        if !over.is_empty() {
            self.end_message(id, offset, over, applied);
            return;
        }
        let (from, until) = match delay_ms {
            Some(ms) => (ms.min(DELAY_MS_MAX) * 1_000, ms.min(DELAY_MS_MAX) * 1_000),
            None => self.wait_us(id, offset),
        };
        let from = Timestamp(applied.stamp.0 + from);
        let until = Timestamp(applied.stamp.0 + until);
        self.item(id, offset).state = State::Scheduled { from, to: until };
    }

    /// Returns the shortest and longest backoff after the latest failure, in microseconds.
    fn wait_us(&self, id: SubscriptionId, offset: u64) -> (u64, u64) {
        let sub = &self.subs[&id];
        let failures = sub.items[offset as usize].failures;
        let own = self.message(sub, offset).initial_ms;
        let ms = match &sub.config.backoff {
            Backoff::Fixed { wait_ms } if own == 0 => *wait_ms as f64,
            Backoff::Fixed { .. } => own as f64,
            Backoff::List { waits_ms } => {
                let step = (failures as usize - 1).min(waits_ms.len() - 1);
                waits_ms[step] as f64
            }
            Backoff::Exponential { initial_ms, multiplier_milli, max_ms } => {
                let initial = if own == 0 { *initial_ms } else { own };
                let grown = f64::from(*multiplier_milli) / 1_000.0;
                (initial as f64 * grown.powi(failures as i32 - 1)).min((*max_ms).max(own) as f64)
            }
        };
        // Allow rounding either way if the wait is not a whole number of milliseconds.
        let (low, high) = if ms.fract() == 0.0 { (ms, ms) } else { (ms.floor(), ms.ceil()) };
        let low = (low * 1_000.0) as u64;
        let high = (high * 1_000.0) as u64;
        match sub.config.jitter {
            Jitter::None => (low, high),
            Jitter::Equal => (low / 2, high),
            Jitter::Full => (0, high),
        }
    }

    pub fn release(
        &mut self,
        id: SubscriptionId,
        offset: u64,
        delay_ms: Option<u64>,
        applied: &Observed<'_>,
    ) {
        if self.is_spared(id, offset, None, applied.stamp) {
            self.spare(id, offset, delay_ms, applied)
        } else {
            self.count_release(id, offset, delay_ms, applied)
        }
    }

    pub fn count_release(
        &mut self,
        id: SubscriptionId,
        offset: u64,
        delay_ms: Option<u64>,
        applied: &Observed<'_>,
    ) {
        let max_deliveries = self.subs[&id].config.max_deliveries;
        let item = self.item(id, offset);
        item.releases += 1;
        item.state = match delay_ms {
            None | Some(0) => State::Ready,
            Some(ms) => {
                let due = applied.stamp.plus_ms(ms.min(DELAY_MS_MAX));
                State::Scheduled { from: due, to: due }
            }
        };
        let exceeds_limit = item.deliveries - item.before_redrive.0 >= max_deliveries;
        self.counts.released += 1;
        let mut over = Vec::new();
        if exceeds_limit {
            over.push(DeadReason::MaxDeliveries);
        }
        if self.expires_with_lease(id, offset, applied) {
            over.extend([DeadReason::Expired, DeadReason::MaxAge]);
        }
        if !over.is_empty() {
            self.end_message(id, offset, over, applied);
        }
    }

    /// Applies a recall, which does not count toward any limit.
    pub fn recall(&mut self, id: SubscriptionId, offset: u64, applied: &Observed<'_>) {
        let item = self.item(id, offset);
        if !item.is_restored {
            item.deliveries -= 1;
            item.recalls += 1;
        }
        item.state = State::Ready;
        if self.expires_with_lease(id, offset, applied) {
            self.end_message(id, offset, vec![DeadReason::Expired, DeadReason::MaxAge], applied);
        }
    }

    /// Returns whether a message that expired while leased is dead-lettered now that its lease has ended.
    fn expires_with_lease(&self, id: SubscriptionId, offset: u64, applied: &Observed<'_>) -> bool {
        let item = &self.subs[&id].items[offset as usize];
        let outlived = self.outlived(&self.subs[&id], offset, applied.stamp);

        (item.is_expired || outlived != Some(false)) && self.is_removed(id, offset, applied)
    }
}

/// Decides whether the core must accept or refuse a settlement. `None` stands for an ack.
fn expected(
    item: &Item,
    session: SessionId,
    delivery: Delivery,
    settlement: Option<&SettleOutcome>,
) -> Expected {
    if item.lease() == Some((session, delivery)) {
        return Expected::Accept;
    }
    let named = |past: &&PastLease| (past.session, past.delivery) == (session, delivery);
    let past = item.leases.iter().find(named);
    let is_last = item.leases.last() == past;
    let ending = past.and_then(|past| past.ending);
    let repeats = is_last && ending.is_some() && ending == self::ending(settlement);
    match (item.state, settlement) {
        (State::Leased { .. }, _) => Expected::Refuse,
        _ if ending == Some(Ending::Cancelled) => Expected::Refuse,
        _ if item.was_moved || item.redrives > 0 => Expected::Either,
        (State::Ready | State::Scheduled { .. } | State::Acked | State::Dead, _) if repeats => {
            Expected::Accept
        }
        (State::Ready | State::Scheduled { .. }, None) => match ending {
            Some(Ending::Taken) if is_last => Expected::Accept,
            Some(_) => Expected::Either,
            None => Expected::Refuse,
        },
        // The state stays the same whether it is accepted or refused.
        (State::Gone, Some(_)) if repeats => Expected::Either,
        (State::Acked | State::Gone, None) => Expected::Either,
        _ => Expected::Refuse,
    }
}

fn ending(settlement: Option<&SettleOutcome>) -> Option<Ending> {
    match settlement {
        None => Some(Ending::Ack),
        Some(SettleOutcome::Nack { .. }) => Some(Ending::Nack),
        Some(SettleOutcome::Reject { .. }) => Some(Ending::Reject),
        Some(SettleOutcome::Release { .. }) => Some(Ending::Release),
        Some(SettleOutcome::Extend) => None,
    }
}

pub fn names(ranges: &[LeaseRange]) -> Vec<LeaseName> {
    let each = |range: &LeaseRange| {
        let offset = range.offset.0;
        let delivery = range.delivery;
        (0..u64::from(range.count)).map(move |i| name(offset + i, delivery))
    };
    ranges.iter().flat_map(each).collect()
}

fn reports_loss(effects: &[Effect], session: SessionId, lease: LeaseName) -> bool {
    effects.iter().any(|effect| match effect {
        Effect::LeasesLost { session: holder, leases, .. } => {
            *holder == session && leases.contains(&lease)
        }
        _ => false,
    })
}
