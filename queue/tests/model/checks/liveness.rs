//! Liveness checks on dispatch: once it reports no more work, everything that is due must have been proposed, in the
//! right order. Also computes the latest time at which the core must wake up.

use std::collections::BTreeMap;

use millpond_protocol::control::{LeaseName, RedriveTarget};
use millpond_protocol::{Offset, SessionId, SubscriptionId, Timestamp, TopicId};
use millpond_queue::{Expired, LAG_MS, OffsetRun, PRODUCER_IDLE_MS, Record, SESSION_GRACE_MS};

use crate::checks::proposals::DispatchPass;
use crate::coverage::Rule;
use crate::state::*;

impl Model {
    /// Checks that no work is left after dispatch has reported that there is none.
    pub fn check_nothing_left(&mut self, now: Timestamp, turn: &DispatchPass) {
        self.check_no_take_left(now);
        self.check_no_move_left();
        self.check_prefetched_are_recalled();
        let mut overtaken = BTreeMap::new();
        for sub in self.subs.values().filter(|sub| sub.is_queue()) {
            let retries = self.check_order(sub, now, turn);
            overtaken.extend(retries.into_iter().filter_map(|retry| {
                let since = self.check_overtaking(sub, retry, now, turn)?;
                Some(((sub.id, retry), since))
            }));
            self.check_no_idle_session(sub, now);
        }
        if !overtaken.is_empty() {
            self.reached.insert(Rule::RetryOvertakenInSweep);
        }
        self.overtaken = overtaken;
        for (id, session) in &self.sessions {
            self.check_deadlines(*id, session, now);
        }
        self.check_handled_letters_reclaimed();
        for (key, producer) in &self.producers {
            let over = producer.active.plus_ms(PRODUCER_IDLE_MS + 1) <= now;
            let goes = self.pending.iter().any(|record| {
                matches!(record, Record::Expire(Expired::Producers { producers }) if producers.contains(key))
            });
            assert!(!over || goes, "idle producer {key:?} was not expired: {producer:?}");
        }
        for (id, redrive) in self.redrives.iter().filter(|(_, redrive)| redrive.rate.is_none()) {
            let goes = |at: &u64| {
                let proposed = self.has_pending_step(*id);
                proposed || !self.can_redrive(redrive, *at)
            };
            let gone = redrive.letters.iter().filter(|at| goes(at)).count() as u64;
            assert!(
                gone == redrive.letters.len() as u64 || gone + redrive.done >= redrive.total,
                "a redrive without a rate limit is unfinished at {now:?}: {redrive:?}"
            );
        }
    }

    /// Checks that handled dead letters are reclaimed, even after an earlier one that is kept.
    fn check_handled_letters_reclaimed(&self) {
        for (id, at, letter) in self.letters() {
            let has =
                |run: &OffsetRun| run.offset.0 <= at && at - run.offset.0 < u64::from(run.count);
            let goes = self.pending.iter().any(|record| match record {
                Record::Reclaim { topic, ranges } => *topic == id && ranges.iter().any(has),
                _ => false,
            });
            let is_kept = self.topics[&id].history_ms() > 0;
            assert!(
                goes || is_kept || !self.is_handled(id, at),
                "{at} of {id:?} was handled but not reclaimed: {letter:?}"
            );
        }
    }

    /// Returns whether an unhandled dead letter is at this offset and its redrive target still exists.
    pub fn can_redrive(&self, redrive: &Redrive, at: u64) -> bool {
        let topic = self.topics.get(&redrive.dead);
        let letter = topic.and_then(|topic| topic.messages[at as usize].letter.as_ref());
        let has_target = letter.is_some_and(|letter| match redrive.target {
            RedriveTarget::Topic => self.topics.contains_key(&letter.topic),
            RedriveTarget::Subscription => self.subs.contains_key(&letter.sub),
        });
        has_target && !self.is_handled(redrive.dead, at)
    }

    /// Returns the offsets of the messages that are certainly deliverable now.
    pub fn waiting(&self, sub: &Sub, now: Timestamp) -> Vec<u64> {
        let proposed = self.proposed_of(sub.id);
        // A new message whose lease was refused returns when the next lease of a later message is applied.
        let is_passed = |at: u64| {
            sub.items[at as usize].leases.is_empty()
                && self.proposed_offsets.contains(&(sub.id, at))
                && proposed.iter().any(|lease| lease.offset.0 > at)
        };
        let surely = |at: &u64| {
            self.available(sub, *at)
                .is_some_and(|(_, until)| until <= now)
                && !self.is_proposed(sub.id, *at)
                && !is_passed(*at)
                && !sub.withholds(*at)
                && !self.is_trim_pending(sub.topic, *at)
                && self.outlived(sub, *at, now) == Some(false)
                // A delayed message that becomes due while leases are pending may wait until they are applied.
                && (proposed.is_empty() || self.message(sub, *at).delay_ms == 0)
        };
        (0..sub.items.len() as u64).filter(surely).collect()
    }

