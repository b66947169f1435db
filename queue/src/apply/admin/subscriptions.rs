//! Creates, updates, pauses and deletes subscriptions.
//!
//! A new subscription of a dead-letter topic has no dead-letter topic unless it names one. A message that fails
//! permanently there is *parked*: it is finished for that subscription and stays in the topic.

use std::ops::Range;
use std::sync::Arc;

use millpond_protocol::control::{LeaseName, LostReason};
use millpond_protocol::name::{check_subscription, default_dead_letter};
use millpond_protocol::policy::SubscriptionPatch;
use millpond_protocol::{
    Delivery, ErrorCode, Offset, SessionId, SubscriptionConfig, SubscriptionId, SubscriptionMode,
    TopicConfig, TopicId,
};

use super::topics::too_many_topics;
use crate::apply::{unknown_subscription, unknown_topic};
use crate::effect::{Applied, Effect};
use crate::level::Level;
use crate::limits::SUBSCRIPTIONS_MAX;
use crate::queue::{Queue, RecordMeta};
use crate::record::StartPosition;
use crate::state::dirty::{self, ENTITY_MAX};
use crate::state::offsets::set::OffsetSet;
use crate::state::subscription::Subscription;
use crate::state::subscription::ledger::Cause;
use crate::state::volatile::timers::Timer;

impl Queue {
    pub(crate) fn subscription_create(
        &mut self,
        at: RecordMeta,
        topic_id: TopicId,
        name: &str,
        config: &SubscriptionConfig,
        start: StartPosition,
    ) -> Applied {
        if let Err(error) = check_subscription(name) {
            return Applied::error(ErrorCode::InvalidName, error.to_string());
        }
        if let Err(error) = config.check() {
            return Applied::error(ErrorCode::InvalidPolicy, error.to_string());
        }
        let Some(topic) = self.topics.get(&topic_id) else {
            return unknown_topic();
        };
        if topic.subscriptions.contains_key(name) {
            return Applied::error(
                ErrorCode::AlreadyExists,
                format!("subscription {name:?} already exists; update it or choose another name"),
            );
        }
        let id = self.subscriptions.next_id();
        if self.subscriptions.len() >= SUBSCRIPTIONS_MAX || id.0 >= ENTITY_MAX {
            let message = format!(
                "the limit of {SUBSCRIPTIONS_MAX} subscriptions is reached; delete one first"
            );
            return Applied::error(ErrorCode::LimitReached, message);
        }
        let start = topic.start_offset(start);
        let dead_topic = match self.dead_topic_for(at, topic_id, name, config) {
            Ok(dead_topic) => dead_topic,
            Err(outcome) => return outcome,
        };
        self.subscriptions.skip_ids_below(id.0 + 1);
        self.link_dead_topic(id, dead_topic);
        let name: Arc<str> = name.into();
        let sub = Subscription::new(
            id,
            topic_id,
            name.clone(),
            config.clone(),
            at.timestamp,
            &self.store,
        );
        self.subscriptions.insert(Subscription {
            dead_topic,
            start,
            ack_floor: start,
            cursor: start,
            ..sub
        });
        if let Some(topic) = self.topics.get_mut(&topic_id) {
            topic.subscriptions.insert(name, id);
            topic.keep_backlog();
        }
        // Messages that expired before the subscription existed must expire for it too.
        self.rescan_expirations(topic_id, start);
        self.take_over_members(id);
        self.leave_out_spent(id);
        self.finish_not_replayed(id, start);
        if self.has_level(Level::Accounting) {
            self.open_ledger(id);
        }
        self.resume_members(id);
        self.reset_dispatch(id);
        self.note_subscription(id);
        self.dirty.mark(dirty::META);
        self.dirty.mark(dirty::topic(topic_id, 0));
        self.dirty.mark(dirty::subscription(id, 0));
        self.applying.topics_to_trim.insert(topic_id);
        self.scheduler.timers.arm(Timer::Topic(topic_id), at.timestamp);
        self.scheduler.timers.arm(Timer::Subscription(id), at.timestamp);
        Applied::SubscriptionCreated(id)
    }

