//! Creates, redrives and purges dead letters.
//!
//! A message moves between its subscription and the dead-letter topic within one record, so it is always in exactly one
//! of them. Redriving, purging or reclaiming a dead letter leaves a hole in the dead-letter topic. Offsets never
//! change, and a redrive does not move the subscription's ack floor back.

use millpond_protocol::control::{DeadFilter, DeadReason, LostReason, RedriveTarget};
use millpond_protocol::{Offset, SubscriptionId, TopicId};

use crate::apply::unknown_topic;
use crate::effect::{Applied, Effect};
use crate::level::Level;
use crate::planted::{self, Bug};
use crate::queue::{Queue, RecordMeta};
use crate::state::dead_letter::{DeadLetter, DeadLetterMatcher};
use crate::state::dirty;
use crate::state::subscription::ledger::Cause;
use crate::state::subscription::redelivery::Retry;
use crate::state::topic::coalesced::Lineage;
use crate::state::topic::task_index::Label;
use crate::state::topic::{Overrides, ReferenceSize};
use crate::state::volatile::journal::JournalEvent;
use crate::state::volatile::timers::Timer;

impl Queue {
    /// Dead-letters a message and finishes it in its subscription. The caller must have removed its lease and retry
    /// entry.
    pub(in crate::apply) fn dead_letter_message(
        &mut self,
        at: RecordMeta,
        sub_id: SubscriptionId,
        offset: u64,
        mut retry: Retry,
        reason: DeadReason,
    ) {
        if !self.subscriptions.contains_key(&sub_id) {
            return;
        }
        if planted::is(Bug::DeadLetterLost) {
            self.finish(sub_id, offset..offset + 1, Cause::DeadLettered);
            return;
        }
        let location = self.write_dead_letter(at, sub_id, offset, &retry, reason);
        if planted::is(Bug::DeadLetterStays) {
            if let Some(sub) = self.subscriptions.get_mut(&sub_id) {
                retry.set_due(Some(at.timestamp));
                sub.schedule_retry(offset, Box::new(retry), u32::MAX, at.timestamp);
            }
            return;
        }
        let parked_at = location.is_none().then(|| self.park(at, sub_id, offset, &retry));
        let level = self.rule_level();
        if let Some(sub) = self.subscriptions.get_mut(&sub_id) {
            let rejection = retry.last_error().filter(|_| reason == DeadReason::Rejected);
            let is_kept =
                rejection.is_some_and(|(code, text)| sub.keeps_dead_letter(code, text, level));
            match parked_at.filter(|_| is_kept) {
                Some(place) => {
                    sub.kept_by_hook.insert_range(place..place + 1);
                    sub.counters.acked += 1;
                }
                None => {
                    *self.stats.counters.dead.entry(reason).or_default() += 1;
                    sub.counters.dead += 1;
                }
            }
            if let Some(location) = location {
                sub.link_dead_letter(offset, location);
            }
            sub.note_task_death(offset, at.timestamp);
            if sub.first_unsorted_dead().is_some() {
                self.scheduler.to_sort.insert(sub_id);
            }
        }
        self.record_attempts(sub_id, offset, &retry);
        let fatal = retry.history().last().filter(|it| it.at == at.timestamp);
        self.finish_by(sub_id, offset..offset + 1, Cause::DeadLettered, |_| {
            fatal.map(|failure| failure.consumer.clone())
        });
        if let Some(sub) = self.subscriptions.get(&sub_id)
            && let Some(topic) = self.topics.get_mut(&sub.topic)
        {
            let error = retry.last_error().map(|(_, error)| &**error);
            let error = error.filter(|error| !error.is_empty());
            (topic.schedules).note_error(sub_id, offset, error.unwrap_or(reason.as_str()));
        }
    }

