//! Erases the history of selected finished messages before it would expire.
//!
//! The messages stay finished. The ledger, the claims of their keys, and the sets that tell a seek what to replay are
//! kept apart from the history, and do not change.

use std::collections::BTreeMap;

use millpond_protocol::{ErrorCode, Offset, SubscriptionId, Timestamp};

use crate::apply::unknown_subscription;
use crate::effect::Applied;
use crate::level::Level;
use crate::limits::STEP_ROWS_MAX;
use crate::queue::Queue;
use crate::record::OffsetRun;
use crate::state::offsets::set::OffsetSet;
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;
use crate::state::volatile::timers::Timer;

impl Queue {
    /// Applies an `EraseFinished` record. It spares a message that has run again since it was selected.
    pub(in crate::apply) fn erase_finished(
        &mut self,
        id: SubscriptionId,
        offsets: &[Offset],
        before: Timestamp,
    ) -> Applied {
        if let Err(error) = self.legacy_require(Level::Tasks, ErrorCode::InvalidPolicy) {
            return Applied::Error(error);
        }
        let Some((sub, topic)) = self.subscription_and_topic(id) else {
            return unknown_subscription();
        };
        let is_selected = |offset: &u64| {
            let last = sub.history.endings(*offset, topic).pop();
            last.is_some_and(|ending| ending.at < before) && sub.can_erase(*offset, topic)
        };
        let offsets = offsets.iter().take(STEP_ROWS_MAX).map(|offset| offset.0);
        let mut erased = OffsetSet::default();
        let mut freed = OffsetSet::default();
        erased.extend(offsets.clone().filter(is_selected));
        let has_lasting_result = |at: &u64| {
            (self.lasting_result(id, *at)).is_some_and(|(_, acked_at)| acked_at < before)
        };
        let mut all = erased.clone();
        all.extend(offsets.filter(has_lasting_result));

        let takes_originals = self.has_level(Level::Failures);
        // The topic may still remember a message whose history went with a deleted subscription.
        let forgets_all = self.has_level(Level::Holds);
        let mut unrecorded = OffsetSet::default();
        if takes_originals {
            let earlier = self.earlier_forms(topic, if forgets_all { &all } else { &erased });
            erased.extend(earlier.iter().filter(is_selected));
            let is_unrecorded = |at: &u64| {
                forgets_all && sub.is_finished(*at) && sub.history.endings(*at, topic).is_empty()
            };
            unrecorded.extend(all.iter().chain(earlier.iter()).filter(is_unrecorded));
        }

        // Keep a body if the history of another subscription may need it. Below `Level::Failures`,
        // also keep a copy, because the ID of its original still leads to it.
        let has_deadline = self.has_level(Level::Outages);
        let others = self.subscriptions_of(topic);
        let others = Vec::from_iter(others.filter(|other| other.id != id && other.is_queue()));
        let is_kept = |at: u64| {
            let keeps = |other: &&Subscription| {
                !has_deadline
                    || !other.is_finished(at)
                    || !other.history.endings(at, topic).is_empty()
            };
            !takes_originals && topic.aliases.contains(at) || others.iter().any(keeps)
        };
        freed.extend(erased.iter().chain(unrecorded.iter()).filter(|at| !is_kept(*at)));
        // For a part of a group, the result may be all that is left to erase. Its body can still be
        // stored because an earlier message is unfinished, so reclaim that too.
        let mut unread = freed.clone();
        unread.extend(all.iter().filter(|at| takes_originals && !is_kept(*at)));
        let topic = topic.id;
        if let Some(state) = self.topics.get_mut(&topic)
            && let Some(sub) = self.subscriptions.get_mut(&id)
        {
            if !freed.is_empty() {
                state.forget(&freed, freed.bounds());
            }
            for run in erased.runs() {
                sub.history.erase(run, state, self.last);
            }
        }
        if !freed.is_empty() {
            self.note_forgotten(topic, freed.bounds());
        }
        for offset in freed.iter() {
            self.release_rows(topic, offset);
        }
        if has_deadline && !unread.is_empty() {
            // Reclaim the bodies now, so that no read after the response can return them.
            let runs = unread.runs().map(|run| OffsetRun {
                offset: Offset(run.start),
                count: (run.end - run.start) as u32,
            });
            self.reclaim(topic, &Vec::from_iter(runs));
        }
        self.note_members_erased(id, &all);
        self.scheduler.timers.arm(Timer::Topic(topic), self.last);
        let count = all.len();
        Applied::Purged { count }
    }

    /// Returns the originals of the copies among `offsets`, and their earlier copies. They have the same ID and body.
    fn earlier_forms(&self, topic: &Topic, offsets: &OffsetSet) -> OffsetSet {
        let mut earlier = OffsetSet::default();
        let mut copied_again = BTreeMap::new();
        for copy in offsets.iter() {
            let body = topic.aliases.get(copy).map(|body| *body);
            if let Some(body) = body.filter(|(of, _)| *of == topic.id) {
                earlier.insert(body.1.0);
                if self.pins.references_to(body) > 1 {
                    copied_again.insert(body, copy);
                }
            }
        }
        if let Some(((_, Offset(first)), _)) = copied_again.first_key_value() {
            let aliases = topic.aliases.range(*first..offsets.end());
            let copies = aliases.filter(|(at, body)| copied_again.get(&**body) > Some(at));
            earlier.extend(copies.map(|(at, _)| at));
        }
        earlier
    }
}
