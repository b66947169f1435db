//! Truncates the end of the log, for a replica whose last entries were never committed.
//!
//! The manifest record is written first. It raises the epoch and voids the confirmations of the removed entries, so
//! none of them can reappear after a crash. Their bytes stay in the file until sealing overwrites them.

use super::Log;
use crate::error::LogError;
use crate::format::entry::LogIndex;
use crate::manifest::{Change, Cut};
use crate::read::catalog::Body;
use crate::recover::scan::{ScanTarget, scan};
use crate::storage::Storage;
use crate::write::seal::SealState;

impl<S: Storage> Log<S> {
    /// Removes every entry from `from` on. Only entries in unsealed segments can be removed. They no longer count as
    /// applied, so the caller must roll its state back to an earlier index.
    pub fn truncate_suffix(&mut self, from: LogIndex) -> Result<(), LogError> {
        self.check_writable()?;
        if from > self.durable {
            return Ok(());
        }
        self.finish_active();
        let sealed = self
            .pending_seals
            .front()
            .map_or(self.durable, |pending| pending.segment.first.previous());
        if from <= sealed {
            return Err(LogError::TruncateCovered { from });
        }
        let last = from.previous();
        let mut cut = Vec::new();
        let mut dropped = Vec::new();
        for pending in &self.pending_seals {
            if pending.segment.first >= from {
                dropped.push(pending.segment.id);
            } else if pending.last >= from
                && let Some(location) = pending.segment.location(from)?
            {
                cut.push((pending.segment.id, Cut { last, entries_end: location.position() }));
            }
        }
        let epoch = self.recovery_epoch() + 1;
        // Lower `durable` first. A manifest record confirms it, and must not confirm the removed entries.
        self.durable = last;
        self.applied = self.applied.min(last);
        self.last_normal = self.last_normal.min(last);
        self.recorded = self.recorded.min(last);
        self.change(Change::Truncated { from, epoch, cut, dropped })?;
        self.drop_entries_from(from)
    }

    /// Updates the catalog and the pending seals to match the truncation in the manifest.
    fn drop_entries_from(&mut self, from: LogIndex) -> Result<(), LogError> {
        while let Some(pending) = self.pending_seals.pop_back() {
            if pending.segment.first < from {
                self.pending_seals.push_back(pending);
                break;
            }
            self.catalog.write().remove(pending.segment.first);
            pending.segment.retire();
        }
        let Some(mut pending) = self.pending_seals.pop_back() else {
            return Ok(());
        };
        if let (Body::Open { file, open_index, .. }, true) =
            (&pending.segment.body, pending.last >= from)
        {
            // Taking the lock waits for any seal job that is currently writing.
            *std::mem::take(&mut pending.written).lock() = SealState::Cancelled;
            open_index.write().truncate(from);
            let target = ScanTarget {
                uuid: pending.segment.uuid,
                epoch: pending.segment.epoch,
                first: pending.segment.first,
                end: open_index
                    .read()
                    .locations
                    .last()
                    .map(|location| location.position() + location.bytes() as u64),
            };
            let name = pending.segment.name.clone();
            let left = scan(&**file, target);
            let left = left.map_err(|source| self.poison_io("read", &name, source))?;
            pending.last = from.previous();
            pending.entries_end = left.entries_end;
            let totals = left.totals_up_to(pending.last);
            pending.records = totals.records;
            pending.digest = totals.digest.digest128().to_le_bytes();
            pending.last_crc = totals.last_crc;
        }
        self.predecessor = (pending.segment.uuid, pending.last_crc);
        self.pending_seals.push_back(pending);
        Ok(())
    }
}