    /// Journals a message's death and appends its dead letter. Returns where that is, or `None` if the subscription has
    /// no dead-letter topic.
    pub(in crate::apply) fn write_dead_letter(
        &mut self,
        at: RecordMeta,
        sub_id: SubscriptionId,
        offset: u64,
        retry: &Retry,
        reason: DeadReason,
    ) -> Option<(TopicId, Offset)> {
        let sub = self.subscriptions.get(&sub_id)?;
        let source = self.topics.get(&sub.topic).map(|topic| topic.name.clone());
        let letter = DeadLetter {
            source: sub.topic,
            source_offset: Offset(offset),
            source_topic: source.unwrap_or_default(),
            subscription: sub.name.clone(),
            subscription_id: sub_id,
            body: self.body_of(sub.topic, Offset(offset)),
            reason,
            place: retry.record_id().unwrap_or(at.record_id),
            failures: retry.failures,
            deliveries: retry.deliveries,
            releases: retry.releases,
            redrives: retry.redrives(),
            first_attempt_at: retry.first_attempt_at(),
            dead_at: at.timestamp,
            delivery: retry.delivery,
            session: retry.session,
            settled: retry.settled,
            overrides: self.overrides(sub, offset, retry).lasting(),
            code: retry
                .history()
                .last()
                .filter(|_| retry.latest_outage().is_none())
                .map(|failure| failure.code),
            outage: retry.outage().cloned().map(Box::new),
            errors: retry.history().map(|failure| failure.error.clone()).collect(),
        };
        let topic = sub.topic;
        let size = self.reference_size(sub.topic, offset);
        let dead_topic = sub.dead_topic;
        self.add_to_journal(sub_id, offset..offset + 1, |_| JournalEvent::DeadLettered {
            reason,
            failures: letter.failures,
            body: letter.body,
        });
        let location = self.append_dead_letter(at, dead_topic?, letter, size)?;
        self.demote_dead_letter(topic, offset);
        Some(location)
    }

    /// Turns a dead letter into an ordinary reference to its body, which cannot be redriven. This
    /// happens when it has failed again in a chain of dead-letter topics, or when it is kept only
    /// for its history.
    pub(in crate::apply) fn demote_dead_letter(&mut self, id: TopicId, offset: u64) {
        if let Some(letter) = self.remove_dead_letter(id, offset)
            && let Some(topic) = self.topics.get_mut(&id)
        {
            topic.aliases.insert(offset, letter.body);
            self.pins.pin_body(letter.body);
        }
    }

    fn append_dead_letter(
        &mut self,
        at: RecordMeta,
        dead: TopicId,
        letter: DeadLetter,
        size: ReferenceSize,
    ) -> Option<(TopicId, Offset)> {
        let lineage = self.lineage_of(letter.subscription_id, letter.source_offset.0);
        let label = self.label_at((letter.source, letter.source_offset));
        let topic = self.topics.get_mut(&dead)?;
        let offset = topic.append_reference(size, at.timestamp, &mut self.dirty);
        topic.by_task.append_reference(offset, label);
        self.pins.pin_body(letter.body);
        self.pins.pin_record(Some(letter.place));
        topic.dead_letters.append(offset, Box::new(letter));
        if let Some(lineage) = lineage {
            topic.dead_letters.lineages.insert_new(offset, lineage);
        }
        self.arm_age_timers(dead, at.timestamp);
        self.wake_topic(dead);
        Some((dead, Offset(offset)))
    }

    /// Removes a dead letter and releases its pins.
    pub(in crate::apply) fn remove_dead_letter(
        &mut self,
        dead: TopicId,
        offset: u64,
    ) -> Option<Box<DeadLetter>> {
        let letter = self.topics.get_mut(&dead)?.dead_letters.remove(offset)?;
        self.unpin_body(letter.body);
        self.forget_death(dead, offset, &letter);
        Some(letter)
    }

    /// Releases the failure record and the lineage of a removed dead letter, and its subscription's link to it.
    fn forget_death(&mut self, dead: TopicId, offset: u64, letter: &DeadLetter) {
        self.pins.unpin_record(Some(letter.place));
        let source = letter.source_offset.0;
        self.mark_blocks_stale(dead, offset..offset + 1);
        self.mark_blocks_stale(letter.source, source..source + 1);
        if letter.body != (letter.source, letter.source_offset) {
            self.recheck_spent(letter.source, letter.source_offset);
        }
        if let Some(topic) = self.topics.get_mut(&dead) {
            topic.dead_letters.lineages.remove(offset);
        }
        let Some(sub) = self.subscriptions.get_mut(&letter.subscription_id) else {
            return;
        };
        match sub.dead.remove(source) {
            // The message was replayed and has died again, so keep the link to its newer dead
            // letter.
            Some(newer) if newer != (dead, Offset(offset)) => sub.dead.insert_new(source, newer),
            Some(_) => {
                sub.history.reports.drop_fatal_stack(source);
                sub.prune_saved_values(source..source + 1);
                sub.siblings.dead.remove(source);
                if let Some(lanes) = &mut sub.lanes {
                    lanes.forget_death(source);
                    self.scheduler.runnable.insert(sub.id);
                }
                self.close(letter.subscription_id, source);
            }
            None => {}
        }
    }

