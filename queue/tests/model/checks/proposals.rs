//! Safety checks on dispatch: every lease, stream read, expiry, trim and redrive step that it proposes must be allowed
//! at that moment. `liveness.rs` checks that none is missing.

use std::collections::{BTreeMap, BTreeSet};

use millpond_protocol::control::LeaseName;
use millpond_protocol::policy::OnLimit;
use millpond_protocol::{Offset, SessionId, SubscriptionId, Timestamp, TopicId};
use millpond_queue::{
    DeliveryRange, Expired, LAG_MS, LeaseKind, LeaseRange, OffsetRun, PRODUCER_IDLE_MS, Proposal,
    Record, SESSION_GRACE_MS,
};

use crate::rules::edits::step_of;
use crate::state::*;

/// The deliveries of one dispatch pass, collected to check their order.
#[derive(Debug, Default)]
pub struct DispatchPass {
    /// First deliveries by offset. This and `retried`, which is keyed by (due time, offset), omit isolated deliveries.
    pub new: BTreeMap<SubscriptionId, BTreeSet<u64>>,
    pub retried: BTreeMap<SubscriptionId, BTreeSet<(Timestamp, u64)>>,
    /// The number of redeliveries (including released messages) and of first deliveries (including delayed ones).
    pub counts: BTreeMap<SubscriptionId, (usize, usize)>,
    /// The number of deliveries that one call to dispatch may propose.
    pub budget: usize,
}

impl Model {
    /// Checks that a proposal is allowed now, and adds it to the model.
    pub fn check_proposal(&mut self, proposal: &Proposal, now: Timestamp, turn: &mut DispatchPass) {
        match proposal {
            Proposal::Lease { record, session, subscription, topic, ranges } => {
                let each = |run: &DeliveryRange| LeaseRange {
                    offset: run.offset,
                    count: run.count,
                    delivery: run.delivery,
                };
                let same = Record::Lease {
                    subscription: *subscription,
                    session: *session,
                    ranges: ranges.iter().map(each).collect(),
                };
                assert_eq!(*record, same, "the record must match the deliveries");
                assert_eq!(self.subs[subscription].topic, *topic);
                let mark = self.pending.len();
                for run in ranges {
                    for i in 0..u64::from(run.count) {
                        self.check_delivery(*subscription, *session, run, i, now, turn);
                        // Add each lease separately for now, so that the check of the next one sees it.
                        let offset = Offset(run.offset.0 + i);
                        self.pending.push(Record::Lease {
                            subscription: *subscription,
                            session: *session,
                            ranges: vec![LeaseRange { offset, count: 1, ..each(run) }],
                        });
                    }
                }
                self.pending.truncate(mark);
                self.pending.push(record.clone());
                self.check_session_limits(*session, ranges);
            }
            Proposal::Log(record) => {
                self.check_proposed_record(record, now);
                self.limit_after_hold_timeout(record);
                self.pending.push(record.clone());
            }
            Proposal::Take { record, taker } => self.check_take(record, *taker, now, turn),
            Proposal::NothingToTake { taker } => self.check_nothing_to_take(*taker, now),
            Proposal::Stream { session, subscription, topic, offset, count } => {
                assert_eq!(self.subs[subscription].topic, *topic);
                self.check_stream_read(*subscription, *session, *offset, u64::from(*count));
            }
        }
    }