    /// Returns whether a pending trim covers this message, which rules out delivering it.
    pub fn is_trim_pending(&self, id: TopicId, offset: u64) -> bool {
        self.pending.iter().any(|record| match record {
            Record::Trim { topic, first } => *topic == id && offset < first.0,
            _ => false,
        })
    }

    /// Returns the sessions that can certainly take a message now.
    pub fn free_sessions(&self, sub: &Sub) -> Vec<SessionId> {
        let is_free = |id: &SessionId| {
            let session = &self.sessions[id];
            let ends = self.pending.iter().any(
                |record| matches!(record, Record::SessionEnd { session, .. } if session == id),
            );
            // A consumer that shares the subscription and has let a message wait is limited to its own pace.
            let waited = |lease: &LeaseName| {
                self.proposed_at[&(*id, *lease)].plus_ms(LAG_MS) <= session.alive
            };
            let may_lag = self.sessions_of(sub.id).len() > 1 && session.sent.iter().any(waited);
            let is_limited = session.held_max.is_some() || may_lag;
            let is_busy = is_limited && !self.leases_of(*id).is_empty();
            session.attached
                && !ends
                && !is_busy
                && (session.sent.len() as u64) < session.max_messages
                && session.max_bytes == u64::MAX
        };
        self.sessions_of(sub.id).into_iter().filter(is_free).collect()
    }

    /// Checks that no message waits while a session is free to take it.
    fn check_no_idle_session(&self, sub: &Sub, now: Timestamp) {
        let free = self.free_sessions(sub);
        if !self.delivers(sub, now) || free.is_empty() {
            return;
        }
        let (waiting, suspects): (Vec<_>, Vec<_>) = self
            .waiting(sub, now)
            .into_iter()
            .partition(|at| self.must_be_isolated(sub, *at) == Some(false));
        assert!(waiting.is_empty(), "{free:?} are free at {now:?}, {waiting:?} wait: {sub:?}");
        // A session that started none of its messages gets a suspected poison message only if all others are idle too.
        let held_max = |id: &SessionId| self.sessions[id].held_max;
        let mut all = self.sessions_of(sub.id).into_iter();
        let is_any = all.all(|id| !self.sessions[&id].attached || held_max(&id) == Some(0));
        let is_suspect = |lease: &LeaseName| {
            self.isolated.contains(&(sub.id, lease.offset.0, lease.delivery))
                || sub.items.get(lease.offset.0 as usize).is_some_and(|item| item.may_be_isolated())
        };
        let without = free.iter().find(|id| {
            let may_take = is_any || held_max(id).is_none();
            may_take && !self.leases_of(**id).iter().any(is_suspect)
        });
        assert!(
            suspects.is_empty() || without.is_none(),
            "{without:?} is free while the suspects {suspects:?} wait: {sub:?}"
        );
    }

    /// Checks the retries that were delivered before a waiting one, although they came due later. Only a sweep does that.
    /// They must have lower offsets, and must have been due when it was first overtaken, which is the time returned.
    fn check_overtaking(
        &self,
        sub: &Sub,
        waiting: (Timestamp, u64),
        now: Timestamp,
        turn: &DispatchPass,
    ) -> Option<Timestamp> {
        let mut since = self.overtaken.get(&(sub.id, waiting)).copied();
        let retried = turn.retried.get(&sub.id).into_iter();
        for &(due, at) in retried.flat_map(|all| all.range(waiting..)) {
            assert!(
                at < waiting.1 && due <= *since.get_or_insert(now),
                "{at}, due at {due:?}, was delivered before {waiting:?} of {:?}, overtaken since {since:?}",
                sub.id
            );
        }
        since
    }

    /// Checks the delivery order: new messages by offset, and about as many as retries while both are waiting. Returns
    /// the waiting retries whose due time is known, as (due time, offset).
    fn check_order(&self, sub: &Sub, now: Timestamp, turn: &DispatchPass) -> Vec<(Timestamp, u64)> {
        let waiting = self.waiting(sub, now);
        let plain = waiting.iter().filter(|at| self.must_be_isolated(sub, **at) == Some(false));
        let mut new_waits = None;
        let mut retry_waits = Vec::new();
        for &at in plain {
            let item = &sub.items[at as usize];
            let is_new = item.is_untried() && self.message(sub, at).delay_ms == 0;
            match item.state {
                State::Scheduled { from, to } if item.failures > 0 && from == to => {
                    retry_waits.push((from, at));
                }
                State::Ready if is_new && item.releases == 0 && !item.was_moved => {
                    new_waits = new_waits.or(Some(at));
                }
                _ => {}
            }
        }
        let last_new = turn.new.get(&sub.id).and_then(|all| all.last().copied());
        if let (Some(waits), Some(last)) = (new_waits, last_new) {
            assert!(last < waits, "{last} was delivered before {waits} of {:?}", sub.id);
        }
        let (retried, new) = turn.counts.get(&sub.id).copied().unwrap_or_default();
        if new_waits.is_some() && new + retried >= 4 {
            assert!(retried <= new + 2, "{retried} retries, {new} new of {:?}", sub.id);
        }
        if !retry_waits.is_empty() && new + retried >= 4 {
            assert!(new <= retried + 2, "{new} new, {retried} retries of {:?}", sub.id);
        }
        retry_waits
    }

