//! Startup errors. Each message is one sentence that says what failed and what to do.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use millpond_queue::{RecordError, RestoreError};
use millpond_wal::storage::DataDirError;
use millpond_wal::{LogError, OpenError, ReadError};

use crate::config::ConfigError;
use crate::shard::{Fatal, OpenShardError};

/// The reason a broker did not start. A failed start leaves nothing behind that would prevent the next one.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),

    /// The data directory cannot be created.
    #[error(
        "cannot create the data directory {}: {source}; choose another with --data or create it",
        path.display()
    )]
    DataFolder {
        /// The file or directory concerned.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },

    /// The data directory is not writable.
    #[error(
        "the data directory {} cannot be written to; make it writable for this user or choose \
         another with --data",
        path.display()
    )]
    DataReadOnly {
        /// The file or directory concerned.
        path: PathBuf,
    },

    /// Another broker has locked the data directory.
    #[error(
        "the data directory {} is in use by another broker{}; stop that one or choose another \
         directory with --data",
        path.display(),
        pid.map(|pid| format!(" (process {pid})")).unwrap_or_default()
    )]
    DataHeld {
        /// The file or directory concerned.
        path: PathBuf,
        /// The other broker's process id, if it is known.
        pid: Option<u32>,
    },

    /// A listen address is already in use.
    #[error(
        "the {door} address {address} is already in use; stop the process that uses it or choose \
         another with {}",
        door.flag()
    )]
    PortInUse {
        /// The listener concerned.
        door: Listener,
        /// The address that was to be bound.
        address: SocketAddr,
    },

    /// A listen address cannot be bound for another reason.
    #[error(
        "cannot listen on the {door} address {address}: {source}; choose another with {}",
        door.flag()
    )]
    Listen {
        /// The listener concerned.
        door: Listener,
        /// The address that was to be bound.
        address: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },

    /// A file in the data directory has a newer format.
    #[error(
        "the data directory {} was written by a newer Millpond ({file} has format {found}, this one reads up \
         to {known}); start that version or choose another directory with --data",
        path.display()
    )]
    NewerVersion {
        /// The file or directory concerned.
        path: PathBuf,
        /// The file's name.
        file: String,
        /// The file's format.
        found: u32,
        /// The newest format that this version reads.
        known: u32,
    },

    /// The log has a record that this version does not know.
    #[error(
        "the data directory {} was written by a newer Millpond (entry {entry} of its log: {record}); start that \
         version or choose another directory with --data",
        path.display()
    )]
    NewerRecord {
        /// The file or directory concerned.
        path: PathBuf,
        /// The index of the log entry.
        entry: u64,
        /// The reason why the record cannot be decoded.
        record: RecordError,
    },

    /// The TLS certificate or key cannot be used.
    #[error("cannot use the certificate or key {}: {problem}", path.display())]
    Certificate {
        /// The file or directory concerned.
        path: PathBuf,
        /// A description of the problem.
        problem: String,
    },

    /// The disk has too little space to start.
    #[error(
        "the disk of {} is full; free some space there and start again, nothing was lost",
        path.display()
    )]
    DiskFull {
        /// The file or directory concerned.
        path: PathBuf,
    },

    /// The listen address is not loopback, and there is no token.
    #[error(
        "refusing to listen on {listen}, which other machines can reach, while there is no token: start \
         once with `--first-token NAME`, which prints a new token, or start with `--listen \
         127.0.0.1:{}`, run `millpond token new NAME`, and start again with this address",
        listen.port()
    )]
    NoToken {
        /// The QUIC listen address.
        listen: SocketAddr,
    },

    /// `require_tokens` is set, and there is no token.
    #[error(
        "`require_tokens` is true and there is no token: start once with `--first-token NAME`, \
         which prints a new token"
    )]
    NoRequiredToken,

    /// The stored data is corrupt.
    #[error(
        "the store in {} is corrupt: {problem}; run `millpond log verify {}` to see what is \
         affected",
        path.display(),
        path.display()
    )]
    Damaged {
        /// The file or directory concerned.
        path: PathBuf,
        /// A description of the problem.
        problem: String,
    },

    /// Another file operation failed.
    #[error("cannot {doing} {}: {source}", path.display())]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// The file or directory concerned.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },

    /// The system gave no random bytes.
    #[error(
        "the system's random number generator failed: {problem}; keys cannot be generated without it"
    )]
    NoRandomness {
        /// A description of the problem.
        problem: String,
    },
}

