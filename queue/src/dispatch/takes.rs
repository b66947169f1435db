//! Keeps takes waiting until they are served or their time is up, and proposes the end of overdue timed leases.

use std::sync::Arc;

use millpond_protocol::control::LeaseName;
use millpond_protocol::{Delivery, ErrorCode, Offset, SubscriptionId, Timestamp, WireError};

use crate::effect::Proposal;
use crate::limits::{
    EXPIRE_MAX, SESSION_GRACE_MS, TAKE_MESSAGES_MAX, TAKE_SORT_WAIT_MS, TAKER_NAME,
    TIMED_LEASE_MS_MAX,
};
use crate::queue::Queue;
use crate::record::{
    FailureHistory, FailureKind, HistoryItem, LeaseKind, LoggedSettlement, MISFIT, NamedRecord,
    Overdue, Record, SettleTakenRecord, Settlement, TakenSettlement, TimedOutRecord,
};
use crate::state::subscription::lease::Term;
use crate::state::subscription::redelivery::{Failure, Retry, history_with};
use crate::state::subscription::takers::{Requester, Taker};
use crate::state::subscription::takes::TakeScope;
use crate::state::subscription::tasks::TaskChoice;
use crate::state::volatile::timers::Timer;

impl Queue {
    /// Adds a take. Unless it is cancelled, exactly one of these follows: a [`Proposal::Take`], a
    /// [`Proposal::NothingToTake`], an [`Effect::TakerEnded`](crate::Effect::TakerEnded), or a `Start` record.
    pub fn add_taker(
        &mut self,
        id: SubscriptionId,
        taker: Taker,
        now: Timestamp,
    ) -> Result<(), WireError> {
        self.check_taker(id, &taker)?;
        self.begin_wait(id, taker, None, now);
        self.wake(id);
        Ok(())
    }

    /// Checks that a subscription can serve this take.
    pub fn check_taker(&self, id: SubscriptionId, taker: &Taker) -> Result<(), WireError> {
        let refused = |code, text: String| Err(WireError::new(code, text));
        if !(1..=TAKE_MESSAGES_MAX).contains(&taker.count) {
            let text = format!(
                "a take may ask for 1 to {TAKE_MESSAGES_MAX} messages, not {}",
                taker.count
            );
            return refused(ErrorCode::InvalidPolicy, text);
        }
        if taker.lease_ms > TIMED_LEASE_MS_MAX {
            let text = format!("a lease may last at most 12 hours, not {} ms", taker.lease_ms);
            return refused(ErrorCode::InvalidPolicy, text);
        }
        let Some(sub) = self.subscriptions.get(&id) else {
            let text = "the subscription has been deleted";
            return refused(ErrorCode::UnknownSubscription, text.to_owned());
        };
        if !sub.is_queue() {
            let text =
                "messages cannot be taken from a stream subscription; use a queue subscription";
            return refused(ErrorCode::WrongMode, text.to_owned());
        }
        Ok(())
    }

    pub(super) fn begin_wait(
        &mut self,
        id: SubscriptionId,
        taker: Taker,
        choice: Option<&TaskChoice>,
        now: Timestamp,
    ) {
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let is_first = sub.dispatch.takers.is_empty();
        sub.dispatch.takers.insert(taker, choice, &sub.dispatch.workers);
        sub.dispatch.last_take_at = Some(now);
        self.scheduler.timers.arm(Timer::Takers(id), taker.until);
        if is_first {
            self.note_subscription(id);
        }
    }

