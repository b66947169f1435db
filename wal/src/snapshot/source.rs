//! Reads single chunks of the retained snapshots while the log is in use.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;

use super::{ChunkId, ChunkReader, Snapshot, SnapshotError};
use crate::storage::Storage;

/// Reads chunks of the newest snapshot, and falls back on the older generation's copy.
///
/// It is valid until the next snapshot is installed, which deletes files. It keeps up to
/// [`FILES_MAX`](super::FILES_MAX) files open.
pub struct ChunkSource<S: Storage> {
    newest: Snapshot<S>,
    older: Option<Snapshot<S>>,
    files: Mutex<BTreeMap<u64, S::File>>,
}

impl<S: Storage> ChunkSource<S> {
    pub(crate) fn new(newest: Snapshot<S>, older: Option<Snapshot<S>>) -> Self {
        Self { newest, older, files: Mutex::default() }
    }

    /// Returns a chunk's verified bytes, or `None` if the newest snapshot has no such chunk.
    pub fn read(&self, id: ChunkId) -> Result<Option<Bytes>, SnapshotError> {
        let Some(location) = self.newest.table.chunks.get(&id) else {
            return Ok(None);
        };
        let mut files = self.files.lock();
        let mut reader = ChunkReader::new(&self.newest.storage);
        reader.files = std::mem::take(&mut files);
        let read = reader.read(id, location);
        *files = reader.files;
        let read = read.or_else(|error| {
            let older = self.older.as_ref();
            let copy = older.and_then(|older| older.table.chunks.get(&id));
            let copy = copy.filter(|copy| (copy.bytes, copy.crc) == (location.bytes, location.crc));
            let mut reader = ChunkReader::new(&self.newest.storage);
            copy.and_then(|copy| reader.read(id, copy).ok()).ok_or(error)
        });
        read.map(|bytes| Some(Bytes::from(bytes)))
    }
}
