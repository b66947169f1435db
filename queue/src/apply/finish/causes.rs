//! Books messages in a topic's ledger, which means recording the cause that ended them. A topic
//! never removes a message that has not been booked.
//!
//! These events are not causes: a subscription starts after the message, its filter excludes the
//! message, it parks the message, or it is deleted. An unhandled message that no subscription
//! awaits is *unclaimed*, and is kept for the next subscription. Below `Level::Causes`, nothing
//! here has an effect.

use std::ops::Range;

use millpond_protocol::control::LostReason;
use millpond_protocol::policy::OnLimit;
use millpond_protocol::{Offset, SubscriptionId, TopicId};

use crate::effect::Effect;
use crate::level::Level;
use crate::limits::FOREIGN_KEPT_MAX;
use crate::queue::{Queue, RecordMeta};
use crate::state::bulk_actions::reset::Action;
use crate::state::offsets::set::OffsetSet;
use crate::state::subscription::Subscription;
use crate::state::subscription::ledger::Cause;
use crate::state::subscription::redelivery::Retry;
use crate::state::topic::ledger::TopicLedger;
use crate::state::topic::usage::Usage;
use crate::state::topic::{Overrides, Topic};

impl Queue {
    /// Creates a topic's ledger. The messages that are still needed start as unhandled, except
    /// those that some subscription is certain to have handled.
    pub(in crate::apply) fn open_topic_ledger(&mut self, id: TopicId) {
        let Some(topic) = self.topics.get(&id).filter(|_| self.has_level(Level::Causes)) else {
            return;
        };
        let stored = topic.first..topic.next;
        let mut unhandled = self.unclaimed(topic, stored.clone());
        let mut handled = self.edits.cancelled(id).cloned().unwrap_or_default();
        if topic.subscriptions.is_empty() {
            unhandled.insert_gaps(&topic.reclaimed, stored.clone());
        }
        for sub in self.subscriptions_of(topic) {
            let mut needed = sub.unfinished(stored.clone());
            needed.insert_all(&sub.parked, topic.first);
            unhandled.insert_all(&needed, 0);
            if sub.ledger.is_some_and(|it| it.finished(Cause::Filtered) == 0)
                && sub.rules.filter.is_none()
            {
                handled.insert_gaps(&needed, sub.start..topic.next);
            }
        }
        unhandled.remove_all(&handled);
        if let Some(topic) = self.topics.get_mut(&id) {
            topic.ledger = Some(TopicLedger::new(self.last, &unhandled, topic.next));
            topic.dead_letters.unseen.clear();
            topic.invalidate_usage(stored);
        }
    }

    /// Books a cause that concerns the whole topic.
    pub(in crate::apply) fn book(&mut self, id: TopicId, offsets: Range<u64>, cause: Cause) {
        if let Some(topic) = self.topics.get_mut(&id).filter(|it| it.ledger.is_some()) {
            topic.book(offsets, cause);
            self.applying.topics_to_trim.insert(id);
        }
    }

    /// Books the unclaimed messages among `offsets`: as filtered if the filters have excluded them,
    /// or as expired if the topic's TTL has passed.
    pub(in crate::apply) fn discard_unclaimed(&mut self, id: TopicId, offsets: Range<u64>) {
        let Some((topic, ledger)) =
            self.topics.get(&id).and_then(|it| Some((it, it.ledger.as_ref()?)))
        else {
            return;
        };
        if topic.subscriptions.is_empty() {
            return;
        }
        let mut expired = self.unclaimed(topic, offsets);
        if expired.is_empty() {
            return;
        }
        let Range { start, end } = expired.bounds();

        // A dead letter or a moved message was not published here, so it waits for a subscription that wants it.
        let later = ledger.head.backlog_end.clamp(start, end)..end;
        let mut excluded = OffsetSet::default();
        excluded.insert_difference(&expired, topic.dead_letters.offsets(), later.clone());
        for offset in topic.aliases.keys(later) {
            excluded.remove(offset);
        }

        // Dead letters are exempt from the TTL while their topic has a subscription.
        let ttl_end =
            topic.config.ttl_ms.map_or(0, |ms| topic.index.older_end(self.last, ms, topic.next));
        expired.remove_from(ttl_end.min(topic.ttl_floor));
        let mut letters = OffsetSet::default();
        letters.insert_within(topic.dead_letters.offsets(), expired.bounds());
        expired.remove_all(&letters);
        for (offset, overrides) in topic.overrides.range(expired.bounds()) {
            if overrides.expires_at > Some(self.last) {
                expired.remove(offset);
            }
        }
        if let Some(topic) = self.topics.get_mut(&id) {
            topic.book_all(&excluded, Cause::Filtered);
            topic.book_all(&expired, Cause::Expired);
            self.applying.topics_to_trim.insert(id);
        }
    }

