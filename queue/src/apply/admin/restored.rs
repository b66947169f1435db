//! Separates a restored queue from the clients of the original, which know of things that it has never seen.

use crate::effect::{Effect, Outcome};
use crate::level::Level;
use crate::queue::{Queue, RecordMeta};
use crate::state::dirty;

impl Queue {
    /// Applies a `Restored` record.
    pub(crate) fn restored(&mut self, at: RecordMeta, out: &mut Vec<Effect>) -> Outcome {
        // The original went on to give out the next keys. A client that resumed with one of them would take over an
        // unrelated producer, and have its messages dropped as duplicates. No log opens a producer every microsecond, so
        // the timestamp is beyond all of them, including those of earlier restores.
        self.next_producer = self.next_producer.max(at.timestamp.0);
        if self.has_level(Level::Accounting) {
            // The original's receipts are refused, so its takes could only time out and count as failed attempts.
            self.recall_timed_leases(at);
            // A client that waits for one of the original's later bulk actions, or cancels it, must not find another.
            self.bulk_actions.next = self.bulk_actions.next.max(at.timestamp.0 / 1_000);
        }
        self.pause_pushes();
        self.dirty.mark(dirty::META);
        // Offsets are reused too, so a resumed session could settle a message that it has never seen.
        let sessions: Vec<_> = self.sessions.keys().copied().collect();
        for session in sessions {
            self.session_end(at, session, true, &[], None, out);
        }
        Outcome::Done
    }
}
