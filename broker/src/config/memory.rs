//! The `[memory]` section of the configuration, and the division of its budget.

use millpond_protocol::limits::FRAME_BYTES_MAX;
use serde::{Deserialize, Serialize};

use super::{ConfigError, cgroup, check_range, values};

/// Memory for the process itself (about 15 MiB on 2 cores) and for the log's buffers while it writes the largest
/// message: the group that grew to hold it, and the previous group.
pub(super) const PROCESS_BYTES: u64 = 40 << 20;
/// The minimum memory budget, in bytes. It lets the largest message pass in and out alongside small ones.
///
/// With a 160 MiB budget, a mix of 64 KiB to 15 MiB publishes, idle connections and consumers that never settle reached
/// 159 MiB resident.
pub const MEMORY_BYTES_MIN: u64 = 192 << 20;
/// The minimum share of message memory, in bytes: the largest frame plus some small ones.
pub const SHARE_BYTES_MIN: u64 = FRAME_BYTES_MAX as u64 + (4 << 20);
/// The maximum memory budget (16 TiB). A larger value is assumed to be a typo.
const MEMORY_BYTES_MAX: u64 = 16 << 40;

/// The broker's memory budget. It limits anonymous resident memory (`RssAnon`); mapped files belong to the page cache
/// and do not count. The budget is divided as follows:
///
/// ```text
/// 40 MiB            the process itself, and the log's buffers for one entry of the maximum size
/// 1/8               retries, delays, overrides and dead letters; those that do not fit stay on disk
/// 1/16              the cache of recent bodies, for consumers that keep up
/// 1/32              the log's idle buffers
/// 1/16              data received by QUIC but not yet read; one connection gets at most 1/4 of what is free
/// 1/16              data written to QUIC but not yet acknowledged; the same limit applies
/// half of the rest  connections and streams, at most 7/8 for one token; when it is full, new ones are refused
///                   topics and subscriptions, at most 3/4 of that same half
/// half of the rest  incoming and outgoing messages; when it is full, they wait
/// ```
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct MemoryConfig {
    /// The budget in bytes. Range: 192 MiB to 16 TiB. Default: 512 MiB, or three quarters of the cgroup's memory limit
    /// or of the machine's memory, if that is less.
    #[serde(deserialize_with = "values::bytes")]
    pub budget_bytes: u64,
}

impl Default for MemoryConfig {
    fn default() -> Self {
        Self { budget_bytes: cgroup::default_budget(cgroup::usable_memory()) }
    }
}

impl MemoryConfig {
    pub(super) fn check(&self) -> Result<(), ConfigError> {
        check_range("memory.budget_bytes", self.budget_bytes, MEMORY_BYTES_MIN..=MEMORY_BYTES_MAX)
    }

    /// Returns the memory limit of this process's cgroup, if it has one.
    pub(crate) fn cgroup_limit_bytes() -> Option<u64> {
        cgroup::memory_limit()
    }

    /// Returns a warning if the budget does not fit under the memory limit of this process's cgroup.
    #[must_use]
    pub fn cgroup_warning(&self) -> Option<String> {
        cgroup::warning(self.budget_bytes, cgroup::memory_limit()?)
    }

    /// Returns the message memory that one connection may hold, in bytes: a quarter of the total.
    #[must_use]
    pub fn connection_bytes(&self) -> u64 {
        self.share(4)
    }

    /// Returns the message memory that publishes to one topic may hold, in bytes: half of the total.
    #[must_use]
    pub fn topic_bytes(&self) -> u64 {
        self.share(2)
    }

    /// Returns the message memory that all connections of one token may hold, in bytes: half of the total.
    #[must_use]
    pub fn token_bytes(&self) -> u64 {
        self.share(2)
    }

    /// Returns `1 / parts` of the message memory, but at least enough for the largest frame plus some small ones.
    /// Otherwise that frame could never be read.
    fn share(&self, parts: u64) -> u64 {
        (self.message_bytes() / parts).max(SHARE_BYTES_MIN)
    }

    /// Returns the size of the cache of recent bodies, in bytes.
    #[must_use]
    pub fn cache_bytes(&self) -> u64 {
        self.budget_bytes / 16
    }

    /// Returns the memory for retries, delays, overrides and dead letters, in bytes. The rest of them is on disk.
    pub(crate) fn table_bytes(&self) -> u64 {
        self.budget_bytes / 8
    }

    /// Returns the memory for the statistics of the last hour and day, in bytes.
    pub(crate) fn stats_bytes(&self) -> u64 {
        (self.budget_bytes / 64).min(32 << 20)
    }

    /// Returns the bytes of idle buffers that the log keeps for reuse.
    #[must_use]
    pub fn log_idle_bytes(&self) -> u64 {
        self.budget_bytes / 32
    }

    /// Returns the limit on data received but not yet read, in bytes, across all connections.
    #[must_use]
    pub fn receive_bytes(&self) -> u64 {
        self.budget_bytes / 16
    }

    /// Returns the limit on data sent but not yet acknowledged, in bytes, across all connections.
    #[must_use]
    pub fn send_bytes(&self) -> u64 {
        self.budget_bytes / 16
    }

    /// Returns the memory for connections and streams, in bytes. Each is charged its minimum cost
    /// (`memory::CONNECTION_BYTES`, `memory::STREAM_BYTES`).
    #[must_use]
    pub fn session_bytes(&self) -> u64 {
        self.rest_bytes() / 2
    }

    /// Returns the part of [`Self::session_bytes`] that topics and subscriptions may take, in bytes.
    pub(crate) fn queue_bytes(&self) -> u64 {
        self.session_bytes() / 4 * 3
    }

    /// Returns the memory for incoming and outgoing messages, in bytes.
    #[must_use]
    pub fn message_bytes(&self) -> u64 {
        (self.rest_bytes() - self.session_bytes()).saturating_sub(self.stats_bytes())
    }

    fn rest_bytes(&self) -> u64 {
        let parts =
            self.cache_bytes() + self.log_idle_bytes() + self.receive_bytes() + self.send_bytes();
        let free = self.budget_bytes.saturating_sub(PROCESS_BYTES);
        free.saturating_sub(self.table_bytes() + parts)
    }
}