    /// Keeps seeks from replaying a finished message.
    pub(in crate::apply) fn close(&mut self, id: SubscriptionId, offset: u64) {
        if let Some(sub) = self.subscriptions.get_mut(&id)
            && sub.is_finished(offset)
            && self
                .topics
                .get(&sub.topic)
                .is_some_and(|it| it.ledger.is_some() && it.retains(offset))
        {
            sub.closed.insert_range(offset..offset + 1);
        }
    }

    /// Hides *spent* messages from a new queue subscription. Those are the messages that are
    /// handled and that no other subscription needs. A topic without a retention still stores them
    /// only because an earlier message is waiting.
    pub(in crate::apply) fn leave_out_spent(&mut self, id: SubscriptionId) {
        let Some((sub, topic)) = self.subscription_and_topic(id) else {
            return;
        };
        let Some(ledger) =
            topic.ledger.as_ref().filter(|_| sub.is_queue() && topic.config.retention_ms == 0)
        else {
            return;
        };
        let offsets = sub.start..topic.next;
        let mut spent = OffsetSet::default();
        spent.insert_gaps(&ledger.unhandled(offsets.clone()), offsets.clone());
        spent.remove_all(&self.not_replayed(id, offsets));
        for other in self.subscriptions_of(topic).filter(|other| other.id != id) {
            // Normally nothing is spent, and a topic may have thousands of subscriptions.
            if spent.is_empty() {
                return;
            }
            spent.remove_all(&other.unfinished(spent.bounds()));
            spent.remove_all(&other.parked);
        }
        if let Some(sub) = self.subscriptions.get_mut(&id) {
            sub.foreign.insert_all(&spent, 0);
        }
    }

    /// Books the whole backlog of a subscription as purged, so that it does not outlive the subscription.
    pub(in crate::apply) fn give_up_backlog(&mut self, id: SubscriptionId) {
        if let Some(sub) = self.subscriptions.get(&id)
            && let Some(topic) = self.topics.get_mut(&sub.topic)
        {
            let mut backlog = sub.unfinished(0..topic.next);
            backlog.remove_all(&sub.untested(0..topic.next));
            topic.book_all(&backlog, Cause::Purged);
        }
    }

