//! Raises the feature level, and brings the state up to the new rules.

use crate::effect::Outcome;
use crate::level::Level;
use crate::queue::Queue;

impl Queue {
    /// Applies a `Level` record.
    pub(crate) fn raise_level(&mut self, level: u32) -> Outcome {
        let had_ledgers = self.has_level(Level::Accounting);
        let had_causes = self.has_level(Level::Causes);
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
            self.upgrade_redrives();
            self.upgrade_moves();
            for id in Vec::from_iter(self.topics.keys().copied()) {
                self.open_topic_ledger(id);
            }
        }
        Outcome::Done
    }
}