    pub fn check_delivery(
        &mut self,
        id: SubscriptionId,
        to: SessionId,
        run: &DeliveryRange,
        i: u64,
        now: Timestamp,
        turn: &mut DispatchPass,
    ) {
        let at = run.offset.0 + i;
        self.check_flow(id, at, now);
        let sub = &self.subs[&id];
        let item = &sub.items[at as usize];
        let context = format!("offset {at} of {id:?} delivered to {to:?} at {now:?}: {item:?}");
        assert!(!sub.paused && !self.leases_suspended && sub.is_queue(), "{context}");
        let Some((from, until)) = self.available(sub, at) else {
            panic!("not available: {context}");
        };
        assert!(from <= now, "I5, too early: {context}");
        let again = self.invalidated.contains(&(id, name(at, run.delivery)));
        let is_other = sub.was_moved && !again;
        assert!(is_other || !self.is_proposed(id, at), "two leases proposed at once: {context}");
        let reported = (run.delivery.0, run.attempt);
        let used = item.leases.iter().map(|past| past.delivery.0).max();
        if sub.was_moved || item.has_run_again {
            assert!(used < Some(reported.0), "delivery number reused: {context}");
            assert_eq!(reported.1, item.failures + 1, "{context}");
        } else {
            let delivery = item.deliveries + item.recalls + 1;
            assert_eq!(reported, (delivery, item.failures + 1), "{context}");
        }
        let outlived = self.outlived(sub, at, now) == Some(true);
        assert!(!outlived, "expired: {context}");
        assert!(!self.is_at_max_in_flight(sub), "too many in flight: {context}");
        let exact = from == until;
        let isolated = self.must_be_isolated(sub, at);
        let is_new = item.is_untried();
        let is_retry = item.failures > 0 && exact;
        let is_delayed = self.message(sub, at).delay_ms > 0;
        if isolated == Some(false) && is_retry && item.state != State::Ready {
            turn.retried.entry(id).or_default().insert((from, at));
        }
        let counts = turn.counts.entry(id).or_default();
        if is_new {
            counts.1 += 1;
        } else if isolated != Some(true) {
            // A suspect goes first, and is no part of the retries' half.
            counts.0 += 1;
        }
        if isolated == Some(false) && is_new && !is_delayed {
            turn.new.entry(id).or_default().insert(at);
        }
        if LeaseKind::of(to).is_some() {
            return;
        }
        self.proposed_at.insert((to, name(at, run.delivery)), now);
        self.proposed_offsets.insert((id, at));
        if isolated == Some(true) {
            self.isolated.insert((id, at, run.delivery));
        }
        let session = self.sessions.get_mut(&to).expect("the session exists");
        assert!(session.attached && session.sub == id, "{context}");
        session.sent.push(name(at, run.delivery));
        session.delivered_at = now;
        let sent = session.sent.len() as u64;
        let credit = session.max_messages;
        assert!(sent <= credit, "{sent} sent with credit for {credit}: {context}");
        assert!(session.max_bytes > 0, "no byte credit: {context}");
    }

    /// After a hold timeout, limits the session to the number of leases that it has started.
    fn limit_after_hold_timeout(&mut self, record: &Record<'_>) {
        let Record::Expire(Expired::Held { session, ranges, .. }) = record else {
            return;
        };
        let held = self.leases_of(*session);
        let session = self.sessions.get_mut(session).expect("the session exists");
        let is_lost = |lease: &LeaseName| is_in(ranges, *lease);
        if let Some(last) = session.sent.iter().rposition(is_lost) {
            let begun = held.iter().filter(|lease| session.started_at.contains_key(lease));
            session.held_max = Some(begun.count() as u64);
            session.taken_back = last as u64 + 1;
        }
    }

    /// Checks the limits on a session's leases: it may get no suspect beyond its allowance, and after a hold timeout it
    /// may hold no more than it is working on.
    fn check_session_limits(&self, to: SessionId, given: &[DeliveryRange]) {
        let id = self.sessions[&to].sub;
        let held = self.leases_of(to);
        if let Some(max) = self.sessions[&to].held_max {
            let is_little = held.len() as u64 <= max.max(1);
            assert!(is_little, "{to:?} is limited to {max}, but holds {held:?}");
        }
        let suspects = held
            .iter()
            .filter(|lease| self.isolated.contains(&(id, lease.offset.0, lease.delivery)));
        if given.iter().any(|run| self.isolated.contains(&(id, run.offset.0, run.delivery))) {
            let allowance = 1 + self.suspects_acked.get(&id).unwrap_or(&0);
            assert!(
                suspects.count() <= allowance,
                "{to:?} has over {allowance} suspects: {held:?}"
            );
        }
    }

