//! The shard's part in backups: capturing its log, and taking over a restored one.

use std::io;

use millpond_protocol::Timestamp;
use millpond_queue::Record;
use millpond_wal::CaptureJob;
use millpond_wal::storage::Storage;

use crate::host::clock::Clock;
use crate::shard::io::Outbox;
use crate::shard::respond::Origin;
use crate::shard::{Fatal, Shard};

impl<S: Storage, C: Clock> Shard<S, C> {
    /// Pins the files that restore the applied state, and returns them with the time up to which it is complete.
    pub fn capture(&mut self) -> (io::Result<CaptureJob<S>>, Timestamp) {
        // The leader may have committed later entries.
        let time = if self.is_follower() { self.queue.last_timestamp() } else { self.now() };
        // A member's log counts that member's restarts, whereas its queue counts the cluster's
        // epochs. A single broker that is restored from the backup needs the greater of the two.
        (self.log.capture(self.queue.recovery_epoch()), time)
    }

    /// Logs that this is a restored copy. Both snapshots then cover every entry of the original.
    pub fn mark_restored(&mut self) -> Result<(), Fatal> {
        self.snapshot_now(self.log.durable())?;
        self.push(&Record::Restored, Origin::Own);
        self.commit_group(&mut Outbox::default())?;
        self.snapshot_now(self.log.durable())
    }
}
