//! Generates the random identity that becomes part of the IDs of later messages. A new one is
//! logged at each startup, by each new leader, and at an upgrade.

use millpond_queue::{Identity, Record};
use millpond_wal::storage::Storage;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use crate::host::clock::Clock;
use crate::shard::Shard;
use crate::shard::respond::Origin;

impl<S: Storage, C: Clock> Shard<S, C> {
    /// Logs a rise of the feature level, if the queue is below `level`, and then a new identity.
    pub(in crate::shard) fn push_level_and_identity(&mut self, level: u32) {
        if self.queue.level() < level {
            self.push(&Record::Level(level), Origin::Own);
        }
        let record = self.new_identity();
        self.push(&record, Origin::Own);
    }

    /// Returns the record of a new identity. The time is mixed in, so that the identities of one
    /// process differ.
    pub(in crate::shard) fn new_identity(&mut self) -> Record<'static> {
        let now = self.timestamper.now().max(self.queue.last_timestamp());
        let random = xxh3_128_with_seed(&self.random_seed, now.0);
        let identity = Identity::of(&random.to_be_bytes());
        self.queue.identity_record(identity)
    }
}