    /// Returns whether the message must be delivered in isolation, or `None` if either is allowed. Isolation applies to
    /// suspected poison messages, and to the last attempt after a lost session.
    pub fn must_be_isolated(&self, sub: &Sub, offset: u64) -> Option<bool> {
        let item = &sub.items[offset as usize];
        let is_last = item.failures + 1 >= self.max_attempts(sub, offset);
        match item.is_suspect {
            true => Some(true),
            // If the policy changed since the failure, either is allowed.
            false if item.lost_last.is_some() && item.failures > 0 => {
                (item.lost_last == Some(is_last)).then_some(is_last)
            }
            false => Some(false),
        }
    }

    fn check_stream_read(&mut self, id: SubscriptionId, to: SessionId, offset: Offset, count: u64) {
        let sub = &self.subs[&id];
        let topic = &self.topics[&sub.topic];
        let session = &self.sessions[&to];
        let context = format!("{count} from {offset} to {to:?}: {sub:?} {session:?}");
        assert!(!sub.is_queue() && !sub.paused, "{context}");
        assert_eq!(sub.line.first(), Some(&to), "only the active session may read: {context}");
        assert!(session.attached, "{context}");
        let cursor = session.read.unwrap_or(0).max(sub.committed).max(topic.first);
        let cursor = (cursor..).find(|at| !sub.gone.contains(at));
        assert_eq!(
            Some(offset.0),
            cursor,
            "a stream must be read in order, without gaps: {context}"
        );
        let mut run = offset.0..offset.0 + count;
        assert!(
            !run.any(|at| sub.gone.contains(&at)),
            "a reclaimed offset was delivered: {context}"
        );
        assert!(count > 0 && offset.0 + count <= topic.next(), "{context}");
        let session = self.sessions.get_mut(&to).unwrap();
        session.read = Some(offset.0 + count);
        session.sent.extend((0..count).map(|i| name(offset.0 + i, Default::default())));
        assert!(session.sent.len() as u64 <= session.max_messages, "credit exceeded: {context}");
    }

    fn check_proposed_record(&mut self, record: &Record<'_>, now: Timestamp) {
        // A seek or a new subscription can revive messages that were about to expire, so these records may be proposed
        // again. No message is dead-lettered twice by that.
        let again = matches!(
            record,
            Record::Reclaim { .. }
                | Record::ForgetFinished { .. }
                | Record::Expire(
                    Expired::Ttl { .. } | Expired::TopicTtl { .. } | Expired::MaxAge { .. }
                )
        );
        let has_rival = matches!(record, Record::Edit(step)
            if step_of(step).is_some_and(|(bulk_action, ..)| self.stepped_by_hand.contains(&bulk_action)));
        assert!(again || has_rival || !self.pending.contains(record), "proposed twice: {record:?}");
        match record {
            Record::SessionEnd { session, clean, begun, story } => {
                assert!(!clean, "only a client can end a session cleanly");
                self.check_session_end(*session, begun, now);
                let begun = begun.iter().flat_map(|run| (run.offset.0..).take(run.count as usize));
                assert_eq!(
                    story.is_some(),
                    self.culprit(self.sessions[session].sub, begun.collect()).is_some(),
                    "a failure history is needed exactly when one message is charged"
                );
            }
            Record::Expire(expired) => self.check_expiry(expired, now),
            Record::TimedOut(record) => self.check_timed_out(record, now),
            Record::Trim { topic, first } => self.check_trim(*topic, first.0, now),
            // `check_memory` checks what it forgets.
            Record::ForgetFinished { .. } => {}
            Record::Reclaim { topic, ranges } => self.check_reclaim(*topic, ranges, now),
            Record::Edit(step) => match step_of(step).expect("dispatch proposes only steps") {
                (bulk_action, letters, next) if self.redrives.contains_key(&bulk_action) => {
                    self.check_redrive_step(bulk_action, &letters, next, now)
                }
                (bulk_action, offsets, next) if self.move_actions.contains_key(&bulk_action) => {
                    self.check_move_step(bulk_action, &offsets, next, now)
                }
                (bulk_action, ..) => self.check_edit_step(bulk_action, step, now),
            },
            other => panic!("dispatch must not propose {other:?}"),
        }
    }

