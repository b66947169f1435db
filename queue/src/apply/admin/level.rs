//! Raises the feature level, and brings the state up to the new rules.

use crate::effect::Applied;
use crate::level::Level;
use crate::queue::Queue;
use crate::state::dirty;

impl Queue {
    /// Applies a `Level` record.
    pub(crate) fn raise_level(&mut self, level: u32) -> Applied {
        let had_ledgers = self.has_level(Level::Accounting);
        let had_causes = self.has_level(Level::Causes);
        let had_tasks = self.has_level(Level::Tasks);
        let had_outages = self.has_level(Level::Outages);
        let had_failures = self.has_level(Level::Failures);
        let had_holds = self.has_level(Level::Holds);
        let had_successors = self.has_level(Level::Successors);
        if level > self.level() {
            self.raised_level = Some(level);
        }
        if !had_ledgers && self.has_level(Level::Accounting) {
            for id in Vec::from_iter(self.subscriptions.keys().copied()) {
                self.open_ledger(id);
                self.upgrade_lanes(id);
            }
        }
        if !had_causes && self.has_level(Level::Causes) {
            self.legacy_upgrade_redrives();
            self.legacy_upgrade_moves();
            for id in Vec::from_iter(self.topics.keys().copied()) {
                self.open_topic_ledger(id);
            }
        }
        if !had_tasks && self.has_level(Level::Tasks) && !self.subscriptions.is_empty() {
            self.subscriptions.set_fair_from(self.subscriptions.next_id());
            self.dirty.mark(dirty::FAIR_FROM);
        }
        if !had_outages && self.has_level(Level::Outages) {
            for sub in self.subscriptions.values_mut() {
                // Earlier levels did not store the stopping handlers in snapshots, so the members
                // of a cluster may disagree about them.
                sub.stopping.clear();
                if let Some(tasks) = sub.tasks_mut() {
                    tasks.upgrade(self.last);
                    // The sorter will add the subscription's existing jobs to the task index.
                    self.scheduler.to_sort.insert(sub.id);
                }
            }
        }
        if !had_failures && self.has_level(Level::Failures) {
            self.upgrade_groups();
            self.upgrade_saved_values();
        }
        if !had_holds && self.has_level(Level::Holds) && !self.topics.is_empty() {
            self.strict_fields_from = self.last;
            self.dirty.mark(dirty::STRICT_FIELDS_FROM);
        }
        if !had_successors {
            for id in Vec::from_iter(self.topics.keys().copied()) {
                self.note_orphans_from(id, 0);
            }
        }
        Applied::Done
    }
}