    /// Returns the dead-letter topic for a subscription, creating it if necessary.
    fn dead_topic_for(
        &mut self,
        at: RecordMeta,
        topic_id: TopicId,
        name: &str,
        config: &SubscriptionConfig,
    ) -> Result<Option<TopicId>, Applied> {
        let Some(target) = self.check_dead_topic(topic_id, name, config)? else {
            return Ok(None);
        };
        let existing = self.topics.id_of(target.as_str());
        let dead = existing.or_else(|| self.new_topic(at, &target, TopicConfig::default()));
        if let Some(dead) = existing.filter(|_| config.dead_letter.is_some()) {
            self.make_readers_park(dead);
        }
        dead.map(Some).ok_or_else(too_many_topics)
    }

    /// Prepares the subscriptions of a topic that is about to receive dead letters. Each loses its
    /// default dead-letter topic, if that is unused, and so parks its failures as it would if it
    /// had been created later. Otherwise a failure in one of them would move a dead letter out of
    /// reach of its source subscription.
    ///
    /// Below `Level::Causes` there is nothing to do, because a topic with such subscriptions is
    /// refused as a dead-letter topic.
    fn make_readers_park(&mut self, topic: TopicId) {
        let readers = Vec::from_iter(self.topics[&topic].subscriptions.values().copied());
        for id in readers {
            if let Some(sub) = self.subscriptions.get_mut(&id)
                && sub.config.dead_letter.is_none()
                && sub.dead.is_empty()
                && sub.rules.block_key_on_dead != Some(true)
                && let Some(dead) = sub.dead_topic.take()
            {
                self.unlink_dead_topic(id, Some(dead));
                self.dirty.mark(dirty::subscription(id, 0));
            }
        }
    }

    /// Returns the name of a subscription's dead-letter topic, or `None` if it is to have none.
    /// Fails if the subscription may not use that topic.
    fn check_dead_topic(
        &self,
        topic_id: TopicId,
        name: &str,
        config: &SubscriptionConfig,
    ) -> Result<Option<String>, Applied> {
        let cycle = |message: &str| Err(Applied::error(ErrorCode::DeadLetterCycle, message));
        let Some(topic) = self.topics.get(&topic_id) else {
            return Err(unknown_topic());
        };
        let may_chain = self.has_level(Level::Causes);
        let parks = topic.is_dead_letter && !(may_chain && config.dead_letter.is_some());
        if config.mode == SubscriptionMode::Stream || parks {
            return match &config.dead_letter {
                None => Ok(None),
                Some(_) if config.mode == SubscriptionMode::Stream => Err(Applied::error(
                    ErrorCode::WrongMode,
                    "a stream subscription has no dead letters; omit the dead-letter topic",
                )),
                Some(_) => cycle(
                    "a subscription of a dead-letter topic cannot have its own dead-letter topic; omit it",
                ),
            };
        }
        let default = default_dead_letter(&topic.name, name);
        let target = config.dead_letter.as_deref().unwrap_or(&default);
        if let Err(error) = millpond_protocol::name::check_topic(target) {
            let message = format!("invalid dead-letter topic name {target:?}: {error}");
            return Err(Applied::error(ErrorCode::InvalidName, message));
        }
        let Some(dead) = self.topics.id_of(target) else {
            return Ok(Some(target.to_owned()));
        };
        let has_dead_letters = |id| {
            let sub: Option<&Subscription> = self.subscriptions.get(id);
            sub.is_some_and(|sub| sub.dead_topic.is_some())
        };
        let chained = self.topics.get(&dead);
        let chained = chained.is_some_and(|t| t.subscriptions.values().any(has_dead_letters));
        if dead == topic_id {
            return cycle(
                "the dead-letter topic must differ from the source topic; choose another topic",
            );
        }
        if may_chain && self.leads_to(dead, topic_id) {
            return cycle(
                "the dead letters of that topic would lead back to this one; choose another topic",
            );
        }
        if chained && !may_chain {
            return cycle(
                "the dead-letter topic has a subscription with a dead-letter topic of its own, as happens if that \
                 subscription was created first; delete it and create it after this one, or choose another topic",
            );
        }
        Ok(Some(target.to_owned()))
    }

