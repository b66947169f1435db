//! Calls that read a broker's log for a backup. The caller stores the bytes; the broker never learns where.

use bytes::Bytes;

use crate::basics::ids::Timestamp;
use crate::wire::fields::tagged;

/// The most bytes that one [`ReadBackup`] may ask for.
pub const BACKUP_READ_BYTES_MAX: u32 = 4 << 20;

const _: () =
    assert!(BACKUP_READ_BYTES_MAX as usize + 4096 <= crate::basics::limits::FRAME_BYTES_MAX);

tagged! {
    /// Captures the log as of its last applied entry.
    pub struct BeginBackup {
        /// The last entry of the previous backup, whose fingerprint and identity are wanted.
        1 => previous_index: u64,
        /// Whether to include the broker's private keys.
        2 => with_keys: bool,
    }
}

tagged! {
    /// The reply to [`BeginBackup`].
    pub struct BackupPlan {
        /// Names the capture in the other calls.
        1 => capture: u64,
        2 => store_id: Bytes,
        /// The last entry in the capture.
        3 => index: u64,
        /// The broker's time at the capture.
        4 => time: Timestamp,
        /// A digest of the entry at `index`, which tells diverged copies of a log apart.
        5 => fingerprint: Option<u64>,
        /// The same for `previous_index`, if the broker still has that entry.
        6 => previous_fingerprint: Option<u64>,
        /// The manifest of the restored log.
        7 => description: Bytes,
        8 => parts: Vec<BackupPart>,
        /// The names and contents of the key files, if they were asked for.
        9 => keys: Vec<(String, Bytes)>,
        /// The identity that the log had at `index`, from feature level 7. Each start and each leader has its own.
        10 => identity: Option<u32>,
        /// The same for `previous_index`, even if that entry is reclaimed.
        11 => previous_identity: Option<u32>,
        /// The ranges of acknowledged entries that the log has lost, each as `FIRST..=LAST`.
        12 => losses: Vec<String>,
        /// A single broker's host and data directory, as `HOST:PATH`.
        13 => place: Option<String>,
    }
}

tagged! {
    /// A byte range of one of the log's files.
    pub struct BackupPart {
        1 => file: String,
        /// Identifies the contents, as 32 hexadecimal digits. Parts with the same key agree as far as both reach.
        2 => key: String,
        3 => start: u64,
        4 => end: u64,
    }
}

tagged! {
    /// Reads bytes of a part, and releases the parts before it. Fails with `SessionEnded` if the capture has ended.
    pub struct ReadBackup {
        1 => capture: u64,
        /// The part's position in [`BackupPlan::parts`].
        2 => part: u32,
        /// The position in the part's file.
        3 => start: u64,
        4 => bytes: u32,
    }
}

tagged! {
    /// The reply to [`ReadBackup`].
    pub struct BackupBytes {
        1 => bytes: Bytes,
        /// Describes messages in these bytes that are corrupt on the broker's disk.
        2 => warning: Option<String>,
    }
}

tagged! {
    /// Releases a capture. An unknown one is ignored.
    pub struct EndBackup {
        1 => capture: u64,
    }
}

tagged! {
    /// The reply to [`EndBackup`].
    pub struct BackupEnded {}
}
