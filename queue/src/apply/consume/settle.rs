//! Applies settlements (ack, nack, reject, release). `lease_end.rs` decides what follows all but an ack.
//!
//! A settlement identifies its lease by offset and delivery number. A late ack is accepted as long as the message is
//! waiting, because the work was done, even if the lease was lost in a crash. Any other late settlement changes
//! nothing. Repeating a settlement succeeds and has no further effect.

use std::ops::Range;

use millpond_protocol::control::{LeaseName, MessageState, Outcome as Settlement};
use millpond_protocol::hot::AckRun;
use millpond_protocol::{ErrorCode, Offset, SessionId, SubscriptionId, Timestamp, TopicId};

use super::lease_end::{LeaseEnd, ReleaseCause};
use crate::apply::unknown_subscription;
use crate::effect::{Applied, Refusal};
use crate::level::Level;
use crate::planted::{self, Bug};
use crate::queue::{Queue, RecordMeta};
use crate::record::{AWAITED_ROOM, FailureKind, MISFIT, SettleEntry, SettleGroupsRecord};
use crate::state::dirty;
use crate::state::subscription::Subscription;
use crate::state::subscription::lease::LeaseRun;
use crate::state::subscription::ledger::Cause;
use crate::state::subscription::redelivery::SettlementKind;
use crate::state::volatile::journal::JournalEvent;

/// The parts of a nack, reject or release on which `apply` depends.
#[derive(Copy, Clone, Debug)]
pub(in crate::apply) struct SettleItem<'a> {
    lease: LeaseName,
    outcome: &'a Settlement,
    /// If the nack has a delay, this message waits for this delay instead.
    own_delay_ms: Option<u64>,
    begun_at: Option<Timestamp>,
}

impl<'a> From<&'a SettleEntry> for SettleItem<'a> {
    fn from(entry: &'a SettleEntry) -> Self {
        Self {
            lease: entry.lease,
            outcome: &entry.outcome,
            own_delay_ms: None,
            begun_at: entry.begun_at,
        }
    }
}

impl Queue {
    pub(in crate::apply) fn settle_groups(
        &mut self,
        at: RecordMeta,
        record: &SettleGroupsRecord,
    ) -> Applied {
        let items = record.leases().zip(record.own_delays_ms());
        let items = items.map(|((lease, group), own_delay_ms)| SettleItem {
            lease,
            outcome: &group.outcome,
            own_delay_ms,
            begun_at: group.begun_at,
        });
        self.settle(at, record.subscription, record.session, &[], items)
    }