    fn check_redrive_step(&self, id: u64, letters: &[Offset], next: Offset, now: Timestamp) {
        let redrive = &self.redrives[&id];
        assert!(!redrive.cancelled);
        assert!(!self.has_pending_step(id), "two steps of {redrive:?}");
        for at in letters {
            assert!(redrive.letters.contains(&at.0), "{at:?} is not a dead letter of {redrive:?}");
        }
        for at in redrive.letters.range(..next.0) {
            let is_chosen = letters.contains(&Offset(*at));
            assert!(is_chosen || !self.can_redrive(redrive, *at), "the redrive skips {at}");
        }
        if let Some(rate) = redrive.rate {
            let time = now.ms_since(redrive.begun) + 1_000;
            // A restart resets the rate limiter, which allows one extra step.
            let steps = u64::from(self.recovery_epoch);
            let allowed = u64::from(rate) * time.div_ceil(1_000) + steps;
            let sent = redrive.done + letters.len() as u64;
            assert!(sent <= allowed, "{sent} in {time} ms at {rate}/s: {redrive:?}");
        }
    }

    fn check_session_end(&self, session: SessionId, begun: &[OffsetRun], now: Timestamp) {
        let known = &self.sessions[&session];
        let ends = |record: &Record<'_>| matches!(record, Record::SessionEnd { session: other, .. } if *other == session);
        assert!(!self.pending.iter().any(ends), "{session:?} is ended twice");
        let lease_ms = self.subs[&known.sub].config.lease_ms;
        let over = if known.attached {
            known.alive.plus_ms(lease_ms)
        } else {
            known.since.plus_ms(SESSION_GRACE_MS)
        };
        assert!(over <= now, "{session:?} is ended at {now:?}, before {over:?}: {known:?}");
        let reported: BTreeSet<u64> = begun
            .iter()
            .flat_map(|run| run.offset.0..run.offset.0 + u64::from(run.count))
            .collect();
        let held = self.leases_of(session).into_iter();
        let marked = held.filter(|lease| known.started_at.contains_key(lease));
        let marked: BTreeSet<u64> = marked.map(|lease| lease.offset.0).collect();
        // Leases that are only proposed may be omitted.
        let applied = self.applied_leases(session).into_iter();
        let applied: BTreeSet<u64> = applied.map(|lease| lease.offset.0).collect();
        let least: BTreeSet<u64> = marked.intersection(&applied).copied().collect();
        assert!(
            reported.is_superset(&least) && reported.is_subset(&marked),
            "{session:?} had started {marked:?}, not {reported:?}"
        );
    }

