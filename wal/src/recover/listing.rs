//! Lists the data directory and compares its files with the manifest.

use std::collections::BTreeSet;
use std::io;

use super::classify::{InspectError, read_footer};
use super::{io_error, newer};
use crate::error::OpenError;
use crate::format::entry::{EntryHeader, HEADER_BYTES};
use crate::format::segment::{ENTRIES_START, Footer, SegmentId, file_name, parse_file_name};
use crate::manifest::{NAME, NEW_NAME, SegmentEnd, SegmentEntry, State, durable_index};
use crate::snapshot;
use crate::storage::{BLOCK_BYTES, Storage, StorageFile, read_exact_at};
use crate::write::spare::{Spare, SpareName, parse_spare_name};

/// The files in the data directory, as startup found them.
pub(crate) struct DirListing {
    pub has_manifest: bool,
    pub has_durable_index: bool,
    pub spares: Vec<Spare>,
    pub next_spare: u64,
    /// The highest number in any snapshot file's name.
    pub last_snapshot: u64,
    pub names: FileNames,
}

/// The names of all files at the time of the listing.
pub(crate) struct FileNames {
    all: Vec<String>,
    /// Spares that are large enough to be used.
    spares: BTreeSet<u64>,
}

impl DirListing {
    pub fn list<S: Storage>(storage: &S, spare_bytes: u64) -> Result<DirListing, OpenError> {
        let names = storage.list().map_err(|source| io_error("list", ".", source))?;
        let mut listing = DirListing {
            has_manifest: names.iter().any(|name| name == NAME),
            has_durable_index: names.iter().any(|name| name == durable_index::NAME),
            spares: Vec::new(),
            next_spare: 0,
            last_snapshot: names
                .iter()
                .filter_map(|name| snapshot::number_of(name))
                .max()
                .unwrap_or(0),
            names: FileNames { all: Vec::new(), spares: BTreeSet::new() },
        };
        for name in &names {
            match parse_spare_name(name) {
                Some(SpareName::Ready(number)) => {
                    let bytes = storage.open(name).and_then(|file| file.len());
                    let bytes = bytes.map_err(|source| io_error("open", name, source))?;
                    listing.next_spare = listing.next_spare.max(number.saturating_add(1));
                    if bytes >= spare_bytes {
                        listing.spares.push(Spare { number, bytes });
                    }
                }
                Some(SpareName::Unfinished) | None => {}
            }
        }
        listing.names = FileNames {
            all: names,
            spares: listing.spares.iter().map(|spare| spare.number).collect(),
        };
        Ok(listing)
    }

    /// Fails if there are segment or snapshot files. Call it when there is no manifest.
    pub fn check_no_log_files(&self) -> Result<(), OpenError> {
        let remains =
            |name: &&String| parse_file_name(name).is_some() || snapshot::number_of(name).is_some();
        match self.names.all.iter().find(remains) {
            Some(example) => Err(OpenError::ManifestMissing { example: example.clone() }),
            None => Ok(()),
        }
    }

    /// Fails if a segment file shows that the manifest is stale, as after a partial restore from a backup.
    pub fn check_unknown_segments<S: Storage>(
        &self,
        storage: &S,
        state: &State,
    ) -> Result<(), OpenError> {
        for name in &self.names.all {
            let Some((id, generation)) = parse_file_name(name) else {
                continue;
            };
            let is_manifest_stale = match state.segments.get(&id) {
                // A newer generation is normally left by an interrupted compaction. If a file that it replaces is
                // deleted or being deleted, the compaction did complete.
                Some(known) => {
                    generation > known.generation
                        && !are_sources_intact(storage, state, name, known)?
                }
                // Entries are written only after the manifest lists their segment.
                None => id.0 >= state.next_segment && holds_an_entry(storage, name)?,
            };
            if is_manifest_stale {
                return Err(OpenError::ManifestBehind { file: name.clone() });
            }
        }
        Ok(())
    }
}