    pub(super) fn link_dead_topic(&mut self, sub: SubscriptionId, dead: Option<TopicId>) {
        if let Some(dead) = dead
            && let Some(topic) = self.topics.get_mut(&dead)
        {
            topic.sources.insert(sub);
            topic.is_dead_letter = true;
            self.dirty.mark(dirty::topic(dead, 0));
        }
    }

    pub(super) fn unlink_dead_topic(&mut self, sub: SubscriptionId, dead: Option<TopicId>) {
        if let Some(dead) = dead
            && let Some(topic) = self.topics.get_mut(&dead)
        {
            topic.sources.remove(&sub);
            self.dirty.mark(dirty::topic(dead, 0));
        }
    }

    pub(crate) fn subscription_update(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        patch: &SubscriptionPatch,
        out: &mut Vec<Effect>,
    ) -> Applied {
        if let Err(refused) = self.check_subscription_update(id, patch) {
            return refused;
        }
        let sub = &self.subscriptions[&id];
        let config = sub.config.patched(patch);
        let topic = sub.topic;
        let name = sub.name.clone();
        let old = sub.dead_topic;
        if patch.dead_letter.is_some() {
            let dead = match self.dead_topic_for(at, topic, &name, &config) {
                Ok(dead) => dead,
                Err(outcome) => return outcome,
            };
            self.unlink_dead_topic(id, old);
            self.link_dead_topic(id, dead);
            if let Some(sub) = self.subscriptions.get_mut(&id) {
                sub.dead_topic = dead;
            }
            self.remove_unused_dead_topic(old, topic, &name, out);
        }
        if let Some(sub) = self.subscriptions.get_mut(&id) {
            sub.config = config;
            sub.dispatch.reset_scan_hints();
            if patch.max_age_ms.is_some() {
                // Lower `age_floor` to the first message that survived below it. A message that was leased when it
                // reached the old `max_age` may have time left now. If its lease ended while there was no `max_age`, it
                // is still waiting.
                let ack_floor = sub.ack_floor.min(sub.age_floor);
                let scanned = sub.age_floor;
                let waits = sub.retries.next_in(ack_floor, scanned);
                let leased = sub.leases.next(ack_floor).map(|run| run.first.max(ack_floor));
                let first = waits.into_iter().chain(leased).fold(scanned, u64::min);
                sub.age_floor = first;
                sub.dispatch.age_proposed = sub.dispatch.age_proposed.min(first);
            }
            for session in &sub.sessions {
                self.scheduler.timers.arm(Timer::Session(*session), at.timestamp);
            }
        }
        self.reindex_last_attempts(id);
        self.subscriptions.note_push_change(id);
        self.note_subscription(id);
        self.dirty.mark(dirty::subscription(id, 0));
        self.scheduler.timers.arm(Timer::Subscription(id), at.timestamp);
        self.wake(id);
        Applied::Done
    }

    /// Checks an update, both for `apply` and for its preview.
    pub(super) fn check_subscription_update(
        &self,
        id: SubscriptionId,
        patch: &SubscriptionPatch,
    ) -> Result<(), Applied> {
        let sub = self.subscriptions.get(&id).ok_or_else(unknown_subscription)?;
        let config = sub.config.patched(patch);
        if let Err(error) = config.check() {
            return Err(Applied::error(ErrorCode::InvalidPolicy, error.to_string()));
        }
        if let Some(target) = &patch.dead_letter {
            self.check_dead_topic_change(sub, target)?;
            self.check_dead_topic(sub.topic, &sub.name, &config)?;
        }
        Ok(())
    }