impl StartError {
    /// Classifies a failed file operation in the data directory: a full disk, missing write access, or another error.
    #[must_use]
    pub fn io(doing: &'static str, path: &Path, source: io::Error) -> Self {
        let path = path.to_path_buf();
        match source.kind() {
            kind if millpond_wal::storage::is_full(kind) => Self::DiskFull { path },
            io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied => {
                Self::DataReadOnly { path }
            }
            _ => Self::Io { doing, path, source },
        }
    }

    /// Converts a failure to open and lock the data directory.
    #[must_use]
    pub fn data_directory(data: &Path, error: DataDirError) -> Self {
        let path = data.to_path_buf();
        match error {
            DataDirError::Held { pid, .. } => Self::DataHeld { path, pid },
            DataDirError::ReadOnly { .. } => Self::DataReadOnly { path },
            DataDirError::Io { path, source } => Self::io("open", &path, source),
        }
    }

    /// Converts a failure to recover the shard.
    #[must_use]
    pub fn shard(data: &Path, error: OpenShardError) -> Self {
        match error {
            OpenShardError::Log(error) => Self::log(data, error),
            OpenShardError::Replay(error) | OpenShardError::Start(Fatal::Log(error)) => {
                Self::open_log(data, error)
            }
            OpenShardError::Restore { file, error: RestoreError::Format(found) } => {
                Self::NewerVersion {
                    path: data.to_path_buf(),
                    file,
                    found,
                    known: millpond_queue::SNAPSHOT_FORMAT,
                }
            }
            // The checksum is valid, so a newer version must have written the record.
            OpenShardError::Record { entry, error } => {
                Self::NewerRecord { path: data.to_path_buf(), entry, record: error }
            }
            OpenShardError::Member(error) => {
                Self::io("start the cluster member in", data, io::Error::other(error))
            }
            corruption @ OpenShardError::Restore { .. } => {
                Self::Damaged { path: data.to_path_buf(), problem: corruption.to_string() }
            }
            // The snapshot has passed its checksums by then, so a page that cannot be read is the disk's fault.
            OpenShardError::Start(error) | OpenShardError::Tables(error) => {
                Self::io("recover", data, io::Error::other(error))
            }
        }
    }

    /// Converts a failure to read or write the log once it is open. A call that the disk has failed is no corruption.
    fn open_log(data: &Path, error: LogError) -> Self {
        match error {
            LogError::DiskFull => Self::DiskFull { path: data.to_path_buf() },
            LogError::Disk { what, file, source } => Self::io(what, &data.join(file), source),
            LogError::Read(ReadError::Io { file, source }) => {
                Self::io("read", &data.join(file), source)
            }
            LogError::Read(ReadError::NewerFormat { file, found }) => {
                let known = millpond_wal::FORMAT;
                Self::log(data, OpenError::NewerFormat { file, found, known })
            }
            LogError::ReadOnly { .. }
            | LogError::Read(ReadError::Damaged(_) | ReadError::NotFound(_)) => {
                Self::Damaged { path: data.to_path_buf(), problem: error.to_string() }
            }
            error => Self::io("recover", data, io::Error::other(error)),
        }
    }

    /// Converts a failure to open the log.
    #[must_use]
    pub fn log(data: &Path, error: OpenError) -> Self {
        let path = data.to_path_buf();
        match error {
            OpenError::NewerFormat { file, found, known } => {
                Self::NewerVersion { path, file, found: found.into(), known: known.into() }
            }
            OpenError::ReadOnlyFolder(_) => Self::DataReadOnly { path },
            OpenError::DiskFull { .. } => Self::DiskFull { path },
            OpenError::Io { what, source, file } => Self::io(what, &path.join(file), source),
            OpenError::Option { name, value, min } => Self::Config(ConfigError::Value {
                key: name,
                problem: format!("is {value}, but must be at least {min}"),
            }),
            corruption @ (OpenError::ManifestMissing { .. }
            | OpenError::ManifestDamaged { .. }
            | OpenError::ManifestBehind { .. }
            | OpenError::HistoryMissing { .. }) => {
                Self::Damaged { path, problem: corruption.to_string() }
            }
        }
    }

    /// Converts a failure to bind a listen address.
    #[must_use]
    pub fn listen(door: Listener, address: SocketAddr, source: io::Error) -> Self {
        if source.kind() == io::ErrorKind::AddrInUse {
            return Self::PortInUse { door, address };
        }
        Self::Listen { door, address, source }
    }
}