    fn check_expiry(&self, expired: &Expired, now: Timestamp) {
        match expired {
            Expired::Processing { subscription, session, items } => {
                let ms = self.subs[subscription].config.processing_timeout_ms;
                for item in items {
                    let begun = self.start_time(*session, item.lease);
                    let begun = begun.unwrap_or_else(|| panic!("{item:?} was never started"));
                    assert!(
                        begun.plus_ms(ms) <= now,
                        "{item:?} was started at {begun:?} and times out too early at {now:?}"
                    );
                    assert_eq!(item.story.begun_at, Some(begun));
                    assert!(!self.is_expiring(*session, item.lease), "{item:?} expires twice");
                }
            }
            Expired::Recalled { subscription, session, ranges } => {
                self.check_recall(*subscription, *session, ranges, now)
            }
            Expired::Held { subscription, session, ranges } => {
                let ms = self.subs[subscription].config.hold_max_ms;
                let processing = self.subs[subscription].config.processing_timeout_ms;
                for range in ranges {
                    for at in range.offset.0..range.offset.0 + u64::from(range.count) {
                        let lease = name(at, range.delivery);
                        assert_eq!(self.start_time(*session, lease), None, "{lease:?} is started");
                        assert!(!self.is_expiring(*session, lease), "{lease:?} expires twice");
                        let handed = self.proposed_at[&(*session, lease)];
                        let known = &self.sessions[session];
                        // After a resume, the core does not know which older leases were started, so either timeout may
                        // apply.
                        let over = if known.resumed > handed {
                            handed.plus_ms(processing.min(ms))
                        } else {
                            handed.plus_ms(ms)
                        };
                        assert!(over <= now, "{lease:?} may be held until {over:?}, not {now:?}");
                    }
                }
            }
            Expired::Ttl { topic, offsets } => {
                for at in offsets {
                    let message = &self.topics[topic].messages[at.0 as usize];
                    let over = message.published.plus_ms(message.ttl_ms);
                    assert!(message.ttl_ms > 0 && over <= now, "{at:?} lives until {over:?}");
                }
            }
            Expired::TopicTtl { topic, below } => {
                let topic = &self.topics[topic];
                let ms = topic.config.ttl_ms.expect("a topic TTL expiry needs a TTL");
                for message in &topic.messages[..below.0 as usize] {
                    let over = message.published.plus_ms(ms);
                    assert!(over <= now, "a message lives until {over:?}, not {now:?}");
                }
            }
            // This form is for redriven messages, and `apply` decides which.
            Expired::MaxAge { below: millpond_protocol::Offset(0), .. } => {}
            Expired::MaxAge { subscription, below } => {
                let sub = &self.subs[subscription];
                let ms = sub.config.max_age_ms.expect("a max-age expiry needs a maximum age");
                for message in &self.topics[&sub.topic].messages[..below.0 as usize] {
                    let over = message.published.plus_ms(ms);
                    assert!(over <= now, "a message may wait until {over:?}, not {now:?}");
                }
            }
            Expired::Subscription { .. } => panic!("only `expiring` has subscriptions that expire"),
            Expired::Producers { producers } => {
                for key in producers {
                    let over = self.producers[key].active.plus_ms(PRODUCER_IDLE_MS);
                    assert!(over <= now, "{key:?} is remembered until {over:?}, not {now:?}");
                }
            }
        }
    }

    /// Checks a recall of unstarted messages. Unless they were sent before an outage, they must have waited for `LAG_MS`,
    /// and another consumer must have credit.
    fn check_recall(
        &self,
        id: SubscriptionId,
        from: SessionId,
        ranges: &[LeaseRange],
        now: Timestamp,
    ) {
        let has_credit = |other: &SessionId| {
            let session = &self.sessions[other];
            *other != from && session.attached && (session.sent.len() as u64) < session.max_messages
        };
        let sub = &self.subs[&id];
        let is_wanted = self.sessions_of(id).iter().any(has_credit)
            && self.sessions[&from].attached
            && !sub.paused
            && !self.leases_suspended;
        for range in ranges {
            for at in range.offset.0..range.offset.0 + u64::from(range.count) {
                let lease = name(at, range.delivery);
                assert_eq!(self.start_time(from, lease), None, "{lease:?} is started");
                assert!(!self.is_expiring(from, lease), "{lease:?} expires twice");
                let sent = self.proposed_at[&(from, lease)];
                if sub.breaker.outage.is_some_and(|outage| sent <= outage.since) {
                    continue;
                }
                assert!(is_wanted, "no consumer wants {ranges:?}");
                let late = sent.plus_ms(LAG_MS);
                assert!(late <= now, "{lease:?} is recalled before {late:?}");
            }
        }
    }