    /// Unpins the body of a reopened message that is now finished, and removes its alias if nothing else needs it.
    pub(in crate::apply) fn close_reopened(&mut self, id: TopicId, offset: u64) {
        let body = self.body_of(id, Offset(offset));
        self.unpin_body(body);
        let is_needed = self.is_reopened(id, offset);
        let Some(topic) = self.topics.get_mut(&id).filter(|_| !is_needed) else {
            return;
        };
        topic.returned.remove(offset, topic.first);
        topic.invalidate_usage(offset..offset + 1);
        self.release_rows(id, offset);
        self.mark_blocks_stale(id, offset..offset + 1);
    }

    /// Removes a dead letter and leaves a hole.
    pub(in crate::apply) fn withdraw(
        &mut self,
        dead: TopicId,
        offset: u64,
        cause: Cause,
        out: &mut Vec<Effect>,
    ) {
        if let Some(letter) = self.remove_dead_letter(dead, offset) {
            if cause == Cause::Purged {
                self.note_letter_purged(&letter);
            }
            self.leave_hole(dead, offset, &letter, cause, out);
        }
    }

    /// Finishes the offset of a removed dead letter for all current and future subscriptions of the dead-letter topic.
    /// If it was the last dead letter of a deleted subscription, the unused topic is removed too.
    fn leave_hole(
        &mut self,
        dead: TopicId,
        offset: u64,
        letter: &DeadLetter,
        cause: Cause,
        out: &mut Vec<Effect>,
    ) {
        let Some(topic) = self.topics.get_mut(&dead) else {
            return;
        };
        topic.reclaimed.insert(offset);
        topic.forget_sizes(offset..offset + 1, &mut self.dirty);
        self.dirty.mark(dirty::reclaimed(dead, offset));
        topic.book(offset..offset + 1, cause);
        self.applying.topics_to_trim.insert(dead);
        let subs: Vec<_> = topic.subscriptions.values().copied().collect();
        for id in subs {
            self.revoke(id, offset, offset + 1, LostReason::Purged, out);
            let Some(sub) = self.subscriptions.get_mut(&id) else {
                continue;
            };
            self.dirty.mark_sets(id, offset, offset + 1);
            sub.parked.remove(offset);
            sub.kept_by_hook.remove(offset);
            sub.prune_saved_values(offset..offset + 1);
            sub.ready_set.remove(offset);
            if let Some(retry) = sub.retries.take(offset) {
                self.pins.unpin_record(retry.record_id());
            }
            if !sub.is_finished(offset) {
                self.finish(id, offset..offset + 1, cause);
            }
        }
        if self.is_unused_dead_topic(dead, &letter.source_topic, &letter.subscription) {
            self.remove_topic(dead, out);
        }
    }

    /// Removes the dead letters in `first..end` that have been handled and need not be kept for replay.
    pub(crate) fn reclaim_dead_letters(&mut self, dead: TopicId, first: u64, end: u64) {
        let Some(topic) = self.topics.get_mut(&dead) else {
            return;
        };
        // `replay_end` moves back if index rows were merged since these dead letters were scanned.
        let replay_end = topic.replay_end(self.last);
        topic.dead_letters_scanned = topic.dead_letters_scanned.min(replay_end);
        let end = end.min(replay_end);
        let Some(topic) = self.topics.get(&dead).filter(|_| first < end) else {
            return;
        };
        let letters = topic.dead_letters.keys(first..end);
        // A dead letter that was finished recently is kept for its history, unless it blocks its
        // key.
        let blocks = |at| topic.dead_letters.get(at).is_some_and(|it| self.blocks_key(&it));
        let goes = |at: &u64| {
            self.is_handled(topic, *at) && (!topic.finished.offsets().contains(*at) || blocks(*at))
        };
        let handled: Vec<_> = letters.filter(goes).collect();
        for offset in handled {
            self.remove_dead_letter(dead, offset);
            if let Some(topic) = self.topics.get_mut(&dead) {
                topic.reclaimed.insert(offset);
                topic.forget_sizes(offset..offset + 1, &mut self.dirty);
            }
            self.dirty.mark(dirty::reclaimed(dead, offset));
        }
    }