/// One of the broker's listening sockets.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Listener {
    /// The QUIC listener for clients (UDP).
    Quic,
    /// The HTTP listener for health checks and metrics (TCP).
    Http,
}

impl Listener {
    fn flag(self) -> &'static str {
        match self {
            Self::Quic => "--listen",
            Self::Http => "--http",
        }
    }
}

impl std::fmt::Display for Listener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Quic => "QUIC (UDP)",
            Self::Http => "HTTP (TCP)",
        })
    }
}

#[cfg(test)]
mod tests {
    use millpond_wal::Options;
    use millpond_wal::sim::{Failure, Fault, SimStorage};

    use super::*;
    use crate::host::clock::SystemClock;
    use crate::shard::{Shard, ShardOptions};

    #[test]
    fn a_locked_directory_names_the_process_if_it_is_known() {
        let path = PathBuf::from("/d");
        let known = StartError::DataHeld { path: path.clone(), pid: Some(7) };
        let unknown = StartError::DataHeld { path, pid: None };
        assert!(known.to_string().contains("broker (process 7);"));
        assert!(unknown.to_string().contains("broker; stop"));
    }

    #[test]
    fn a_full_disk_and_a_read_only_directory_are_distinguished() {
        let path = Path::new("/d/tls");
        let full = StartError::io("write", path, io::ErrorKind::StorageFull.into());
        let read_only = StartError::io("write", path, io::ErrorKind::ReadOnlyFilesystem.into());
        assert!(matches!(full, StartError::DiskFull { .. }), "{full}");
        assert!(matches!(read_only, StartError::DataReadOnly { .. }), "{read_only}");
    }

    #[test]
    fn corruption_a_newer_format_and_a_locked_directory_are_distinguished() {
        let data = Path::new("/d");
        let newer = StartError::log(
            data,
            OpenError::NewerFormat { file: "manifest".into(), found: 9, known: 1 },
        );
        assert!(matches!(newer, StartError::NewerVersion { found: 9, .. }), "{newer}");
        let damaged = StartError::log(data, OpenError::ManifestDamaged { at: 64 });
        assert!(damaged.to_string().contains("byte 64"), "{damaged}");
        let path = PathBuf::from("/d/log");
        let held = StartError::data_directory(data, DataDirError::Held { path, pid: Some(7) });
        assert!(held.to_string().contains("process 7"), "{held}");
    }

    #[test]
    fn a_full_disk_at_startup_is_not_reported_as_corruption() {
        let full = OpenShardError::Start(Fatal::Log(LogError::DiskFull));
        let error = StartError::shard(Path::new("/d"), full);
        assert!(matches!(error, StartError::DiskFull { .. }), "{error}");
    }

    #[test]
    fn no_failed_read_or_write_of_a_start_is_reported_as_corruption() {
        let open = |storage: &SimStorage| {
            let log = Options { segment_bytes: 1 << 20, spare_segments: 0, ..Options::default() };
            let options = ShardOptions { log, snapshot_every_bytes: u64::MAX };
            Shard::open(storage.clone(), SystemClock::new(), None, options).map(drop)
        };
        for fault in [Fault::Io, Fault::NoSpace] {
            let mut messages = Vec::new();
            for skip in 0..100 {
                let storage = SimStorage::new(skip);
                open(&storage).unwrap();
                storage.restart();
                storage.plan(Failure { call: None, skip, fault });
                let error = open(&storage).err();
                messages.extend(error.map(|it| StartError::shard(Path::new("/d"), it).to_string()));
            }
            assert!(messages.len() > 5, "{messages:#?}");
            assert!(!messages.concat().contains("corrupt"), "{messages:#?}");
        }
    }

    #[test]
    fn a_port_in_use_names_the_flag_that_changes_it() {
        let address = "127.0.0.1:8080".parse().unwrap();
        let error = StartError::listen(Listener::Http, address, io::ErrorKind::AddrInUse.into());
        let text = error.to_string();
        assert!(text.contains("127.0.0.1:8080") && text.contains("--http"), "{text}");
    }

    #[test]
    fn no_token_says_how_to_get_one() {
        let error = StartError::NoToken { listen: "0.0.0.0:7400".parse().unwrap() };
        let text = error.to_string();
        assert!(text.contains("--first-token NAME"), "{text}");
        assert!(text.contains("127.0.0.1:7400"), "{text}");
    }
}