    /// Cancels a take. Returns false if it is no longer waiting.
    pub fn cancel_taker(&mut self, id: SubscriptionId, taker: u64) -> bool {
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return false;
        };
        let removed = sub.dispatch.takers.remove(taker);
        if sub.dispatch.takers.is_empty() {
            self.note_subscription(id);
        }
        removed.is_some()
    }

    /// Notes the sender of a take, so that one that gives its name counts as a consumer. Returns the name for
    /// [`Self::named`]: the given one, or else the token's.
    pub fn note_taker(
        &mut self,
        id: SubscriptionId,
        by: Requester,
        now: Timestamp,
    ) -> Option<String> {
        self.note_consumer(id, &by, now);
        by.consumer.or(by.token)
    }

    /// Notes that the subscription is being read, and counts the sender of the take as a consumer if it gives its name.
    pub fn note_consumer(&mut self, id: SubscriptionId, by: &Requester, now: Timestamp) {
        self.restart_idle_time(id);
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        if let Some(topic) = self.topics.get_mut(&sub.topic) {
            topic.active_subscriptions.taken_at = Some(now);
        }
        if let Some(name) = &by.consumer {
            sub.dispatch.taker_names.insert(name, now);
        }
    }

    /// Adds the consumer's name to a `Take` or `SettleTaken` record.
    #[must_use]
    pub fn named<'a>(&self, consumer: Option<String>, record: Record<'a>) -> Record<'a> {
        match consumer {
            Some(consumer) => Record::Named(Box::new(NamedRecord { consumer, record })),
            None => record,
        }
    }

    /// Like [`Self::settle_taken_record`], with the name of the consumer: the one that the request gives, or else the
    /// one of the take, or else the token's.
    pub fn named_settlements(
        &mut self,
        id: SubscriptionId,
        by: Requester,
        settlements: Vec<(LeaseName, Settlement)>,
        now: Timestamp,
    ) -> Record<'static> {
        let taker = settlements.iter().find_map(|(lease, _)| {
            let (run, _) = self.timed_lease(id, *lease)?;
            Some(self.subscriptions[&id].leases.taker_of(&run)?.to_owned())
        });
        let token = taker.or(by.token);
        let consumer = self.note_taker(id, Requester { token, ..by }, now);
        if let (Some(sub), Some(name)) = (self.subscriptions.get_mut(&id), &consumer) {
            sub.dispatch.taker_names.refresh(name, now);
        }
        let name = consumer.as_deref().unwrap_or(TAKER_NAME);
        let record = self.settlements_of(id, name, settlements);
        self.named(consumer, record)
    }

    /// Returns the record for these settlements, with the failure history of each nack and reject.
    #[must_use]
    pub fn settle_taken_record(
        &self,
        subscription: SubscriptionId,
        settlements: impl IntoIterator<Item = (LeaseName, Settlement)>,
    ) -> Record<'static> {
        self.settlements_of(subscription, TAKER_NAME, settlements)
    }

    fn settlements_of(
        &self,
        subscription: SubscriptionId,
        consumer: &str,
        settlements: impl IntoIterator<Item = (LeaseName, Settlement)>,
    ) -> Record<'static> {
        let sub = self.subscriptions.get(&subscription);
        let items = settlements.into_iter().map(|(lease, settlement)| {
            let is_misfit = matches!(settlement, Settlement::Misfit { .. });
            let settlement = LoggedSettlement::from(settlement);
            let failure = match settlement {
                LoggedSettlement::Nack { code, .. } => Some((FailureKind::Nack, code)),
                LoggedSettlement::Reject { code, .. } => Some((FailureKind::Reject, code)),
                _ => None,
            };
            let term = self.timed_lease(subscription, lease).map(|(_, term)| term);
            let history = failure.zip(term).map(|((kind, code), term)| {
                let retry = sub.and_then(|sub| sub.retries.get(lease.offset.0));
                let retry = retry.as_deref();
                history(retry, kind, code, consumer, term, self.last)
            });
            let mut taken_at = term.map(|term| term.taken_at);
            if is_misfit {
                taken_at = Some(MISFIT);
            } else if let (LoggedSettlement::Release { .. }, Some(sub)) = (&settlement, sub) {
                taken_at = sub.start_of_release(lease, taken_at);
            }
            TakenSettlement { lease, settlement, taken_at, history: history.unwrap_or_default() }
        });
        Record::SettleTaken(SettleTakenRecord { subscription, items: items.collect() })
    }

    /// Proposes to end the timed leases that are overdue. A subscription has at most one such proposal pending.
    pub(super) fn on_timed_leases_timer(
        &mut self,
        id: SubscriptionId,
        now: Timestamp,
        out: &mut Vec<Proposal>,
    ) {
        let sub = self.subscriptions.get_mut(&id);
        let Some(sub) = sub.filter(|sub| !sub.dispatch.is_timeout_proposed) else {
            return;
        };
        let started_at = self.scheduler.started_at;
        let mut failed = Vec::new();
        let mut released = Vec::new();
        let runs = sub.leases.overdue(now);
        let leases = runs.flat_map(|run| (run.first..run.end).map(move |offset| (offset, run)));
        for (offset, run) in leases.take(EXPIRE_MAX as usize) {
            let Some(term) = run.term else { continue };
            let lease = LeaseName { offset: Offset(offset), delivery: Delivery(run.delivery) };
            // A client cannot settle or extend while the broker is away, so a restart must not cost it an attempt.
            let spans_restart =
                term.taken_at < started_at && term.deadline <= started_at.plus_ms(SESSION_GRACE_MS);
            if spans_restart || run.session == LeaseKind::Visibility.holder() {
                released.push(lease);
                continue;
            }
            // A worker times its handlers itself, and renews their leases for as long as it lives and the broker allows.
            let take = sub.leases.take_of(run);
            let is_worker_lost = take.is_some_and(|take| take.scope == TakeScope::Worker)
                && term.deadline < term.taken_at.plus_ms(TIMED_LEASE_MS_MAX);
            let (kind, code) = if is_worker_lost {
                (FailureKind::SessionLost, 0)
            } else {
                (FailureKind::ProcessingTimeout, 0)
            };
            let consumer = sub.leases.taker_of(run).unwrap_or(TAKER_NAME);
            let story = FailureHistory {
                begun_at: Some(term.taken_at),
                history: history(
                    sub.retries.get(offset).as_deref(),
                    kind,
                    code,
                    consumer,
                    term,
                    now,
                ),
            };
            failed.push(Overdue { lease, story });
        }
        if failed.is_empty() && released.is_empty() {
            if let Some(deadline) = sub.leases.first_deadline() {
                self.scheduler.timers.arm(Timer::TimedLeases(id), deadline);
            }
            return;
        }
        sub.dispatch.is_timeout_proposed = true;
        // `TimedOut` leaves a lease alone if this has renewed it.
        out.extend(sub.renewal_of_waiting_acks(&failed, now).map(Proposal::Log));
        out.push(Proposal::Log(Record::TimedOut(TimedOutRecord {
            subscription: id,
            failed,
            released,
        })));
    }

    /// Gives the takes whose time is up a last dispatch pass, or ends them if deliveries are suspended.
    pub(super) fn on_takers_timer(
        &mut self,
        id: SubscriptionId,
        now: Timestamp,
        out: &mut Vec<Proposal>,
    ) {
        if self.is_held() {
            return self.end_waits(id, now.next(), now, out);
        }
        self.wake(id);
        // Deliveries may be suspended before the pass runs, and only this timer ends the takes then.
        let sub = self.subscriptions.get(&id);
        if let Some((until, _)) = sub.and_then(|sub| sub.dispatch.takers.first_deadline()) {
            self.scheduler.timers.arm(Timer::Takers(id), next_check(until, now));
        }
    }

    /// Ends the takes whose time is up, after a pass that found nothing more for them.
    pub(super) fn end_waits_unless_timing_out(
        &mut self,
        id: SubscriptionId,
        now: Timestamp,
        out: &mut Vec<Proposal>,
    ) {
        let sub = self.subscriptions.get(&id);
        let Some(sub) = sub.filter(|sub| !sub.dispatch.takers.is_empty()) else {
            return;
        };
        // A message whose lease ran out during a take's wait counts as ready, so that take waits for the record that
        // ends the lease. Later deadlines do not hold it up, or a steady stream of them would keep it waiting.
        let first_deadline = sub.leases.first_deadline().filter(|_| !sub.paused);
        let mut before = first_deadline.map_or(now.next(), |deadline| deadline.min(now.next()));
        // Likewise, a take should not end empty because a ready message has yet to be sorted or to reach its lane.
        let is_unsorted = self.topics.get(&sub.topic).is_some_and(|topic| sub.has_unsorted(topic));
        if !sub.paused && (is_unsorted || sub.dispatch.lanes.is_deferred) {
            before = before.min(Timestamp(now.0.saturating_sub(TAKE_SORT_WAIT_MS * 1_000)));
        }
        self.end_waits(id, before, now, out);
    }

    /// Ends the takes whose time was up before `before`, and arms the timer for the others.
    fn end_waits(
        &mut self,
        id: SubscriptionId,
        before: Timestamp,
        now: Timestamp,
        out: &mut Vec<Proposal>,
    ) {
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        while let Some((until, taker)) = sub.dispatch.takers.first_deadline() {
            if until >= before {
                return self.scheduler.timers.arm(Timer::Takers(id), next_check(until, now));
            }
            sub.dispatch.takers.remove(taker);
            if self.scheduler.worker_takes.end_wait(taker, id) {
                out.push(Proposal::NothingToTake { taker });
            }
        }
        // No take is left to look at again, and a manual clock would stop for this timer after every empty take.
        self.scheduler.timers.drop(Timer::Takers(id));
        self.note_subscription(id);
    }

    /// Keeps the timer and the topic's list of consumed subscriptions current after takes have left.
    pub(super) fn note_takers_left(&mut self, id: SubscriptionId) {
        let sub = self.subscriptions.get(&id);
        let Some(sub) = sub.filter(|sub| sub.dispatch.last_take_at.is_some()) else {
            return;
        };
        if let Some((until, _)) = sub.dispatch.takers.first_deadline() {
            self.scheduler.timers.arm(Timer::Takers(id), until);
        }
        self.note_subscription(id);
    }
}

/// How often takes that wait for a `TimedOut` record are looked at again, in milliseconds. The record usually wakes
/// them sooner.
const TIMEOUT_WAIT_MS: u64 = 100;

/// Returns when to look again at a take that waits until `until`.
fn next_check(until: Timestamp, now: Timestamp) -> Timestamp {
    if until > now { until } else { now.plus_ms(TIMEOUT_WAIT_MS) }
}

/// Returns a message's failure history, ending with the failure of a timed lease at `now`.
fn history(
    retry: Option<&Retry>,
    kind: FailureKind,
    code: u32,
    consumer: &str,
    term: Term,
    now: Timestamp,
) -> Vec<HistoryItem> {
    let last = Failure {
        at: now,
        duration_ms: now.ms_since(term.taken_at),
        consumer: Arc::from(consumer),
        kind,
        code,
        error: Arc::default(),
    };
    history_with(retry, &last)
}