    /// Applies the settlements of a record. Each is accepted or refused independently of the others.
    pub(in crate::apply) fn settle<'a>(
        &mut self,
        at: RecordMeta,
        sub_id: SubscriptionId,
        session: SessionId,
        acks: &[AckRun],
        items: impl Iterator<Item = SettleItem<'a>>,
    ) -> Applied {
        let Some(sub) = self.subscriptions.get(&sub_id) else {
            return unknown_subscription();
        };
        if !sub.is_queue() {
            return Applied::error(
                ErrorCode::WrongMode,
                "a stream subscription does not settle individual messages; commit an offset instead",
            );
        }
        self.dirty.mark(dirty::leases(sub_id, 0));
        self.dirty.mark(dirty::sessions(sub_id, 0));
        let mut refused = Vec::new();
        let mut count = 0;
        for ack in acks {
            self.ack_run(at, sub_id, session, ack, count, &mut refused);
            count += u64::from(ack.run);
        }
        for item in items {
            if let Err(state) = self.settle_item(at, sub_id, session, item) {
                refused.push(refusal(count, state));
            }
            count += 1;
        }
        self.store.add_work(refused.len() as u64);
        self.stats.counters.settlements_late += refused.len() as u64;
        self.wake(sub_id);
        Applied::Settled { count, refused }
    }

    /// Applies the acks for a run of offsets. `ordinal` is the index of its first offset within the record.
    pub(in crate::apply) fn ack_run(
        &mut self,
        at: RecordMeta,
        sub_id: SubscriptionId,
        session: SessionId,
        ack: &AckRun,
        ordinal: u64,
        refused: &mut Vec<Refusal>,
    ) {
        let first = ack.offset.0;
        let end = ack.offset.0 + u64::from(ack.run);
        // Walk the acked range one lease run at a time, so that the common case costs one step per run.
        let mut offset = first;
        while offset < end {
            let Some(sub) = self.subscriptions.get_mut(&sub_id) else {
                return;
            };
            let run = sub.leases.next(offset).copied();
            let run = run.filter(|run| run.first < end);
            let Some(run) = run.filter(|run| run.first <= offset) else {
                // Nothing is leased before the next run, so these acks are late or repeated.
                let stop = run.map_or(end, |run| run.first);
                for at_offset in offset..stop {
                    if let Err(state) = self.ack_late(at, sub_id, session, at_offset, ack) {
                        refused.push(refusal(ordinal + (at_offset - first), state));
                    }
                }
                offset = stop;
                continue;
            };
            let stop = run.end.min(end);
            // Only the current lease can ack a leased message. An ack for an older lease must not finish a message that
            // is being processed again.
            let is_mine = run.session == session && run.delivery == ack.delivery.0;
            if is_mine || planted::is(Bug::StaleSettlementAccepted) {
                sub.leases.cut(offset, stop);
                sub.tally.note_attempts(&run, stop - offset, at.timestamp);
                sub.note_task_acks(offset..stop, Some(&run), at.timestamp);
                let has_breaker = sub.has_breaker();
                self.ack(sub_id, session, offset, stop);
                if has_breaker {
                    self.note_acks(sub_id, offset, stop);
                }
            } else {
                let state = MessageState::Leased;
                let lost = (offset..stop).map(|at| refusal(ordinal + (at - first), state));
                refused.extend(lost);
            }
            offset = stop;
        }
    }

    /// Finishes acknowledged messages whose leases have already been removed.
    pub(super) fn ack(&mut self, sub_id: SubscriptionId, session: SessionId, first: u64, end: u64) {
        self.add_to_journal(sub_id, first..end, |queue| JournalEvent::Acked {
            consumer: queue.consumer_name(session),
        });
        match self.sessions.get_mut(&session) {
            Some(session) => {
                session.leases -= (end - first).min(session.leases);
                while let Some((&offset, _)) = session.live.suspects.range(first..end).next()
                    && let Some(sub) = self.subscriptions.get_mut(&sub_id)
                {
                    session.live.suspects.remove(&offset);
                    sub.dispatch.suspects_acked += 1;
                }
            }
            None => self.restart_idle_time(sub_id),
        }
        self.stats.counters.acked += end - first;
        self.forget_retries(sub_id, first, end);
        let end = end + u64::from(planted::is(Bug::AckTakesNeighbour));
        self.finish_acked(sub_id, session, first..end);
    }

    fn finish_acked(&mut self, sub_id: SubscriptionId, session: SessionId, offsets: Range<u64>) {
        let overtaken = self.overtaken_among(sub_id, offsets.clone());
        self.finish_by(sub_id, offsets, Cause::Acked, |queue| queue.consumer_name(session));
        for (offset, member) in overtaken {
            self.replay_overtaken(sub_id, offset, member);
        }
    }

    /// Removes the retry entries in `first..end` and releases their pins. Their failures go into the history.
    pub(in crate::apply) fn forget_retries(
        &mut self,
        sub_id: SubscriptionId,
        first: u64,
        end: u64,
    ) {
        let Some(sub) = self.subscriptions.get_mut(&sub_id) else {
            return;
        };
        let topic = self.topics.get(&sub.topic);
        let topic = topic.filter(|topic| sub.keeps_history(topic));
        // Messages that failed together are usually adjacent, so search only after a miss.
        let mut at = first;
        while at < end {
            at = match sub.retries.take(at) {
                Some(retry) => {
                    self.pins.unpin_record(retry.record_id());
                    if let Some(topic) = topic {
                        sub.history.add_attempts(at, &retry, topic, self.last);
                    }
                    at + 1
                }
                None => sub.retries.next_in(at + 1, end).unwrap_or(end),
            };
        }
    }

    /// Applies an ack for a message that is not leased. If the ack is refused, returns the message's state.
    fn ack_late(
        &mut self,
        at: RecordMeta,
        sub_id: SubscriptionId,
        session: SessionId,
        offset: u64,
        ack: &AckRun,
    ) -> Result<(), MessageState> {
        let sub = self.subscriptions.get(&sub_id).ok_or(MessageState::Gone)?;
        let lease = LeaseName { offset: Offset(offset), delivery: ack.delivery };
        match self.check_late_ack(sub, session, lease, at.timestamp) {
            // A repeated ack succeeds.
            Err(MessageState::Acked) => return Ok(()),
            checked => checked?,
        }
        self.stats.counters.acked += 1;
        let has_breaker = sub.has_breaker();
        if let Some(sub) = self.subscriptions.get_mut(&sub_id) {
            sub.note_task_acks(offset..offset + 1, None, at.timestamp);
        }
        self.forget_retries(sub_id, offset, offset + 1);
        self.finish_acked(sub_id, session, offset..offset + 1);
        if has_breaker {
            self.note_acks(sub_id, offset, offset + 1);
        }
        Ok(())
    }

    /// Checks that an ack would finish this message, which is not leased. Otherwise returns the message's state.
    pub(in crate::apply) fn check_late_ack(
        &self,
        sub: &Subscription,
        session: SessionId,
        lease: LeaseName,
        now: Timestamp,
    ) -> Result<(), MessageState> {
        let offset = lease.offset.0;
        let delivery = lease.delivery.0;
        let topic = self.topics.get(&sub.topic).ok_or(MessageState::Gone)?;
        let state = sub.state_of(offset, topic, now);
        if state == MessageState::Acked {
            let was_cancelled = sub.cancelled_leases.covers(lease);
            return Err(if was_cancelled { MessageState::Gone } else { state });
        }
        // The ack is valid if it names a lease that the message really had since it last entered
        // the subscription.
        let retry = sub.retries.get(offset);
        let retry = retry.as_deref();
        let was_leased = (delivery > sub.delivery_base || self.has_level(Level::Causes))
            && retry.is_some_and(|retry| retry.was_leased(session, delivery));
        // A delivery is sent before its lease is durable, so after a broker crash the lease can be missing although the
        // work was done. Such a lease would have had the next delivery number, and its session must predate the
        // restart. The upper half of a session id is the recovery epoch in which it was opened.
        let last = retry.map_or(0, |retry| retry.delivery).max(sub.delivery_base);
        let predates_restart = (session.0 >> 32) < u64::from(self.recovery_epoch);
        let lease_lost_in_crash = predates_restart
            && sub.lanes.is_none()
            && !sub.is_unsorted(offset)
            && state == MessageState::Ready
            && delivery == last + 1
            && sub.sessions.contains(&session)
            && self.predates_identity(sub.topic, lease.offset);
        (was_leased || lease_lost_in_crash).then_some(()).ok_or(state)
    }

    /// Returns whether a message was stored before the last startup.
    ///
    /// A consumer cannot have received a newer message before that startup. If it names such an
    /// offset, the log has been replaced by an older copy, and the consumer had a different message
    /// at that offset.
    fn predates_identity(&self, topic: TopicId, offset: Offset) -> bool {
        self.identities.head.is_none() || self.identities.run_of((topic, offset)).is_some()
    }

    /// Applies a nack, reject or release. If it is refused, returns the message's state.
    pub(super) fn settle_item(
        &mut self,
        at: RecordMeta,
        sub_id: SubscriptionId,
        session: SessionId,
        item: SettleItem<'_>,
    ) -> Result<(), MessageState> {
        let offset = item.lease.offset.0;
        let cause = match item.begun_at.filter(|_| self.has_level(Level::Failures)) {
            Some(AWAITED_ROOM) => ReleaseCause::FullTopic,
            Some(MISFIT) => ReleaseCause::Misfit,
            _ => ReleaseCause::Other,
        };
        let Some(sub) = self.subscriptions.get_mut(&sub_id) else {
            return Err(MessageState::Gone);
        };
        let delivery = item.lease.delivery.0;
        let mine = |run: &&LeaseRun| {
            (run.session == session && run.delivery == delivery)
                || planted::is(Bug::StaleSettlementAccepted)
        };
        // If the lease is no longer current, succeed only when this repeats the settlement that ended it.
        if sub.leases.get(offset).filter(mine).is_none() {
            let Some(topic) = self.topics.get(&sub.topic) else {
                return Err(MessageState::Gone);
            };
            let state = sub.state_of(offset, topic, at.timestamp);
            let is_repeated = self.is_repeated_settlement(sub_id, session, item);
            return if is_repeated { Ok(()) } else { Err(state) };
        }
        let ending = match item.outcome {
            // An extension only restarts the processing clock, which is volatile. The lease continues.
            Settlement::Extend => return Ok(()),
            Settlement::Nack { delay_ms, code, .. } => LeaseEnd::Failure {
                kind: FailureKind::Nack,
                code: *code,
                delay_ms: delay_ms.map(|shared_ms| item.own_delay_ms.unwrap_or(shared_ms)),
                started_at: item.begun_at,
            },
            Settlement::Reject { kind, code, .. } => {
                LeaseEnd::Reject { kind: *kind, code: *code, started_at: item.begun_at }
            }
            // A suspect that is released before its handler started has not been shown to be harmless.
            Settlement::Release { delay_ms } => LeaseEnd::Release {
                delay_ms: *delay_ms,
                suspect: item.begun_at.is_none()
                    && sub.retries.get(offset).is_some_and(|retry| retry.suspect),
                cause,
            },
        };
        let error = match item.outcome {
            Settlement::Nack { reason, .. } | Settlement::Reject { reason, .. } => reason.as_str(),
            Settlement::Release { .. } | Settlement::Extend => "",
        };
        self.cut_and_end_with(at, sub_id, offset, ending, true, error);
        Ok(())
    }

    /// Returns whether this same settlement has already ended this lease.
    fn is_repeated_settlement(
        &self,
        sub_id: SubscriptionId,
        session: SessionId,
        item: SettleItem<'_>,
    ) -> bool {
        let Some(sub) = self.subscriptions.get(&sub_id) else {
            return false;
        };
        let Some(settlement_kind) = settlement_kind(item.outcome) else {
            return false;
        };
        let this = (session, item.lease.delivery.0, Some(settlement_kind));
        if let Some(retry) = sub.retries.get(item.lease.offset.0) {
            return (retry.session, retry.delivery, retry.settled) == this;
        }
        let letter = self.dead_letter_of(sub, item.lease.offset.0);
        letter.is_some_and(|letter| (letter.session, letter.delivery, letter.settled) == this)
    }
}

fn settlement_kind(settlement: &Settlement) -> Option<SettlementKind> {
    match settlement {
        Settlement::Nack { .. } => Some(SettlementKind::Nack),
        Settlement::Reject { .. } => Some(SettlementKind::Reject),
        Settlement::Release { .. } => Some(SettlementKind::Release),
        Settlement::Extend => None,
    }
}

fn refusal(ordinal: u64, state: MessageState) -> Refusal {
    Refusal { ordinal, code: ErrorCode::LeaseLost, state }
}
