//! Detects file systems on which the broker cannot keep its guarantees for a power cut or a full disk.

use std::path::Path;

use super::Space;
use crate::host::platform::file_system_magic;

/// Returns a warning for each limit of the file system that holds `directory`.
pub fn warnings(directory: &Path, space: Space) -> Vec<String> {
    warnings_for(file_system_magic(directory).unwrap_or_default(), space)
}

fn warnings_for(magic: u32, space: Space) -> Vec<String> {
    let mut warnings = Vec::new();
    if IN_MEMORY.contains(&magic) {
        warnings.push(IN_MEMORY_WARNING.to_owned());
    }
    if let Some((_, name)) = COPY_ON_WRITE.iter().find(|(known, _)| *known == magic) {
        warnings.push(format!(
            "the data directory is on {name}, a copy-on-write file system that cannot reserve space: if it runs \
             out of space, the broker may exit and fail to start; keep space free, or use ext4 or XFS"
        ));
    }
    if !space.is_known() {
        warnings.push(
            "the file system of the data directory reports no size, so the soft and hard disk limits do not \
             apply; monitor its free space by other means"
                .to_owned(),
        );
    }
    warnings
}

pub const IN_MEMORY_WARNING: &str = "the data directory is in memory (tmpfs or ramfs), so a sync saves nothing, and a \
     reboot or a power cut loses every message; move the directory to a disk";
/// The `statfs` magic numbers of tmpfs and ramfs.
const IN_MEMORY: [u32; 2] = [0x0102_1994, 0x8584_58f6];
/// The `statfs` magic numbers of file systems that need new space to overwrite a block.
const COPY_ON_WRITE: [(u32, &str); 4] =
    [(0x9123_683e, "btrfs"), (0x2fc1_2fc1, "ZFS"), (0xca45_1a4e, "bcachefs"), (0x3434, "NILFS")];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_on_write_and_a_missing_size_are_reported_and_ext4_is_not() {
        let space = Space { total_bytes: 1 << 30, free_bytes: 1 << 29 };
        let ext4 = 0xef53;
        let btrfs = 0x9123_683e;
        assert_eq!(warnings_for(ext4, space), [""; 0]);
        assert!(warnings_for(btrfs, space)[0].contains("btrfs, a copy-on-write"));
        assert!(warnings_for(ext4, Space::default())[0].contains("reports no size"));
    }
}
