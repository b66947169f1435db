//! The seek below `Level::Causes`, which rebuilds a subscription from its target on.

use std::ops::Range;

use millpond_protocol::SubscriptionId;
use millpond_protocol::control::LostReason;

use crate::apply::{unknown_subscription, unknown_topic};
use crate::effect::{Applied, Effect};
use crate::queue::Queue;
use crate::record::StartPosition;
use crate::state::dirty;
use crate::state::subscription::ledger::Cause;

impl Queue {
    /// Moves a subscription to a new position.
    ///
    /// In queue mode, messages below the target are skipped, and those from the target on become ready with
    /// their counters reset. All leases are revoked, and dead letters stay in the dead-letter topic. In stream mode,
    /// the target becomes the committed offset.
    pub(in crate::apply) fn legacy_rebuild_at(
        &mut self,
        id: SubscriptionId,
        to: StartPosition,
        out: &mut Vec<Effect>,
    ) -> Applied {
        let Some(sub) = self.subscriptions.get(&id) else {
            return unknown_subscription();
        };
        let topic_id = sub.topic;
        let Some(topic) = self.topics.get(&topic_id) else {
            return unknown_topic();
        };
        let target = topic.start_offset(to);
        let next = topic.next;
        self.rescan_expirations(topic_id, target);
        self.revoke(id, 0, u64::MAX, LostReason::Seek, out);
        if self.keeps_history(id) {
            self.forget_retries(id, 0, u64::MAX);
        }
        self.drop_retries(id);
        self.restart_lanes(id, target);
        self.finish_below(id, target, Cause::Skipped);
        let kept = self.subscriptions[&id].backlog(next);
        self.forget_reopened(id);
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return unknown_subscription();
        };
        let first_covered = sub.start;
        self.dirty.mark(dirty::subscription(id, 0));
        sub.mark_all_sets(&mut self.dirty);
        sub.parked.remove_from(target);
        sub.done.clear();
        sub.history.note_reopened();
        sub.ready_set.clear();
        sub.start = sub.start.min(target);
        sub.ack_floor = target;
        sub.cursor = target;
        sub.void_deliveries();
        self.finish_not_replayed(id, target);
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return unknown_subscription();
        };
        let unfinished = sub.backlog(next);
        let newly_covered = first_covered.saturating_sub(target);
        let has_holes = newly_covered > sub.unfinished_between(target, first_covered.max(target));
        if let Some(ledger) = &mut sub.ledger {
            ledger.count_replay(kept, unfinished);
            ledger.is_partial |= has_holes;
        }
        if let Some(active) = sub.active {
            out.push(Effect::Active { session: active, from: sub.position() });
            if let Some(session) = self.sessions.get_mut(&active) {
                session.live.read = sub.ack_floor;
            }
        }
        self.complete_seek(id, target)
    }

    pub(in crate::apply) fn legacy_skip_below(&mut self, id: SubscriptionId, end: u64) {
        self.forget_retries(id, 0, end);
        self.finish_below(id, end, Cause::Skipped);
    }

    /// Performs one step of `legacy_rebuild_at`, for these offsets only. The messages after this range
    /// must already have been replayed.
    pub(in crate::apply) fn legacy_rebuild(&mut self, id: SubscriptionId, offsets: Range<u64>) {
        let Range { start, end } = offsets;
        self.forget_retries(id, start, end);
        let finished = self.not_replayed(id, offsets.clone());
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let Some(topic) = self.topics.get_mut(&sub.topic).filter(|it| end <= it.next) else {
            return;
        };
        let backlog_before = sub.backlog(topic.next);
        sub.mark_all_sets(&mut self.dirty);
        topic.restore_expirations(offsets.clone());

        // Step 1: lower the ack floor. It may have passed `end`, over messages that stay finished. If one of those has
        // been redriven since, it stays unfinished, but is no longer below the floor.
        sub.done.insert_range(end, sub.ack_floor);
        let reopened = std::iter::successors(sub.reopened.next_present(start), |at| {
            sub.reopened.next_present(at + 1)
        });
        let reopened = Vec::from_iter(reopened);
        sub.reopened.remove_from(start);
        for offset in &reopened {
            sub.done.remove(*offset);
        }
        sub.ack_floor = sub.ack_floor.min(start);
        sub.cursor = sub.cursor.min(start);

        // Step 2: make every message unfinished, except the dead, reclaimed and cancelled ones.
        sub.arrivals.remove(offsets.clone());
        for set in [&mut sub.done, &mut sub.parked, &mut sub.ready_set] {
            set.remove_range(offsets.clone());
        }
        sub.done.insert_all(&finished, start);
        let newly_covered = start..sub.start.clamp(start, end);
        let holes = sub.done.count_between(newly_covered.start, newly_covered.end);
        sub.start = sub.start.min(start);
        sub.set_ack_floor(sub.ack_floor, &mut self.dirty);
        sub.mark_all_sets(&mut self.dirty);

        // Step 3: account for the difference.
        let backlog = sub.backlog(topic.next);
        sub.history.note_reopened();
        if let Some(ledger) = &mut sub.ledger {
            ledger.count_replay(backlog_before, backlog);
            ledger.is_partial |= holes > 0;
        }
        topic.invalidate_usage(offsets);
        let topic = topic.id;
        for offset in reopened {
            self.close_reopened(topic, offset);
        }
    }
}