    /// Refuses to change the dead-letter topic while it holds dead letters of this subscription. They are looked up
    /// through the subscription's current topic, so they would become unreachable.
    fn check_dead_topic_change(&self, sub: &Subscription, target: &str) -> Result<(), Applied> {
        let current = sub.dead_topic.and_then(|id| self.topics.get(&id));
        let Some(current) =
            current.filter(|current| !sub.dead.is_empty() && &*current.name != target)
        else {
            return Ok(());
        };
        let letters = match sub.dead.len() {
            1 => "1 dead letter is".to_owned(),
            count => format!("{count} dead letters are"),
        };
        let message = format!(
            "{letters} still in {:?}; redrive or purge them before changing the dead-letter topic \
             to {target:?}",
            current.name
        );
        Err(Applied::error(ErrorCode::NotEmpty, message))
    }

    /// Pauses or resumes deliveries. No attempt is charged. Resuming also closes the circuit breaker.
    pub(crate) fn pause(&mut self, id: SubscriptionId, paused: bool) -> Applied {
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return unknown_subscription();
        };
        sub.paused = paused;
        if !paused {
            sub.dispatch.held_keys.clear();
            if sub.flow.gone().is_some() {
                sub.flow.opened_by = None;
                self.dirty.mark(dirty::flow(id, 0));
            }
        }
        self.subscriptions.note_push_change(id);
        if !paused {
            self.reset_breaker(id);
            self.restart_idle_time(id);
        }
        self.dirty.mark(dirty::subscription(id, 0));
        self.wake(id);
        Applied::Done
    }

    /// Returns those of `offsets` that stay finished for a subscription that starts or seeks before them.
    pub(in crate::apply) fn not_replayed(
        &self,
        id: SubscriptionId,
        offsets: Range<u64>,
    ) -> OffsetSet {
        let mut dead = OffsetSet::default();
        let Some(sub) = self.subscriptions.get(&id) else {
            return dead;
        };
        dead.extend(sub.dead.keys(offsets.clone()));
        self.finished_after_seek(sub, offsets, &dead)
    }

    /// Marks as finished the messages that are never replayed. Call it for a subscription that has
    /// just been created or moved by a seek.
    pub(in crate::apply) fn finish_not_replayed(&mut self, id: SubscriptionId, ack_floor: u64) {
        let finished = self.not_replayed(id, ack_floor..u64::MAX);
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        sub.done.insert_all(&finished, ack_floor);
        let sets = |at| dirty::sets(id, at);
        self.dirty.mark_below(sets, &sub.done, u64::MAX);
        sub.set_ack_floor(ack_floor, &mut self.dirty);
        let topic = sub.topic;
        self.invalidate_usage(topic, 0..u64::MAX);
    }

    pub(crate) fn subscription_delete(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        out: &mut Vec<Effect>,
    ) -> Applied {
        if !self.subscriptions.contains_key(&id) {
            return unknown_subscription();
        }
        self.leave_returned(at, id, u64::MAX, out);
        self.remove_subscription(id, out);
        Applied::Done
    }

    /// Removes a subscription and ends its sessions. Its dead letters and its unhandled messages are kept. Its default
    /// dead-letter topic is removed if it is unused.
    pub(super) fn remove_subscription(&mut self, id: SubscriptionId, out: &mut Vec<Effect>) {
        self.subscriptions.note_push_change(id);
        self.note_orphans_of(id);
        self.revoke(id, 0, u64::MAX, LostReason::Deleted, out);
        self.abandon_members(id);
        self.drop_retries(id);
        self.forget_reopened(id);
        self.forget_declared(&crate::record::DeclaredObject::Subscription(id));
        let Some(sub) = self.subscriptions.remove(id) else {
            return;
        };
        sub.mark_all_sets(&mut self.dirty);
        for session in &sub.sessions {
            self.sessions.remove(session);
            self.scheduler.timers.drop(Timer::Session(*session));
            out.push(Effect::SessionEnded { session: *session, code: ErrorCode::Deleted });
        }
        out.extend(sub.dispatch.takers.ids().map(|taker| Effect::TakerEnded { taker }));
        self.unlink_dead_topic(id, sub.dead_topic);
        if let Some(topic) = self.topics.get_mut(&sub.topic) {
            topic.subscriptions.remove(&sub.name);
            topic.keep_backlog();
            topic.invalidate_usage(0..u64::MAX);
            topic.active_subscriptions.forget(id);
            // Dead letters that only this subscription had parked now count as handled, so scan them again.
            topic.dead_letters_scanned = 0;
            if topic.subscriptions.is_empty() {
                self.reclaim_past_ttl(sub.topic, self.last);
            } else if let Some(ledger) = &topic.ledger {
                // TTL expiry may have skipped messages that no subscription awaits any more, so
                // scan them again.
                topic.restart_expiry(ledger.head.floor);
                self.dirty.mark(dirty::topic(sub.topic, 0));
                self.scheduler.timers.arm(Timer::Topic(sub.topic), self.last);
            }
        }
        self.applying.topics_to_trim.insert(sub.topic);
        self.rescan_spent(sub.topic);
        self.scheduler.runnable.remove(&id);
        self.scheduler.breakers_changed.remove(&id);
        self.mark_blocks_stale(sub.topic, 0..sub.ack_floor);
        self.forget_moves(id);
        for timer in
            [Timer::Subscription, Timer::TimedLeases, Timer::Takers, Timer::Breaker, Timer::Idle]
        {
            self.scheduler.timers.drop(timer(id));
        }
        sub.closed_chunks().for_each(|chunk| self.dirty.mark(chunk));
        for chunk in dirty::OF_SUBSCRIPTION {
            self.dirty.mark(chunk(id, 0));
        }
        self.remove_unused_dead_topic(sub.dead_topic, sub.topic, &sub.name, out);
    }

    /// Removes a subscription's former dead-letter topic if it is unused.
    pub(super) fn remove_unused_dead_topic(
        &mut self,
        dead: Option<TopicId>,
        topic: TopicId,
        subscription: &str,
        out: &mut Vec<Effect>,
    ) {
        if let Some(dead) = dead
            && let Some(topic) = self.topics.get(&topic)
            && self.is_unused_dead_topic(dead, &topic.name, subscription)
        {
            self.remove_topic(dead, out);
        }
    }

    /// Returns whether `dead` is this subscription's default dead-letter topic, still has the default settings, and has
    /// no messages, sources or subscriptions.
    pub(in crate::apply) fn is_unused_dead_topic(
        &self,
        dead: TopicId,
        topic: &str,
        subscription: &str,
    ) -> bool {
        self.topics.get(&dead).is_some_and(|dead| {
            dead.messages() == 0
                && dead.sources.is_empty()
                && dead.subscriptions.is_empty()
                && dead.config == TopicConfig::default()
                && *dead.name == default_dead_letter(topic, subscription)
        })
    }

    /// Revokes the leases in `first..end` and notifies their sessions.
    pub(in crate::apply) fn revoke(
        &mut self,
        id: SubscriptionId,
        first: u64,
        end: u64,
        reason: LostReason,
        out: &mut Vec<Effect>,
    ) {
        self.await_revoked(id, first..end);
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        // A stream has no leases, but its consumer may have these messages in its buffer.
        if let Some(reader) = sub.active.and_then(|id| self.sessions.get(&id))
            && reason == LostReason::Purged
            && first <= reader.live.read
            && end > sub.ack_floor
        {
            let name = |offset| LeaseName { offset: Offset(offset), delivery: Delivery(0) };
            out.push(Effect::LeasesLost {
                session: reader.id,
                leases: vec![name(first), name(end - 1)],
                reason,
            });
        }
        let lost = sub.leases.cut_many(first..end, u64::MAX);
        if lost.is_empty() {
            return;
        }
        self.dirty.mark(dirty::leases(id, 0));
        for (session, leases) in lost {
            self.notify_lost(session, leases, reason, out);
        }
        self.wake(id);
    }

    /// Notes that the handlers of these leases may keep running after the leases are revoked, so
    /// that their keys and concurrency slots stay reserved. Call it while their jobs are still in
    /// the lanes.
    pub(in crate::apply) fn await_revoked(&mut self, id: SubscriptionId, offsets: Range<u64>) {
        if self.has_level(Level::Failures)
            && let Some(sub) = self.subscriptions.get_mut(&id)
            && sub.leases.count() > 0
        {
            sub.await_handlers(offsets, self.last);
            self.restart_idle_time(id);
        }
    }

    /// Notifies a session that it has lost these leases, which the caller has already removed.
    pub(in crate::apply) fn notify_lost(
        &mut self,
        id: SessionId,
        leases: Vec<LeaseName>,
        reason: LostReason,
        out: &mut Vec<Effect>,
    ) {
        if leases.is_empty() {
            return;
        }
        if let Some(session) = self.sessions.get_mut(&id) {
            session.leases -= (leases.len() as u64).min(session.leases);
        }
        self.stats.counters.lost(reason, leases.len() as u64);
        out.push(Effect::LeasesLost { session: id, leases, reason });
    }

    /// Drops all retries of a subscription, and releases their pins.
    pub(in crate::apply) fn drop_retries(&mut self, id: SubscriptionId) {
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        for (_, retry) in sub.retries.iter() {
            self.pins.unpin_record(retry.record_id());
        }
        sub.retries.clear();
        sub.arrivals.clear();
    }

    /// Forgets the messages that were redriven below the ack floor, because that floor is about to be replaced.
    pub(in crate::apply) fn forget_reopened(&mut self, id: SubscriptionId) {
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let reopened = std::mem::take(&mut sub.reopened);
        let topic = sub.topic;
        for offset in reopened.iter() {
            self.dirty.mark(dirty::sets(id, offset));
            self.close_reopened(topic, offset);
        }
    }

    /// Finishes all messages from the ack floor up to `first`, whatever their state, without dead-lettering them.
    pub(in crate::apply) fn drop_below(
        &mut self,
        id: SubscriptionId,
        first: u64,
        cause: Cause,
        out: &mut Vec<Effect>,
    ) {
        let reason = match cause {
            Cause::Dropped => LostReason::Expired,
            _ => LostReason::Purged,
        };
        let ack_floor = self.subscriptions.get(&id).map_or(first, |sub| sub.ack_floor);
        let from = ack_floor.min(first);
        self.revoke(id, from, first, reason, out);
        self.forget_retries(id, from, first);
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let first_parked = sub.parked.next_present(0).unwrap_or(first);
        for set in [&mut sub.ready_set, &mut sub.parked] {
            let firsts = set.chunk_keys().map(|key| key << dirty::SETS_SHIFT);
            for at in firsts.take_while(|at| *at < first) {
                self.dirty.mark(dirty::sets(id, at));
            }
            set.remove_below(first);
        }
        sub.kept_by_hook.remove_below(first);
        sub.prune_saved_values(first_parked..first);
        self.finish(id, from..first, cause);
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        if sub.dispatch.fresh == 0 {
            sub.dispatch.cursor = sub.cursor;
        }
        let topic = sub.topic;
        self.invalidate_usage(topic, 0..first);
        self.dirty.mark(dirty::subscription(id, 0));
        self.wake(id);
    }

    /// Forgets the subscription's pending proposals. Their records will be refused.
    pub(super) fn reset_dispatch(&mut self, id: SubscriptionId) {
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        sub.dispatch.reset(sub.cursor);
        for session in &sub.sessions {
            if let Some(session) = self.sessions.get_mut(session) {
                session.live.proposed = 0;
            }
        }
    }
}
