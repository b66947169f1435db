//! Measures the files of a data directory.

use std::fs;
use std::path::Path;

use crate::shard::maintain::account::DirectorySizes;

/// The most entries that are counted outside the log. The directory may be shared with other programs.
const OTHER_ENTRIES_MAX: usize = 2_000;

/// Adds up the lengths of the files. A file that vanishes meanwhile or cannot be read is left out, and no link is
/// followed except to the log.
pub(super) fn measure(data: &Path) -> DirectorySizes {
    let mut sizes = DirectorySizes::default();
    let log = data.join("log");
    let reserve = super::reserve_path(data);
    let mut directories = vec![data.to_path_buf()];
    let mut entries_left = OTHER_ENTRIES_MAX;
    while let Some(directory) = directories.pop() {
        for entry in entries(&directory).take(entries_left) {
            entries_left -= 1;
            let path = entry.path();
            match entry.metadata() {
                Ok(_) if path == log || path == reserve => {}
                Ok(found) if found.is_dir() => directories.push(path),
                found => sizes.other += found.map_or(0, |found| found.len()),
            }
        }
    }
    sizes.reserve = reserve.metadata().map_or(0, |found| found.len());
    // The log changes fastest, so it comes last, just before the caller reads the free space.
    for entry in entries(&log) {
        let bytes = entry.metadata().map_or(0, |found| found.len());
        sizes.add_log_file(&entry.file_name().to_string_lossy(), bytes);
    }
    sizes
}

fn entries(directory: &Path) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_is_counted_once_by_its_kind() {
        let data = tempfile::tempdir().unwrap();
        for (name, bytes) in [
            ("log/seg-01-00.log", 1),
            ("log/snapshot-01", 2),
            ("log/spare-01.new", 4),
            ("log/incoming-seg-02-00.log", 8),
            ("reserve", 16),
            ("log/manifest", 32),
            ("audit/reserve", 64),
            ("cut-1/log/seg-01-00.log", 128),
        ] {
            let path = data.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, vec![0; bytes]).unwrap();
        }
        let expected = DirectorySizes {
            segments: 1,
            snapshots: 2,
            spares: 4,
            incoming: 8,
            reserve: 16,
            other: 32 + 64 + 128,
        };
        assert_eq!(measure(data.path()), expected);
    }
}