    /// Redrives one dead letter and removes it. Returns false if the dead letter or its target no longer exists, or if
    /// the target has no room for it.
    pub(in crate::apply) fn redrive_one(
        &mut self,
        at: RecordMeta,
        dead: TopicId,
        offset: u64,
        target: RedriveTarget,
        out: &mut Vec<Effect>,
    ) -> bool {
        let letter = self.dead_letter_at(dead, Offset(offset));
        let can_return =
            letter.is_some_and(|letter| self.can_return(dead, offset, &letter, target));
        if can_return {
            self.return_letter(at, dead, offset, target, out);
        }
        can_return
    }

    /// Redrives a dead letter that `can_return` has accepted.
    pub(in crate::apply) fn return_letter(
        &mut self,
        at: RecordMeta,
        dead: TopicId,
        offset: u64,
        target: RedriveTarget,
        out: &mut Vec<Effect>,
    ) {
        let topic = self.topics.get_mut(&dead);
        let Some(letter) = topic.and_then(|topic| topic.dead_letters.remove(offset)) else {
            return;
        };
        match target {
            RedriveTarget::Subscription if planted::is(Bug::RedriveLosesLetter) => {}
            RedriveTarget::Subscription => self.reopen(at, dead, offset, &letter),
            RedriveTarget::Topic => {
                self.republish(at, dead, offset, &letter);
                self.unpin_body(letter.body);
            }
        }
        // The lanes find a redriven message's key in the record of its death, so forget the death
        // only after the redrive.
        self.forget_death(dead, offset, &letter);
        self.leave_hole(dead, offset, &letter, Cause::Skipped, out);
    }

    /// Returns the message to the subscription in which it failed, with its counters reset.
    fn reopen(&mut self, at: RecordMeta, dead: TopicId, location: u64, letter: &DeadLetter) {
        let id = letter.subscription_id;
        let offset = letter.source_offset.0;
        let size = self.reference_size(dead, location).exact;
        let mut retry = Retry::redriven(letter.redrives + 1, Some(letter.overrides));
        retry.delivery = letter.delivery;
        retry.session = letter.session;
        if let Some(lineage) = self.lineage_of_letter(dead, location, letter) {
            self.restore_lineage(at, id, offset, lineage);
        }
        self.return_message(at, id, offset, letter.body, size, retry);
    }

    /// Registers a message that is being redriven among the siblings of its coalesce key. If the
    /// topic has trimmed the message, its row in `coalesced` is restored too.
    fn restore_lineage(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        offset: u64,
        lineage: Lineage,
    ) {
        if let Some(sub) = self.subscriptions.get_mut(&id)
            && let Some(topic) = self.topics.get_mut(&sub.topic)
        {
            sub.siblings.add_exempt(offset, lineage, at.timestamp);
            if offset < topic.first {
                topic.coalesced.insert_lineage(offset, lineage);
            }
        }
    }

    /// Makes a finished message unfinished and due, with this retry entry. The caller transfers one
    /// pin on the body to this function.
    pub(in crate::apply) fn return_message(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        offset: u64,
        body: (TopicId, Offset),
        size: u64,
        mut retry: Retry,
    ) {
        self.note_member_returning(id, offset);
        let is_accounting = self.has_level(Level::Accounting);
        let own = retry.overrides().filter(|it| *it != Overrides::default());
        let own = own.filter(|_| self.has_level(Level::Tasks));
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        if let Some(ledger) = sub.ledger.as_mut() {
            ledger.enter_again(1);
        }
        sub.history.note_reopened();
        sub.closed.remove(offset);
        sub.foreign.remove(offset);
        let source = sub.topic;
        if is_accounting && let Some(topic) = self.topics.get_mut(&source) {
            sub.arrivals.insert(offset, at.timestamp);
            if let Some(ledger) = &mut topic.ledger {
                ledger.head.has_return = true;
            }
            if let Some(ms) = sub.redriven_lifetime_ms(topic) {
                let timer = Timer::Subscription(id);
                self.scheduler.timers.arm(timer, at.timestamp.plus_ms(ms));
            }
            if offset < sub.ack_floor {
                topic.returned.insert(offset, size, topic.first);
            }
            // The message will enter the history again when it ends, but the topic may have dropped
            // its overrides. Restore them.
            if let Some(own) = own.filter(|_| offset < topic.first) {
                topic.overrides.insert(offset, own);
            }
        }
        self.dirty.mark_sets(id, offset, offset + 1);
        if offset < sub.ack_floor {
            sub.reopened.insert(offset);
            if let Some(topic) = self.topics.get_mut(&source)
                && body != (source, Offset(offset))
                && !topic.aliases.contains(offset)
            {
                // The message is itself a reference, and its alias was removed when the topic was trimmed. Restore it.
                topic.aliases.insert_new(offset, body);
                self.pins.pin_body(body);
            }
        } else {
            // The topic keeps this body anyway.
            sub.done.remove(offset);
            self.pins.unpin_body(body);
        }
        retry.set_due(Some(at.timestamp));
        sub.schedule_retry(offset, Box::new(retry), u32::MAX, at.timestamp);
        if sub.is_unsorted(offset) {
            self.scheduler.to_sort.insert(id);
        }
        self.invalidate_usage(source, offset..offset + 1);
        self.wake(id);
    }

