//! Separates a restored queue from the clients of the original queue. Those clients may hold
//! producer keys, leases and ids that were issued after the backup, and that the restored queue has
//! never seen.

use crate::effect::{Applied, Effect};
use crate::level::Level;
use crate::queue::{Queue, RecordMeta};
use crate::state::dirty;

impl Queue {
    /// Applies a `Restored` record.
    pub(crate) fn restored(&mut self, at: RecordMeta, out: &mut Vec<Effect>) -> Applied {
        // The original kept issuing producer keys after the backup. A client that resumed with one
        // of those would take over an unrelated producer, and its messages would be dropped as
        // duplicates. New keys therefore start at the timestamp. No log opens a producer every
        // microsecond, so that is higher than any key issued so far, even after earlier restores.
        self.producers.skip_keys_below(at.timestamp.0);
        if self.has_level(Level::Accounting) {
            // Receipts that the original issued are refused. The timed leases in the backup could
            // therefore only time out, which would count as failed attempts.
            self.recall_timed_leases(at);
            // The original may have started more bulk actions after the backup. A client that waits
            // for one of those, or cancels it, must not find a different action under the same
            // number.
            self.bulk_actions.next = self.bulk_actions.next.max(at.timestamp.0 / 1_000);
        }
        self.pause_pushes();
        self.dirty.mark(dirty::META);
        // Offsets are reused too, so a resumed session could settle a message that it has never seen.
        let sessions: Vec<_> = self.sessions.keys().copied().collect();
        for session in sessions {
            self.session_end(at, session, true, &[], None, out);
        }
        Applied::Done
    }
}