    /// Checks that an expiry has been proposed for a session, and for each of its leases, whose deadline has passed.
    fn check_deadlines(&self, id: SessionId, session: &Session, now: Timestamp) {
        let ends = self.pending.iter().any(
            |record| matches!(record, Record::SessionEnd { session: other, .. } if *other == id),
        );
        let config = &self.subs[&session.sub].config;
        let held = self.applied_leases(id);
        let gone = if session.attached {
            session.seen().plus_ms(config.lease_ms) <= now && !held.is_empty()
        } else {
            session.since.plus_ms(SESSION_GRACE_MS) <= now
        };
        assert!(ends || !gone, "{id:?} should have ended by {now:?}: {session:?}");
        if ends || !session.attached {
            return;
        }
        // From its fourth delivery on, a message waits for a sign of life, and those behind it wait too. That takes at most
        // the longest lease of these tests, and one more check.
        let may_wait = session.sent.iter().any(|lease| lease.delivery.0 > 3);
        let hold_ms = config.hold_max_ms + if may_wait { 31_000 } else { 0 };
        for lease in held {
            let item = &self.subs[&session.sub].items[lease.offset.0 as usize];
            let State::Leased { at, .. } = item.state else {
                continue;
            };
            let over = match session.started_at.get(&lease) {
                Some(begun) => begun.plus_ms(config.processing_timeout_ms),
                None if session.since <= at => at.plus_ms(hold_ms),
                // After a resume, the core does not know whether the lease was started, so it may wait for the
                // processing timeout too.
                None => session.since.plus_ms(hold_ms.max(config.processing_timeout_ms)),
            };
            let expires =
                self.is_expiring(id, lease) || self.is_expiry_pending(session.sub, lease.offset.0);
            assert!(over > now || expires, "{lease:?} of {id:?} is overdue at {now:?}: {over:?}");
        }
    }

    /// Returns whether a pending record expires or trims this message.
    fn is_expiry_pending(&self, sub: SubscriptionId, offset: u64) -> bool {
        self.pending.iter().any(|record| match record {
            Record::Expire(Expired::Ttl { offsets, .. }) => offsets.contains(&Offset(offset)),
            Record::Expire(Expired::TopicTtl { below, .. }) => below.0 > offset,
            Record::Expire(Expired::MaxAge { subscription, below }) => {
                *subscription == sub && below.0 > offset
            }
            Record::Trim { first, .. } => first.0 > offset,
            _ => false,
        })
    }

    /// Returns the next time at which work becomes due without any input. Assumes that no proposal is pending.
    pub fn next_event(&self, now: Timestamp) -> Option<Timestamp> {
        let mut events = Vec::new();
        for sub in self.subs.values().filter(|sub| sub.is_queue()) {
            let delivers_from = self.delivers_from(sub, now);
            let has_consumer =
                !self.free_sessions(sub).is_empty() || self.takers_of(sub.id).next().is_some();
            events.extend(sub.deadlines());
            for at in 0..sub.items.len() as u64 {
                let item = &sub.items[at as usize];
                let message = self.message(sub, at);
                if let Some(from) = delivers_from
                    && has_consumer
                    && !sub.withholds(at)
                    && self.must_be_isolated(sub, at) == Some(false)
                    && let Some((_, until)) = self.available(sub, at)
                {
                    events.push(until.max(from));
                }
                if message.ttl_ms > 0 && item.redrives == 0 && !item.is_finished() {
                    events.push(message.published.plus_ms(message.ttl_ms));
                }
            }
        }
        for (id, session) in &self.sessions {
            let config = &self.subs[&session.sub].config;
            if !session.attached {
                events.push(session.since.plus_ms(SESSION_GRACE_MS));
            } else if let [_, ..] = self.applied_leases(*id)[..] {
                events.push(session.seen().plus_ms(config.lease_ms));
                let mark = |lease: LeaseName| session.started_at.get(&lease).copied();
                let begun = self.applied_leases(*id).into_iter().filter_map(mark);
                events.extend(begun.map(|at| at.plus_ms(config.processing_timeout_ms)));
            }
        }
        events.extend(self.takers.values().map(|waiting| self.latest_end(waiting)));
        let idle = self.producers.values();
        events.extend(idle.map(|producer| producer.active.plus_ms(PRODUCER_IDLE_MS + 1)));
        events.into_iter().filter(|at| *at > now).min()
    }
}