    /// Asserts that the session holds the lease, and returns the time at which it was started, if it was.
    fn start_time(&self, session: SessionId, lease: LeaseName) -> Option<Timestamp> {
        let held = self.leases_of(session).contains(&lease);
        assert!(held, "{session:?} does not hold {lease:?}");
        self.sessions[&session].started_at.get(&lease).copied()
    }

    pub fn is_expiring(&self, session: SessionId, lease: LeaseName) -> bool {
        self.pending.iter().any(|record| match record {
            Record::Expire(Expired::Processing { session: of, items, .. }) => {
                *of == session && items.iter().any(|item| item.lease == lease)
            }
            Record::Expire(
                Expired::Held { session: of, ranges, .. }
                | Expired::Recalled { session: of, ranges, .. },
            ) => *of == session && is_in(ranges, lease),
            _ => false,
        })
    }

    /// Checks that dispatch reclaims only handled dead letters, what lies behind an unclaimed message, and the finished
    /// messages of a topic with a history, once retention allows it. `reclaim` checks what the record then takes, and
    /// `check_memory` that no history ends early.
    fn check_reclaim(&self, id: TopicId, ranges: &[OffsetRun], now: Timestamp) {
        let topic = &self.topics[&id];
        for run in ranges {
            for at in run.offset.0..run.offset.0 + u64::from(run.count) {
                let message = &topic.messages[at as usize];
                let is_handled = message.letter.is_some() && self.is_handled(id, at);
                let is_behind = (0..at).any(|earlier| self.is_unhandled(id, earlier));
                let is_spent = topic.history_ms() > 0 && !self.is_needed(id, at);
                assert!(
                    is_handled || is_behind || is_spent,
                    "{at} of {id:?} is neither a handled dead letter nor spent"
                );
                let old = message.published.plus_ms(topic.config.retention_ms) <= now;
                let goes = old || exceeds_limit_from(topic, at);
                assert!(goes, "{at} of {id:?} is within retention");
            }
        }
    }

    fn check_trim(&self, id: TopicId, first: u64, now: Timestamp) {
        let topic = &self.topics[&id];
        let is_over_limit = !self.has_room(id, None);
        assert!(
            (first > topic.first || is_over_limit) && first <= topic.next(),
            "{first} of {topic:?}"
        );
        let full = is_over_limit || exceeds_limit_from(topic, first - 1);
        for at in topic.first..first {
            let message = &topic.messages[at as usize];
            let old = message.published.plus_ms(topic.config.retention_ms) <= now;
            let finished = !self.is_unread(id, at);
            let forced = full && topic.config.on_limit != OnLimit::RefusePublish;
            assert!(finished || forced, "{at} of {id:?} is not finished: trim to {first}");
            assert!(old || full, "{at} of {id:?} is within retention: trim to {first}");
        }
    }
}

/// Returns whether the messages from `at` on exceed the topic's limits. The core knows the sizes of single messages
/// only approximately, so half of the byte limit counts as full.
fn exceeds_limit_from(topic: &Topic, at: u64) -> bool {
    let kept = &topic.messages[at as usize..];
    let bytes: u64 = kept.iter().map(|message| message.bytes).sum();
    let max_messages = topic.config.max_messages;
    let max_bytes = topic.config.max_bytes;
    max_messages.is_some_and(|limit| kept.len() as u64 > limit)
        || max_bytes.is_some_and(|limit| bytes > limit / 2)
}

pub fn is_in(ranges: &[LeaseRange], lease: LeaseName) -> bool {
    ranges.iter().any(|range| {
        let all = range.offset.0..range.offset.0 + u64::from(range.count);
        range.delivery == lease.delivery && all.contains(&lease.offset.0)
    })
}