    pub(in crate::apply) fn reference_size(&self, topic: TopicId, offset: u64) -> ReferenceSize {
        let topic = self.topics.get(&topic);
        let size = topic.map(|topic| topic.reference_size(offset));
        size.unwrap_or_default()
    }

    /// Appends the message to its source topic again, so that every subscription sees it as new.
    /// The subscription in which it failed receives it even if its filter has changed to exclude
    /// it.
    fn republish(&mut self, at: RecordMeta, dead: TopicId, location: u64, letter: &DeadLetter) {
        let size = self.reference_size(dead, location);
        if self.has_level(Level::Accounting)
            && let Some(topic) = self.topics.get(&letter.source)
            && let Some(sub) = self.subscriptions.get_mut(&letter.subscription_id)
            && sub.rules.filter.is_some()
        {
            sub.spared.insert(topic.next);
            self.dirty.mark(dirty::spared(sub.id, 0));
        }
        let lineage = self.lineage_of_letter(dead, location, letter);
        let copy = self.topics.get(&letter.source).map_or(0, |it| it.next);
        self.append_alias(at, letter.source, letter.body, size, letter.overrides, lineage);
        self.note_letter_copied(letter, copy);
    }

    /// Appends a new message to a topic that refers to an existing body.
    pub(in crate::apply) fn append_alias(
        &mut self,
        at: RecordMeta,
        id: TopicId,
        body: (TopicId, Offset),
        size: ReferenceSize,
        overrides: Overrides,
        lineage: Option<Lineage>,
    ) {
        // The topic of the body may have dropped its label.
        let label = self.label_at(body).max(Label::UNKNOWN);
        let Some(topic) = self.topics.get_mut(&id) else {
            return;
        };
        let offset = topic.append_reference(size, at.timestamp, &mut self.dirty);
        topic.by_task.append_reference(offset, label);
        topic.aliases.insert(offset, body);
        if overrides != Overrides::default() {
            topic.overrides.insert(offset, overrides);
        }
        self.pass_on_lineage(id, lineage);
        self.pins.pin_body(body);
        if body.0 == id && self.has_level(Level::Tasks) {
            self.pins.copies.insert(body, (id, Offset(offset)));
        }
        self.arm_age_timers(id, at.timestamp);
        self.wake_topic(id);
    }

    pub(crate) fn dead_purge(
        &mut self,
        dead: TopicId,
        source_topic: &str,
        subscription: &str,
        filter: &DeadFilter,
        out: &mut Vec<Effect>,
    ) -> Applied {
        let Some(topic) = self.topics.get(&dead) else {
            return unknown_topic();
        };
        let max = usize::try_from(filter.limit.unwrap_or(u64::MAX)).unwrap_or(usize::MAX);
        let matcher = DeadLetterMatcher::new(source_topic, subscription, filter);
        let chosen = matcher.select(&topic.dead_letters).take(max);
        let chosen: Vec<_> = chosen.map(|(offset, _)| offset).collect();
        for letter in &chosen {
            self.withdraw(dead, *letter, Cause::Purged, out);
        }
        let count = chosen.len() as u64;
        self.stats.counters.purged += count;
        Applied::Purged { count }
    }
}
