//! The directory of a development cluster, and the ports that go with it.
//!
//! ```text
//! DIR/dev-port        the first port, as text; it also marks the directory as one of `cluster dev`
//! DIR/broker-N/       the data directory of broker N, from 1 to 3
//! DIR/broker-N.log    its standard error
//! ```

use std::io::{self, Read, Seek, SeekFrom};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use millpond_broker::internal::LOG_FOLDER;
use millpond_drill::port::free_ports;
use millpond_wal::storage::{DirStorage, Mapping};
use tempfile::TempDir;

use crate::failure::{ClusterError, Failure};

const BROKERS: u16 = 3;
const PORT_DEFAULT: u16 = 7400;
/// The distance between the client ports of two brokers.
const PORT_STEP: u16 = 10;
/// The highest first port that leaves the last broker its three ports.
pub const PORT_MAX: u16 = u16::MAX - (BROKERS - 1) * PORT_STEP - 2;
const PORT_FILE: &str = "dev-port";
/// How much of the end of a log is searched for its last line.
const LOG_TAIL_BYTES: u64 = 4_096;

pub struct Directory {
    path: PathBuf,
    port: u16,
    /// Deletes the directory when it is dropped.
    temporary: Option<TempDir>,
    is_drill: bool,
    has_real_traffic: bool,
}

/// The files and addresses of one broker.
#[derive(Clone, Debug)]
pub struct Slot {
    pub data: PathBuf,
    pub log: PathBuf,
    pub address: SocketAddr,
    pub peer_address: SocketAddr,
    /// The address at which the other members reach `peer_address`.
    pub peer_advertise: SocketAddr,
    /// The value of `RUST_LOG`, unless it is inherited.
    pub log_filter: Option<&'static str>,
    /// Whether the broker serves the user's own programs. It then follows `MILLPOND_PUSH_ALLOW` and the `OTEL_` variables.
    pub has_real_traffic: bool,
    pub http: SocketAddr,
    /// It has the same port number as `address`, in TCP.
    pub api: SocketAddr,
}

impl Directory {
    /// Opens or creates the directory at `path`, or creates a temporary one.
    pub fn open(path: Option<&Path>, port: Option<u16>) -> Result<Self, Failure> {
        let failed =
            |error| Failure::System { what: "cannot create the cluster's directory", error };
        let (path, temporary) = match path {
            // The printed paths must work from any other directory.
            Some(path) => (std::path::absolute(path).map_err(failed)?, None),
            None => {
                let temporary = TempDir::with_prefix("millpond-dev-").map_err(failed)?;
                (temporary.path().to_owned(), Some(temporary))
            }
        };
        std::fs::create_dir_all(&path).map_err(failed)?;
        let saved = std::fs::read_to_string(path.join(PORT_FILE)).ok();
        let saved = saved.and_then(|text| text.trim().parse().ok());
        let saved = saved.filter(|port| (1..=PORT_MAX).contains(port));
        if saved.is_none() && std::fs::read_dir(&path).map_err(failed)?.next().is_some() {
            return Err(ClusterError::DevForeignDirectory(path).into());
        }
        let directory = Self {
            port: port.or(saved).unwrap_or(PORT_DEFAULT),
            path,
            temporary,
            is_drill: false,
            has_real_traffic: true,
        };
        match saved {
            Some(saved) if saved == directory.port => {}
            Some(port) if directory.slots().iter().any(Slot::is_member) => {
                let path = directory.path;
                return Err(ClusterError::DevPortChanged { path, port }.into());
            }
            _ => {
                let text = format!("{}\n", directory.port);
                std::fs::write(directory.path.join(PORT_FILE), text).map_err(failed)?;
            }
        }
        Ok(directory)
    }

