//! Remembers the acknowledged entries that the log has lost, so that the backups which still have them are kept.
//!
//! The manifest forgets a lost segment once nothing in it is needed, and a skipped range once the snapshots cover it.
//! That may happen before a backup has seen either. So each loss is also stored in the name of an empty file,
//! `lost-FIRST-LAST`, which needs no disk space and cannot be torn.

use std::io;

use super::Log;
use crate::error::{IndexRange, ReadError};
use crate::format::entry::LogIndex;
use crate::storage::{Storage, create_empty};

const LOST_PREFIX: &str = "lost-";
/// The most losses that are stored. A forgotten one counts as new if it is found again.
const LOSSES_MAX: usize = 256;

impl<S: Storage> Log<S> {
    /// Stores the losses that recovery has found, and those that an operator has accepted.
    pub fn save_losses(&self) -> io::Result<()> {
        self.recovered_losses().into_iter().try_for_each(|range| self.save_loss(range))
    }

    /// Stores the loss of the entry that holds a message which cannot be read.
    pub fn save_lost_message(&self, topic: u32, offset: u64) -> io::Result<()> {
        let reader = self.reader();
        let entries = match reader.rows(topic, offset, 1) {
            Err(ReadError::Damaged(range)) => Some(range),
            rows => {
                let row = rows.into_iter().flatten().find(|row| row.base <= offset);
                row.map(|row| IndexRange::single(row.place.index))
            }
        };
        let entries = entries.or_else(|| reader.lost_range_for(topic, offset));
        // Without an index, only the moment of the loss is known.
        self.save_loss(entries.unwrap_or(IndexRange::single(self.applied)))
    }

    /// Returns the losses that the last recovery and the manifest show.
    pub(super) fn recovered_losses(&self) -> Vec<IndexRange> {
        let lost = self.report.lost.iter().map(|segment| segment.range);
        let damaged = self.report.damaged.iter().map(|entries| entries.range);
        let skipped = self.manifest.state().skipped.iter().copied();
        lost.chain(damaged).chain(skipped).filter(|range| range.first <= range.last).collect()
    }

    /// Forgets all losses, after the log was replaced by an intact copy.
    pub(super) fn forget_losses(&self) -> io::Result<()> {
        stored(&self.storage)?.into_iter().try_for_each(|range| self.storage.remove(&name(range)))
    }

    fn save_loss(&self, range: IndexRange) -> io::Result<()> {
        let known = stored(&self.storage)?;
        if is_among(range, &known) {
            return Ok(());
        }
        create_empty(&self.storage, &name(range))?;
        for oldest in &known[..(known.len() + 1).saturating_sub(LOSSES_MAX)] {
            self.storage.remove(&name(*oldest))?;
        }
        self.storage.sync_dir()
    }
}

/// Returns the stored losses, and those of `recovered` that could not be stored.
pub(super) fn all(storage: &impl Storage, recovered: &[IndexRange]) -> io::Result<Vec<IndexRange>> {
    let mut losses = stored(storage)?;
    for &range in recovered {
        if !is_among(range, &losses) {
            losses.push(range);
        }
    }
    Ok(losses)
}

/// Returns the stored losses, in the order of the log.
fn stored(storage: &impl Storage) -> io::Result<Vec<IndexRange>> {
    let mut losses: Vec<_> = storage.list()?.iter().filter_map(|name| parse(name)).collect();
    losses.sort_unstable();
    Ok(losses)
}

fn is_among(range: IndexRange, losses: &[IndexRange]) -> bool {
    losses.iter().any(|known| known.contains(range.first) && known.contains(range.last))
}

fn name(range: IndexRange) -> String {
    format!("{LOST_PREFIX}{:016x}-{:016x}", range.first.0, range.last.0)
}

fn parse(name: &str) -> Option<IndexRange> {
    let (first, last) = name.strip_prefix(LOST_PREFIX)?.split_once('-')?;
    let index = |hex| u64::from_str_radix(hex, 16).ok().map(LogIndex);
    Some(IndexRange { first: index(first)?, last: index(last)? })
}