    /// Leaves the returned messages below `end` to the topic, because their subscription is being deleted.
    pub(in crate::apply) fn leave_returned(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        end: u64,
        out: &mut Vec<Effect>,
    ) {
        while self.has_level(Level::Causes)
            && let Some(sub) = self.subscriptions.get(&id)
            && let Some(topic) = self.topics.get(&sub.topic)
            && let firsts = [sub.arrivals.offsets(), &sub.reopened].map(|set| set.next_present(0))
            && let Some(offset) = firsts.into_iter().flatten().min().filter(|offset| *offset < end)
        {
            // The message can stay at its offset only if a later subscription could receive it
            // there. Otherwise it needs a copy.
            let can_stay = topic.retains(offset)
                && !topic.has_outlived_ttl(offset, at.timestamp)
                && self.edits.cancelled(topic.id).is_none_or(|set| !set.contains(offset));
            // While another subscription awaits the message, it counts towards the topic's limit. A
            // copy would count a second time, and could cause an eviction.
            let is_awaited = |it: &Subscription| {
                it.id != id && (!it.is_finished(offset) || it.parked.contains(offset))
            };
            let size = topic.reference_size(offset).exact;
            let would_evict = self.has_level(Level::Failures)
                && topic.config.on_limit != OnLimit::RefusePublish
                && self.subscriptions_of(topic).any(is_awaited)
                && !self.has_room(topic, Usage::of(1, size));
            let copy = topic.next;
            let is_copied = !can_stay && !would_evict;
            let topic = topic.id;
            if is_copied {
                let retry = sub.retries.get(offset).unwrap_or_default();
                let overrides = self.overrides(sub, offset, &retry).lasting();
                self.append_unclaimed_copy(at, id, offset, overrides);
            }
            self.revoke(id, offset, offset + 1, LostReason::Deleted, out);
            self.forget_retries(id, offset, offset + 1);
            self.finish(id, offset..offset + 1, Cause::Skipped);
            if is_copied && !self.leave_member_to_copy(id, offset, copy) {
                self.withhold_copy(topic, copy);
            }
            if let Some(topic) = self.topics.get_mut(&topic) {
                topic.keep_backlog();
                if can_stay && let Some(ledger) = &mut topic.ledger {
                    ledger.reopen(offset);
                    topic.invalidate_usage(offset..offset + 1);
                }
            }
        }
    }

    /// Parks a message that dies without a dead-letter topic, so that its own topic keeps it.
    /// Returns the parked offset.
    ///
    /// A returned message was already handled when it first ended, so the topic may have removed
    /// its offset since then. In that case a copy is appended and parked instead. Below
    /// `Level::Tasks`, the copy is left unclaimed and the removed offset is parked.
    pub(super) fn park(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        offset: u64,
        retry: &Retry,
    ) -> u64 {
        let sub = &self.subscriptions[&id];
        let parks_copy = self.has_level(Level::Tasks);
        let topic = &self.topics[&sub.topic];
        let mut place = offset;
        let topic_id = topic.id;
        let has_returned = sub.arrivals.offsets().contains(offset);
        if topic.retains(offset) {
            let topic = self.topics.get_mut(&topic_id).filter(|_| has_returned);
            if let Some(ledger) = topic.and_then(|topic| topic.ledger.as_mut()) {
                ledger.reopen(offset);
            }
        } else if topic.ledger.is_some() && !(parks_copy && self.awaits_purge(topic_id, offset)) {
            place = if parks_copy { topic.next } else { offset };
            let overrides = self.overrides(sub, offset, retry).lasting();
            let copy = topic.next;
            self.append_unclaimed_copy(at, id, offset, overrides);
            self.withhold_copy(topic_id, copy);
        }
        if let Some(sub) = self.subscriptions.get_mut(&id) {
            sub.parked.insert(place);
            if place != offset {
                sub.foreign.remove(place);
                self.dirty.mark_sets(id, place, place + 1);
                self.invalidate_usage(topic_id, place..place + 1);
            }
        }
        place
    }

    /// Returns whether a later step of a purge will remove this message. It would not remove a copy.
    fn awaits_purge(&self, id: TopicId, offset: u64) -> bool {
        let reset = self.first_reset(id).and_then(|at| self.resets.get(&at));
        let progress = reset.and_then(|reset| reset.progress.as_ref());
        progress.is_some_and(|it| matches!(it.action, Action::Purge { .. }) && offset < it.turn)
    }

    /// Appends a subscription's unfinished message to its topic again, for later subscriptions only.
    fn append_unclaimed_copy(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        offset: u64,
        overrides: Overrides,
    ) {
        let topic = &self.topics[&self.subscriptions[&id].topic];
        let lineage = self.lineage_of(id, offset);
        let body = self.body_of(topic.id, Offset(offset));
        let size = topic.reference_size(offset);
        let copy = topic.next;
        let subs = Vec::from_iter(topic.subscriptions.values().copied());
        let topic = topic.id;
        self.append_alias(at, topic, body, size, overrides, lineage);
        for sub in subs {
            self.finish(sub, copy..copy + 1, Cause::NotAddressed);
        }
    }

