//! Stops a member whose data is corrupt, so that it is repaired from another member's copy.
//!
//! If no other member can have an intact copy, the corruption is reported as it would be on a single broker.

use millpond_queue::Record;
use millpond_wal::storage::Storage;

use super::Replica;
use crate::host::clock::Clock;
use crate::shard::replication::member::{Corruption, MemberError};
use crate::shard::{Fatal, Shard};

/// Corruption that makes this member stop.
pub(super) struct FoundCorruption {
    corruption: Corruption,
    /// Its description, for the operator.
    cause: String,
}

impl<S: Storage, C: Clock> Shard<S, C> {
    /// Logs a record that reports corrupt bodies, unless another member may have an intact copy of
    /// them. The record would make every member dead-letter the messages, so in that case this
    /// member stops to be repaired instead.
    pub(in crate::shard) fn log_corruption(&mut self, record: &Record<'_>) {
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        let corruption = Corruption::Bodies(crc32fast::hash(&bytes));
        if !self.note_corruption(corruption, "a message body fails its checksum") {
            self.push_unawaited(record);
        }
    }

    /// Makes [`Self::check_intact`] fail, and returns true, if another member may have an intact copy of the data.
    pub fn note_corruption(&mut self, corruption: Corruption, cause: &str) -> bool {
        let may_repair = |replica: &&mut Box<Replica>| {
            replica.state.is_replaceable() && replica.accepted != Some(corruption)
        };
        let Some(replica) = self.replica.as_mut().filter(may_repair) else {
            return false;
        };
        replica.corruption.get_or_insert(FoundCorruption { corruption, cause: cause.to_owned() });
        true
    }

    /// Fails if this member must stop because its data is corrupt. It saves that fact for its next startup.
    pub fn check_intact(&mut self) -> Result<(), Fatal> {
        let Some(FoundCorruption { corruption, cause }) = self.replica_mut().corruption.take()
        else {
            return Ok(());
        };
        self.update_member_state(|state| state.corruption = Some(corruption))?;
        Err(MemberError::Corrupt(cause).into())
    }

    /// Saves whether this member's log needs to be replaced, without stopping it.
    pub fn set_corrupt(&mut self, is_corrupt: bool) -> Result<(), Fatal> {
        self.update_member_state(|state| {
            state.corruption = is_corrupt.then(|| state.corruption.unwrap_or(Corruption::Other));
        })
    }

    /// Accepts the corruption that last made this member stop, because every voter has the same
    /// corruption and no repair is possible. Those bodies are then reported as they would be on a
    /// single broker.
    pub fn accept_corruption(&mut self) {
        let replica = self.replica_mut();
        replica.accepted = replica.state.corruption;
    }

    /// Records that this member again has every entry that it may have confirmed before it was repaired.
    pub fn finish_repair(&mut self) -> Result<(), Fatal> {
        self.update_member_state(|state| state.forgotten = None)
    }
}
