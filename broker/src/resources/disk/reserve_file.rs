//! Creates and removes the file that holds the disk reserve.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use millpond_wal::storage::try_fallocate;
use parking_lot::Mutex;

/// Operators filter logs by this name, so it does not follow the module's path.
const LOG_TARGET: &str = "millpond_broker::internal::disk::reserve_file";

/// Allocates the reserve with `fallocate`, or by writing it where that call is missing.
#[derive(Debug, Default)]
pub struct ReserveMaker {
    /// When and why writing last failed. A failing attempt fills the disk for a moment, so it is rarely repeated.
    write_failed: Mutex<Option<(Instant, io::ErrorKind)>>,
}

impl ReserveMaker {
    /// Replaces `path` with a durable file that occupies `bytes`. After an error the caller removes the file.
    pub fn make(&self, path: &Path, bytes: u64) -> io::Result<()> {
        remove(path)?;
        let file = OpenOptions::new().write(true).create_new(true).open(path)?;
        if try_fallocate(&file, bytes)? {
            return file.sync_all();
        }
        self.write(file, bytes)
    }

    fn write(&self, file: File, bytes: u64) -> io::Result<()> {
        let mut failed = self.write_failed.lock();
        if let Some((at, kind)) = *failed
            && at.elapsed() < WRITE_RETRY
        {
            return Err(kind.into());
        }
        tracing::info!(
            target: LOG_TARGET,
            bytes,
            "fallocate is not available; writing the disk reserve"
        );
        fill(file, bytes).inspect_err(|error| *failed = Some((Instant::now(), error.kind())))
    }
}

/// Writes random bytes, because zeros take no space on a file system that compresses or deduplicates.
fn fill(mut file: File, bytes: u64) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    for offset in (0..bytes).step_by(CHUNK_BYTES) {
        let chunk = &mut buffer[..(bytes - offset).min(CHUNK_BYTES as u64) as usize];
        getrandom::fill(chunk).map_err(|error| io::Error::other(error.to_string()))?;
        file.write_all(chunk)?;
    }
    file.sync_all()
}

/// Removes a file if it exists.
pub fn remove(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

const CHUNK_BYTES: usize = 1 << 20;
/// The time between two attempts to write the reserve.
const WRITE_RETRY: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn a_written_reserve_occupies_its_whole_length() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let bytes = CHUNK_BYTES as u64 + 5;
        let maker = ReserveMaker::default();
        maker.write(file.reopen().unwrap(), bytes).unwrap();
        let found = file.path().metadata().unwrap();
        assert_eq!(found.len(), bytes);
        assert!(found.blocks() * 512 >= bytes);
    }

    #[test]
    fn a_failed_write_is_not_repeated_at_once() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let maker = ReserveMaker::default();
        let read_only = File::open(file.path()).unwrap();
        maker.write(read_only, 1).unwrap_err();
        maker.write(file.reopen().unwrap(), 1).unwrap_err();
        assert_eq!(file.path().metadata().unwrap().len(), 0);
    }
}