    /// Cancels a copy of a follow-up that is still waiting for its parts. The copy is not a member
    /// of the group, so it would otherwise run at once.
    fn withhold_copy(&mut self, topic: TopicId, copy: u64) {
        if self.is_unreleased(self.body_of(topic, Offset(copy))) {
            self.cancel_for_topic(topic, copy);
        }
    }

    /// Prunes a subscription's `foreign` set, which lists the messages that never entered it.
    /// Pruning stops at the first message that a search can still find. A dead letter or a redrive
    /// keeps its message findable even after the topic has forgotten it.
    ///
    /// From `Level::Tasks` on, a set of up to `FOREIGN_KEPT_MAX` offsets is not pruned, because
    /// after pruning the ledger no longer covers every finished offset.
    pub(crate) fn prune_foreign(&mut self, id: SubscriptionId) -> Option<()> {
        let sub = self.subscriptions.get(&id)?;
        let first = sub.foreign.next_present(0)?;
        let keeps_few = self.has_level(Level::Tasks);
        if keeps_few && sub.foreign.len() <= FOREIGN_KEPT_MAX {
            return None;
        }
        let topic = self.topics.get(&sub.topic)?;
        let mut end = topic.first_remembered().max(first);
        let pinned = self.pins.next_body(topic.id, Offset(first), Offset(end));
        end = pinned.map_or(end, |at| at.0);
        // The dead letter of a copy pins the body of the original, at another offset.
        for holder in self.subscriptions_of(topic) {
            if end == first {
                break;
            }
            let dead = holder.dead.keys(first..end).next();
            let held = dead.into_iter().chain(holder.reopened.next_present(first));
            end = held.fold(end, u64::min);
        }
        let sub = self.subscriptions.get_mut(&id)?;
        sub.foreign.remove_below(end);
        if let Some(ledger) = &mut sub.ledger {
            ledger.is_partial |= keeps_few && end > first;
        }
        Some(())
    }
}

/// Records why the unfinished messages among `offsets` are about to be finished, both in the
/// topic's ledger and for later seeks.
///
/// Returns whether an operator has cancelled or skipped messages that the filter had not tested
/// yet. Those are not booked as handled.
pub(super) fn note_cause(
    sub: &mut Subscription,
    topic: &mut Topic,
    offsets: Range<u64>,
    cause: Cause,
) -> bool {
    let Some(ledger) = &mut topic.ledger else {
        return false;
    };
    sub.closed.remove_below(topic.first);
    let is_whole = sub.done.count_between(offsets.start, offsets.end) == 0;
    match cause {
        Cause::Filtered => {}
        Cause::NotAddressed if topic.reclaimed.contains(offsets.start) => {}
        Cause::NotAddressed => _ = sub.foreign.insert_range(offsets),
        Cause::DeadLettered if sub.parked.contains(offsets.start) => {}
        Cause::Acked | Cause::DeadLettered if is_whole => ledger.book(offsets, cause),
        _ => {
            let mut ended = sub.unfinished(offsets.clone());
            // A dropped message normally needs no entry in `closed`, because the topic removes it
            // at once. It does need one while a seek is holding the subscription.
            if matches!(cause, Cause::Cancelled | Cause::Replaced | Cause::Expired)
                || (cause == Cause::Dropped && sub.is_held())
            {
                sub.closed.insert_all(&ended, topic.first);
            }
            let count = ended.len();
            if matches!(cause, Cause::Cancelled | Cause::Skipped) {
                ended.remove_all(&sub.untested(offsets));
            }
            ledger.book_all(&ended, cause);
            return ended.len() < count;
        }
    }
    false
}