impl FileNames {
    /// Deletes the files that interrupted jobs left behind, and the durable index of the last run. A file that cannot be
    /// deleted is retried at the next startup.
    ///
    /// Returns the files of removed segments instead of deleting them. They take long to delete, and their names are
    /// never reused, so a background job can do it.
    pub fn delete_unnamed<S: Storage>(&self, storage: &S, state: &State) -> Vec<String> {
        let is_removed =
            |id: SegmentId| id.0 < state.next_segment && !state.segments.contains_key(&id);
        let mut removed = Vec::new();
        let mut named: BTreeSet<String> =
            state.segments.iter().map(|(&id, entry)| file_name(id, entry.generation)).collect();
        named.extend(state.snapshots.iter().flat_map(|snapshot| snapshot.files.iter().cloned()));
        for name in &self.all {
            let segment = parse_file_name(name);
            if segment.is_some_and(|(id, _)| is_removed(id)) {
                removed.push(name.clone());
                continue;
            }
            let ours = segment.is_some() || snapshot::number_of(name).is_some();
            let useless = match parse_spare_name(name) {
                Some(SpareName::Unfinished) => true,
                // A spare from a time when the segment size was smaller.
                Some(SpareName::Ready(number)) => !self.spares.contains(&number),
                None => name == NEW_NAME || name == durable_index::NAME,
            };
            if (ours && !named.contains(name)) || useless {
                let _ = storage.remove(name);
            }
        }
        removed
    }
}

/// Returns whether the file `name`, a newer generation of the segment `known`, has not replaced
/// anything yet: all the segments that it would replace are still intact.
fn are_sources_intact<S: Storage>(
    storage: &S,
    state: &State,
    name: &str,
    known: &SegmentEntry,
) -> Result<bool, OpenError> {
    // A file without a footer was never installed, so it has replaced nothing.
    let last = last_footer(storage, name).map_or(known.first, |footer| footer.last);
    for (&id, source) in &state.segments {
        let is_source = (known.first..=last.max(known.first)).contains(&source.first);
        if is_source && !is_intact(storage, id, source)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn last_footer<S: Storage>(storage: &S, name: &str) -> Option<Footer> {
    let file = storage.open_read(name).ok()?;
    let bytes = file.len().ok()?;
    let mut block = [0; BLOCK_BYTES];
    read_exact_at(&file, bytes.checked_sub(BLOCK_BYTES as u64)?, &mut block).ok()?;
    let footer = Footer::decode(&block).ok()?;
    (footer.file_bytes() == bytes).then_some(footer)
}

/// Returns whether a segment's file has its sealed length, or at least still has a footer.
///
/// A file that compaction has replaced is shortened in steps before it is deleted. While it has a footer, it has not
/// lost any entries.
fn is_intact<S: Storage>(
    storage: &S,
    id: SegmentId,
    known: &SegmentEntry,
) -> Result<bool, OpenError> {
    let name = file_name(id, known.generation);
    let opened = storage.open_read(&name).map_err(InspectError::Io);
    let found = opened.and_then(|file| match known.end {
        SegmentEnd::Sealed { file_bytes, .. } if file.len()? < file_bytes => {
            read_footer(&file, known.uuid, file_bytes).map(drop)
        }
        _ => Ok(()),
    });
    match found {
        Ok(()) => Ok(true),
        Err(InspectError::Defect(_)) => Ok(false),
        Err(InspectError::Newer(found)) => Err(newer(name, found)),
        Err(InspectError::Io(error)) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(InspectError::Io(source)) => Err(io_error("read", &name, source)),
    }
}

fn holds_an_entry<S: Storage>(storage: &S, name: &str) -> Result<bool, OpenError> {
    let mut header = [0; HEADER_BYTES];
    let file = storage.open(name).map_err(|source| io_error("open", name, source))?;
    let read = file
        .read_uncached_at(ENTRIES_START, &mut header)
        .map_err(|source| io_error("read", name, source))?;
    Ok(EntryHeader::decode(&header[..read]).is_ok())
}