    /// Creates a temporary directory whose name starts with `prefix`. Without `port`, it looks for free ports.
    /// Its brokers export no spans, because their made-up traffic does not belong in the user's collector.
    pub fn temporary(prefix: &str, port: Option<u16>) -> Result<Self, Failure> {
        let port = port.or_else(|| free_ports(BROKERS * PORT_STEP));
        let port = port.ok_or_else(|| Failure::System {
            what: "cannot find free ports on loopback",
            error: io::ErrorKind::AddrInUse.into(),
        })?;
        let temporary = TempDir::with_prefix(prefix).map_err(|error| Failure::System {
            what: "cannot create the cluster's directory",
            error,
        })?;
        Ok(Self {
            path: temporary.path().to_owned(),
            port,
            temporary: Some(temporary),
            is_drill: false,
            has_real_traffic: false,
        })
    }

    /// Makes the brokers advertise a fourth port to their peers, on which the caller relays their packets, and log their
    /// leader epochs. The ports must be free ones that [`temporary`](Self::temporary) has found.
    #[must_use]
    pub const fn for_drill(mut self) -> Self {
        self.is_drill = true;
        self
    }

    /// Keeps a temporary directory instead of deleting it.
    pub fn keep(&mut self) {
        drop(self.temporary.take().map(TempDir::keep));
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub const fn is_temporary(&self) -> bool {
        self.temporary.is_some()
    }

    pub fn slots(&self) -> Vec<Slot> {
        let slot = |index: u16| {
            let address =
                |offset| SocketAddr::from(([127, 0, 0, 1], self.port + index * PORT_STEP + offset));
            Slot {
                data: self.path.join(format!("broker-{}", index + 1)),
                log: self.path.join(format!("broker-{}.log", index + 1)),
                address: address(0),
                peer_address: address(1),
                peer_advertise: address(if self.is_drill { 3 } else { 1 }),
                log_filter: self.is_drill.then_some("info"),
                has_real_traffic: self.has_real_traffic,
                http: address(2),
                api: address(0),
            }
        };
        (0..BROKERS).map(slot).collect()
    }

    /// Returns the URL that names all brokers.
    pub fn server(&self) -> String {
        let slots = self.slots().into_iter();
        let addresses: Vec<_> = slots.map(|slot| slot.address.to_string()).collect();
        format!("millpond://{}", addresses.join(","))
    }
}

impl Slot {
    /// Returns whether the data directory belongs to a cluster. A locked one counts, so that its broker's start fails
    /// with the reason.
    pub fn is_member(&self) -> bool {
        let log = self.data.join(LOG_FOLDER);
        log.is_dir()
            && DirStorage::open(&log, Mapping::Off)
                .map_or(true, |storage| millpond_wal::is_replica(&storage).unwrap_or(false))
    }

    /// Returns the last line of the broker's log, which is its error if it has failed.
    pub fn last_logged(&self) -> String {
        let read_tail = || {
            let mut file = std::fs::File::open(&self.log)?;
            let start = file.metadata()?.len().saturating_sub(LOG_TAIL_BYTES);
            file.seek(SeekFrom::Start(start))?;
            let mut tail = Vec::new();
            file.take(LOG_TAIL_BYTES).read_to_end(&mut tail)?;
            io::Result::Ok(tail)
        };
        let tail = read_tail().unwrap_or_default();
        let tail = String::from_utf8_lossy(&tail);
        let line = tail.lines().next_back().unwrap_or("nothing was logged");
        line.strip_prefix("error: ").unwrap_or(line).to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_ports_are_7400_7410_and_7420() {
        let directory = Directory::open(None, None).unwrap();
        let expected = "millpond://127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420";
        assert_eq!(directory.server(), expected);
    }

    #[test]
    fn the_highest_first_port_uses_the_last_port() {
        let directory = Directory::open(None, Some(PORT_MAX)).unwrap();
        assert_eq!(directory.slots()[2].http.port(), u16::MAX);
    }

    #[test]
    fn a_directory_with_other_files_is_refused() {
        let other = tempfile::tempdir().unwrap();
        std::fs::create_dir(other.path().join(LOG_FOLDER)).unwrap();
        let failure = Directory::open(Some(other.path()), None).err().unwrap();
        assert!(failure.to_string().contains("is not empty"), "{failure}");
        assert!(!other.path().join(PORT_FILE).exists());
    }
}
