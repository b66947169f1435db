//! Paces the bulk actions, and proposes each step that needs no message bodies. A bulk action has at most one step under way.

use millpond_protocol::Timestamp;

use super::timer_handlers::after_snapshot;
use crate::effect::Proposal;
use crate::queue::Queue;
use crate::record::{BulkActionPlan, Change, Collection};
use crate::state::subscription::Subscription;
use crate::state::volatile::timers::Timer;

impl Queue {
    pub(super) fn on_bulk_action_timer(&mut self, key: u64, now: Timestamp) {
        let Some(action) = self.bulk_actions.all.get(&key).filter(|action| !action.pace.proposed)
        else {
            return;
        };
        match action.pace.not_before {
            due if due > now => self.scheduler.timers.arm(Timer::BulkAction(key), due),
            _ => self.scheduler.due_bulk_actions.push_back(key),
        }
    }

    /// Returns the step of a bulk action whose turn it is, or else leaves it to the owner of the log.
    pub(super) fn propose_step(&mut self, key: u64, now: Timestamp) -> Option<Proposal> {
        let action = self.bulk_actions.all.get(&key).filter(|action| !action.pace.proposed)?;
        let step = self.next_step(key)?;
        if self.waits_for_sorting(key) {
            self.scheduler.bulk_actions_behind_sorting.insert(key);
            return None;
        }
        let mut record = None;
        if !self.waits_for_snapshot(&action.plan.change) && !self.waits_for_purge(&action.plan) {
            match self.step_matches(&step, now) {
                Some((offsets, next)) => record = self.step_record(key, &offsets, next, now).ok(),
                None => _ = self.scheduler.bulk_actions_to_read.insert(key),
            }
        }
        if record.is_some() || self.scheduler.bulk_actions_to_read.contains(&key) {
            self.bulk_actions.all.get_mut(&key)?.pace.begin(now);
        } else {
            self.scheduler.timers.arm(Timer::BulkAction(key), after_snapshot(now));
        }
        record.map(Proposal::Log)
    }

    pub(super) fn wake_sorted_bulk_actions(&mut self) {
        let waiting = self.scheduler.bulk_actions_behind_sorting.iter().copied();
        for key in Vec::from_iter(waiting.filter(|key| !self.waits_for_sorting(*key))) {
            self.scheduler.bulk_actions_behind_sorting.remove(&key);
            self.scheduler.due_bulk_actions.push_back(key);
        }
    }

    /// Returns whether a redrive must wait, because the next step of a purge or a deletion would remove what it returns.
    fn waits_for_purge(&self, plan: &BulkActionPlan) -> bool {
        let (Collection::DeadLetters { source_topic, subscription, .. }, Change::Redrive(_)) =
            (&plan.collection, &plan.change)
        else {
            return false;
        };
        let topic = self.topics.id_of(source_topic).and_then(|id| self.topics.get(&id));
        let id = topic.and_then(|topic| topic.subscriptions.get(subscription.as_str()));
        id.and_then(|id| self.subscriptions.get(id)).is_some_and(Subscription::is_being_emptied)
    }

    fn waits_for_sorting(&self, key: u64) -> bool {
        let action = self.bulk_actions.all.get(&key).filter(|action| action.is_running());
        action.is_some_and(|action| self.sorted_end(action) == action.next)
    }
}
