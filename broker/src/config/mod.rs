//! The broker's settings, with their defaults, ranges and validation. `docs/reference/config.md` lists them for users.
//!
//! An unknown key in the TOML file is an error, so that a misspelled limit cannot silently fall back to its default. A
//! key that ends in `_bytes`, `_ms` or `_percent` takes a number in that unit or a string such as `"2GiB"`, `"10s"` or
//! `"15%"`. Validation does not check whether a directory is writable or a port is free.

mod alerts;
mod api;
mod backup;
mod cgroup;
mod cluster;
mod erasure;
mod file;
mod headers_file;
mod keys;
pub(crate) mod location;
mod memory;
pub(crate) mod named_files;
mod problems;
mod process;
mod push;
mod shared;
mod traces;
mod values;
pub(crate) mod variables;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use millpond_protocol::limits::{MTU_DEFAULT, MTU_MAX, MTU_MIN};
use rustls::pki_types::ServerName;
use serde::{Deserialize, Serialize};

pub use self::alerts::{AlertFormat, AlertsConfig};
pub(crate) use self::api::host_of;
pub use self::api::{ApiConfig, ApiTls};
pub use self::backup::BackupConfig;
pub use self::cluster::ClusterConfig;
pub use self::erasure::ErasureConfig;
pub(crate) use self::file::load as load_file;
pub(crate) use self::location::Location;
pub use self::memory::{MEMORY_BYTES_MIN, MemoryConfig, SHARE_BYTES_MIN};
pub use self::problems::ProblemsConfig;
pub use self::process::ProcessConfig;
pub use self::push::{PushConfig, PushOriginConfig};
pub(crate) use self::shared::shared_settings;
pub use self::traces::TracesConfig;
pub use self::values::with_unit;

/// The broker's settings, in the layout of its file. `Config::default()` is what `millpond serve` runs with.
///
/// A release may add fields, so end a literal with `..Config::default()`.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// The data directory, which holds the log, the certificates and the disk reserve. Default: `./millpond-data`.
    pub data: PathBuf,
    /// The UDP address for QUIC clients. Port 0 picks a free port. Default: `127.0.0.1:7400`.
    #[serde(deserialize_with = "values::address")]
    pub listen: SocketAddr,
    /// The TCP address for health checks and metrics, or `None` (`"off"` in TOML). Default: `127.0.0.1:8080`.
    #[serde(deserialize_with = "values::address_or_off")]
    #[serde(serialize_with = "values::serialize_address_or_off")]
    pub http: Option<SocketAddr>,
    /// Whether the broker starts without that listener, and logs a warning, if `http` cannot be bound. Default: false.
    #[serde(skip)]
    pub is_http_optional: bool,
    /// Whether clients must present an API token. By default all must, except that on a loopback address the broker's own
    /// user, root and the members of `trusted_group` need none. `false` admits every user of the machine.
    pub require_tokens: Option<bool>,
    /// The name of a system group whose members need no token while `require_tokens` is unset. Default: `None`.
    pub trusted_group: Option<String>,
    /// Creates a token with this name at startup if no valid token has full rights. The secret is shown only that once.
    pub first_token: Option<String>,
    /// How long a graceful shutdown waits for in-flight messages to be settled, in milliseconds. Range: 0 to 10 min.
    /// Default: 1 s.
    ///
    /// Publishes are refused meanwhile. A consumer that reconnects within 10 s of the next startup can still settle its
    /// messages. Otherwise they are released without counting a failure. If consumers are stopped together with the
    /// broker, a longer grace period lets them finish first.
    #[serde(deserialize_with = "values::ms")]
    pub shutdown_grace_ms: u64,
    /// The number of threads that read sealed segments. Each costs a stack and a read buffer as large as the largest
    /// message. Range: 1 to 64. Default: 2.
    #[serde(deserialize_with = "values::count")]
    pub read_threads: usize,
    /// The `[tls]` section.
    pub tls: TlsConfig,
    /// The `[memory]` section.
    pub memory: MemoryConfig,
    /// The `[log]` section.
    pub log: LogConfig,
    /// The `[disk]` section.
    pub disk: DiskConfig,
    /// The `[quic]` section.
    pub quic: QuicConfig,
    /// The `[alerts]` section.
    pub alerts: AlertsConfig,
    /// The `[api]` section.
    pub api: ApiConfig,
    /// The `[backup]` section.
    pub backup: BackupConfig,
    /// The `[cluster]` section.
    pub cluster: ClusterConfig,
    /// The `[erasure]` section.
    pub erasure: ErasureConfig,
    /// The `[problems]` section.
    pub problems: ProblemsConfig,
    /// The `[process]` section.
    pub process: ProcessConfig,
    /// The `[push]` section.
    pub push: PushConfig,
    /// The `[traces]` section.
    pub traces: TracesConfig,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            data: PathBuf::from("./millpond-data"),
            listen: SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7400),
            http: Some(SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 8080)),
            is_http_optional: false,
            require_tokens: None,
            trusted_group: None,
            first_token: None,
            shutdown_grace_ms: 1_000,
            read_threads: 2,
            tls: TlsConfig::default(),
            memory: MemoryConfig::default(),
            log: LogConfig::default(),
            disk: DiskConfig::default(),
            quic: QuicConfig::default(),
            alerts: AlertsConfig::default(),
            api: ApiConfig::default(),
            backup: BackupConfig::default(),
            cluster: ClusterConfig::default(),
            erasure: ErasureConfig::default(),
            problems: ProblemsConfig::default(),
            process: ProcessConfig::default(),
            push: PushConfig::default(),
            traces: TracesConfig::default(),
        }
    }
}

/// The server's certificate.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct TlsConfig {
    /// A PEM certificate chain to use instead of the generated certificate. Requires `key`.
    pub cert: Option<PathBuf>,
    /// The private key of `cert`, in PEM.
    pub key: Option<PathBuf>,
    /// Additional DNS names and IP addresses for the generated certificate, at most 64.
    pub names: Vec<String>,
}

/// Settings of the write-ahead log.
///
/// On a small disk the broker lowers them (see [`Config::fit_disk`]): the segment size and snapshot interval to about a
/// sixteenth of the disk, and spare segments to a quarter of it in total.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogConfig {
    /// The size at which a segment is sealed, in bytes. Range: 1 MiB to 4 GiB. Default: 72 MiB.
    ///
    /// A snapshot also closes the current segment, so a value slightly above `snapshot_every_bytes` wastes the least
    /// preallocated space.
    #[serde(deserialize_with = "values::bytes")]
    pub segment_bytes: u64,
    /// How much the log grows on disk between snapshots, in bytes. A restart replays up to about twice this much. At
    /// least 1 MiB. Default: 64 MiB.
    #[serde(deserialize_with = "values::bytes")]
    pub snapshot_every_bytes: u64,
    /// Whether sealed segments are read through memory maps. That saves system calls, but an unreadable sector then
    /// kills the process. Default: false.
    pub mmap: bool,
    /// The number of preallocated segments, each taking `segment_bytes` of disk. The last one is kept for the next
    /// startup, which therefore needs no free space. Range: 1 to 16. Default: 2.
    #[serde(deserialize_with = "values::count")]
    pub spare_segments: usize,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            segment_bytes: 72 << 20,
            snapshot_every_bytes: 64 << 20,
            mmap: false,
            spare_segments: 2,
        }
    }
}

/// Thresholds for free disk space. Each has a percentage and a size, and the smaller of the two applies.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct DiskConfig {
    /// The soft limit as a percentage of the disk. Below it, producers are slowed down. Range: 0 to 90. Default: 15.
    #[serde(deserialize_with = "values::percent")]
    pub soft_percent: u8,
    /// The soft limit in bytes. Default: 10 GiB.
    #[serde(deserialize_with = "values::bytes")]
    pub soft_bytes: u64,
    /// The hard limit as a percentage of the disk. Below it, publishes are refused. At most `soft_percent`. Default: 5.
    #[serde(deserialize_with = "values::percent")]
    pub hard_percent: u8,
    /// The hard limit in bytes. At most `soft_bytes`. Default: 2 GiB.
    #[serde(deserialize_with = "values::bytes")]
    pub hard_bytes: u64,
    /// Space set aside so that settlements, one compaction and one snapshot still work on a full disk, in bytes. At
    /// least `log.segment_bytes`. Default: 320 MiB. On a small disk it is lowered to about an eighth of the disk.
    #[serde(deserialize_with = "values::bytes")]
    pub reserve_bytes: u64,
}

impl Default for DiskConfig {
    fn default() -> Self {
        Self {
            soft_percent: 15,
            soft_bytes: 10 << 30,
            hard_percent: 5,
            hard_bytes: 2 << 30,
            reserve_bytes: 320 << 20,
        }
    }
}

/// Settings of the QUIC transport.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct QuicConfig {
    /// The maximum number of connections. The memory budget may allow fewer (see [`MemoryConfig::session_bytes`]).
    /// Range: 1 to 1,000,000. Default: 12,000.
    #[serde(deserialize_with = "values::count")]
    pub max_connections: usize,
    /// The upper bound for path MTU discovery, in bytes of UDP payload. Range: 1,200 to 6,400, above which the kernel
    /// no longer sends several packets per call. Default: 1,452.
    #[serde(deserialize_with = "values::count")]
    pub max_mtu: u16,
    /// How long a connection may be silent before it counts as lost, in milliseconds. Range: 1 s to 1 min. Default: 6
    /// s.
    #[serde(deserialize_with = "values::ms")]
    pub idle_timeout_ms: u64,
    /// How long a connection may be silent before a keep-alive is sent, in milliseconds. Range: 100 ms to a third of
    /// `idle_timeout_ms`. Default: 2 s.
    ///
    /// A longer interval would hide a restart for longer. At the default, 10,000 idle connections take about 14% of a
    /// core.
    #[serde(deserialize_with = "values::ms")]
    pub keep_alive_ms: u64,
    /// The time limit from a connection's first packet to its authentication, in milliseconds. Range: 100 ms to 1 min.
    /// Default: 5 s.
    #[serde(deserialize_with = "values::ms")]
    pub handshake_deadline_ms: u64,
    /// The maximum number of open streams per connection. Range: 4 to 4,096. Default: 1,100.
    #[serde(deserialize_with = "values::count")]
    pub streams_max: u32,
    /// The receive window per stream, in bytes, if the memory budget allows it. A stream carries at most this much per
    /// round trip. Range: 64 KiB to 64 MiB. Default: 1 MiB.
    #[serde(deserialize_with = "values::bytes")]
    pub stream_window_bytes: u32,
    /// The send window per connection, in bytes, if the memory budget allows it: data written but not yet acknowledged.
    /// Range: 64 KiB to 256 MiB. Default: 8 MiB.
    #[serde(deserialize_with = "values::bytes")]
    pub send_window_bytes: u32,
}

impl Default for QuicConfig {
    fn default() -> Self {
        Self {
            max_connections: 12_000,
            max_mtu: MTU_DEFAULT,
            idle_timeout_ms: 6_000,
            keep_alive_ms: 2_000,
            handshake_deadline_ms: 5_000,
            streams_max: 1_100,
            stream_window_bytes: 1 << 20,
            send_window_bytes: 8 << 20,
        }
    }
}

impl QuicConfig {
    /// Returns `handshake_deadline_ms` as a `Duration`.
    #[must_use]
    pub fn handshake_deadline(&self) -> Duration {
        Duration::from_millis(self.handshake_deadline_ms)
    }
}

/// The reason a configuration is invalid.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The configuration file cannot be read.
    #[error("cannot read the configuration file {}: {source}", path.display())]
    Unreadable {
        /// The file or directory concerned.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The configuration file cannot be parsed.
    #[error("the configuration file {} is not valid: {detail}", path.display())]
    Invalid {
        /// The file or directory concerned.
        path: PathBuf,
        /// The parser's description of the problem.
        detail: String,
    },
    /// A setting is out of range or conflicts with another.
    #[error("the setting `{key}` {problem}")]
    Value {
        /// The name of the setting.
        key: &'static str,
        /// A description of the problem.
        problem: String,
    },
}

impl Config {
    /// Reads and validates the TOML file at `path`, or returns the defaults if `path` is `None`.
    ///
    /// # Errors
    /// Fails if the file cannot be read, is not TOML, or has an unknown key or a value out of range.
    pub fn load(path: Option<&Path>) -> Result<Self, ConfigError> {
        file::load(path, &[])
    }

    /// Validates every range and every relation between settings. The broker calls this again at startup, because
    /// fields may have changed since loading.
    ///
    /// # Errors
    /// Reports the first invalid value, with its key.
    pub fn check(&self) -> Result<(), ConfigError> {
        check_range("shutdown_grace_ms", self.shutdown_grace_ms, 0..=600_000)?;
        check_range("read_threads", self.read_threads, 1..=64)?;
        if self.require_tokens == Some(false) && !self.listens_on_loopback() {
            return Err(ConfigError::Value {
                key: "require_tokens",
                problem: format!(
                    "cannot be false while `listen` is {}, which other machines can reach: \
                     remove it, or listen on 127.0.0.1",
                    self.listen
                ),
            });
        }
        if let Some(name) = &self.first_token {
            check_range("first_token", name.len(), 1..=FIRST_TOKEN_NAME_BYTES_MAX)?;
        }
        self.tls.check()?;
        self.memory.check()?;
        self.log.check()?;
        self.disk.check(&self.log)?;
        self.quic.check()?;
        self.alerts.check()?;
        self.api.check()?;
        self.backup.check()?;
        self.erasure.check()?;
        self.problems.check()?;
        self.process.user_ids()?;
        self.push.check()?;
        self.traces.check()?;
        self.cluster.check()
    }

    /// Lowers the log's sizes, the disk reserve and `cluster.catch_up_bytes` to fit a disk of `disk_bytes`. The broker calls this at startup.
    ///
    /// A segment can be deleted only once two snapshots cover it. If that much log did not fit next to the spare
    /// segments and the reserve, publishes would be refused forever.
    pub fn fit_disk(&mut self, disk_bytes: u64) {
        // Some file systems report no size.
        if disk_bytes == 0 {
            return;
        }
        let part = (disk_bytes / DISK_PARTS).max(1).next_multiple_of(1 << 20);
        let log = &mut self.log;
        log.snapshot_every_bytes = log.snapshot_every_bytes.min(part);
        // Slightly larger than the snapshot interval, as in the defaults.
        log.segment_bytes = log.segment_bytes.min(part + part / 8);
        let spares = SPARE_PARTS * part / log.segment_bytes;
        log.spare_segments = log.spare_segments.min(spares as usize);
        self.disk.reserve_bytes = self.disk.reserve_bytes.min(2 * part);
        self.cluster.catch_up_bytes = self.cluster.catch_up_bytes.min(disk_bytes / 8);
    }

    /// Returns whether only this machine can reach the broker.
    #[must_use]
    pub fn listens_on_loopback(&self) -> bool {
        self.listen.ip().to_canonical().is_loopback()
    }

    /// Returns whether all clients must present a token.
    #[must_use]
    pub fn tokens_required(&self) -> bool {
        self.require_tokens.unwrap_or_else(|| !self.listens_on_loopback())
    }

    /// Returns `shutdown_grace_ms` as a `Duration`.
    #[must_use]
    pub fn shutdown_grace(&self) -> Duration {
        Duration::from_millis(self.shutdown_grace_ms)
    }
}

impl TlsConfig {
    fn check(&self) -> Result<(), ConfigError> {
        if self.cert.is_some() != self.key.is_some() {
            return Err(ConfigError::Value {
                key: "tls",
                problem: "must have both `cert` and `key`, or neither".to_string(),
            });
        }
        check_range("tls.names", self.names.len(), 0..=TLS_NAMES_MAX)?;
        for name in &self.names {
            if ServerName::try_from(name.as_str()).is_err() {
                return Err(ConfigError::Value {
                    key: "tls.names",
                    problem: format!("has `{name}`, which is neither a DNS name nor an address"),
                });
            }
        }
        Ok(())
    }
}

impl LogConfig {
    fn check(&self) -> Result<(), ConfigError> {
        check_range("log.segment_bytes", self.segment_bytes, 1 << 20..=4 << 30)?;
        check_range(
            "log.snapshot_every_bytes",
            self.snapshot_every_bytes,
            1 << 20..=DISK_BYTES_MAX,
        )?;
        check_range("log.spare_segments", self.spare_segments, 1..=16)
    }
}

impl DiskConfig {
    fn check(&self, log: &LogConfig) -> Result<(), ConfigError> {
        check_range("disk.soft_percent", self.soft_percent, 0..=90)?;
        check_range("disk.hard_percent", self.hard_percent, 0..=90)?;
        check_range("disk.soft_bytes", self.soft_bytes, 0..=DISK_BYTES_MAX)?;
        check_range("disk.hard_bytes", self.hard_bytes, 0..=DISK_BYTES_MAX)?;
        if self.hard_percent > self.soft_percent || self.hard_bytes > self.soft_bytes {
            return Err(ConfigError::Value {
                key: "disk",
                problem: "must have its hard limits at or below its soft ones".to_string(),
            });
        }
        check_range("disk.reserve_bytes", self.reserve_bytes, log.segment_bytes..=DISK_BYTES_MAX)
    }
}

impl QuicConfig {
    fn check(&self) -> Result<(), ConfigError> {
        check_range("quic.max_connections", self.max_connections, 1..=1_000_000)?;
        check_range("quic.max_mtu", self.max_mtu, MTU_MIN..=MTU_MAX)?;
        check_range("quic.idle_timeout_ms", self.idle_timeout_ms, 1_000..=60_000)?;
        check_range("quic.keep_alive_ms", self.keep_alive_ms, 100..=self.idle_timeout_ms / 3)?;
        check_range("quic.handshake_deadline_ms", self.handshake_deadline_ms, 100..=60_000)?;
        check_range("quic.streams_max", self.streams_max, 4..=4_096)?;
        check_range("quic.stream_window_bytes", self.stream_window_bytes, 64 << 10..=64 << 20)?;
        check_range("quic.send_window_bytes", self.send_window_bytes, 64 << 10..=256 << 20)
    }
}

impl ConfigError {
    /// Describes why the file that a key names cannot be used.
    pub(crate) fn file(key: &'static str, path: &Path, problem: &dyn fmt::Display) -> Self {
        let problem = format!("is {}, which cannot be used: {problem}", path.display());
        Self::Value { key, problem }
    }
}

fn check_range<T: Copy + PartialOrd + fmt::Display + TryInto<u64>>(
    key: &'static str,
    value: T,
    range: RangeInclusive<T>,
) -> Result<(), ConfigError> {
    if range.contains(&value) {
        return Ok(());
    }
    let [value, min, max] = [value, *range.start(), *range.end()].map(|number| {
        let text = number.try_into().ok().and_then(|n| with_unit(key, n));
        text.unwrap_or_else(|| number.to_string())
    });
    Err(ConfigError::Value { key, problem: format!("is {value}, but must be from {min} to {max}") })
}

/// Maximum number of additional names in the certificate. Clients parse all of them in every handshake.
const TLS_NAMES_MAX: usize = 64;
/// Maximum length of a token's name, in bytes.
const FIRST_TOKEN_NAME_BYTES_MAX: usize = 200;
/// The log grows by at most `1 / DISK_PARTS` of the disk between two snapshots.
const DISK_PARTS: u64 = 16;
/// Spare segments take at most this many of those parts in total.
const SPARE_PARTS: u64 = 4;
/// The maximum for disk sizes (1 EiB). A larger value is assumed to be a typo.
const DISK_BYTES_MAX: u64 = 1 << 60;

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Config, ConfigError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        Config::load(Some(file.path()))
    }

    #[test]
    fn the_defaults_pass_their_own_check() {
        Config::default().check().unwrap();
        assert_eq!(parse("").unwrap(), Config::default());
    }

    #[test]
    fn omitted_keys_keep_their_defaults() {
        let config = parse("http = \"off\"\n[disk]\nsoft_percent = 20\n").unwrap();
        assert_eq!(config.http, None);
        assert_eq!(config.disk.soft_percent, 20);
        assert_eq!(config.disk.hard_percent, 5);
    }

    #[test]
    fn a_misspelt_key_is_named_in_the_error() {
        let error = parse("[quic]\nmax_mut = 1452\n").unwrap_err().to_string();
        assert!(error.contains("max_mut"), "{error}");
        assert!(error.contains("line 2"), "{error}");
    }

    #[test]
    fn a_range_error_names_the_key_the_value_and_the_range() {
        let error = parse("[quic]\nmax_mtu = 9000\n").unwrap_err().to_string();
        let expected =
            "the setting `quic.max_mtu` is 9000, but must be from 1200 to 6400 (line 2 of /";
        assert!(error.starts_with(expected), "{error}");
    }

    #[test]
    fn a_missing_file_is_named() {
        let error = Config::load(Some(Path::new("/nowhere/millpond.toml"))).unwrap_err();
        assert!(error.to_string().contains("/nowhere/millpond.toml"));
    }

    #[test]
    fn tokens_are_required_exactly_beyond_loopback() {
        let mut config = Config::default();
        assert!(!config.tokens_required());
        for (listen, required) in [
            ("[::1]:1", false),
            ("127.9.9.9:1", false),
            ("[::ffff:127.0.0.1]:1", false),
            ("0.0.0.0:1", true),
            ("[::]:1", true),
            ("10.0.0.1:1", true),
        ] {
            config.listen = listen.parse().unwrap();
            assert_eq!(config.tokens_required(), required, "{listen}");
        }
        config.require_tokens = Some(false);
        assert!(config.check().is_err(), "open to others without tokens");
    }

    #[test]
    fn every_share_holds_the_largest_frame() {
        let memory = MemoryConfig { budget_bytes: MEMORY_BYTES_MIN };
        assert_eq!(memory.connection_bytes(), SHARE_BYTES_MIN);
        assert!(memory.message_bytes() >= SHARE_BYTES_MIN);
        let default = MemoryConfig::default();
        assert_eq!(default.topic_bytes(), default.message_bytes() / 2);
    }

    #[test]
    fn the_parts_add_up_to_the_budget() {
        for mib in [192, 193, 512, 4096] {
            let memory = MemoryConfig { budget_bytes: mib << 20 };
            let parts = super::memory::PROCESS_BYTES
                + memory.table_bytes()
                + memory.stats_bytes()
                + memory.cache_bytes()
                + memory.log_idle_bytes()
                + memory.receive_bytes()
                + memory.send_bytes()
                + memory.session_bytes()
                + memory.message_bytes();
            assert_eq!(parts, memory.budget_bytes);
        }
    }

    #[test]
    fn a_budget_too_small_for_the_largest_message_is_refused() {
        let error = parse("[memory]\nbudget_bytes = 67108864\n").unwrap_err();
        let expected = "the setting `memory.budget_bytes` is 64MiB, but must be from 192MiB to 16TiB (line 2 of /";
        assert!(error.to_string().starts_with(expected), "{error}");
    }

    #[test]
    fn half_a_certificate_and_a_bad_name_are_refused() {
        assert!(parse("[tls]\ncert = \"a.pem\"\n").is_err());
        assert!(parse("[tls]\nnames = [\"not a name\"]\n").is_err());
        assert!(parse("[tls]\nnames = [\"q.example.org\", \"10.0.0.7\"]\n").is_ok());
    }

    #[test]
    fn spares_take_a_quarter_of_a_small_disk_at_most() {
        let mut config = Config::default();
        config.log.spare_segments = 16;
        config.fit_disk(1 << 40);
        assert_eq!(config.log.spare_segments, 16);
        config.fit_disk(1 << 30);
        config.check().unwrap();
        let spares = config.log.spare_segments as u64 * config.log.segment_bytes;
        assert!(spares <= 1 << 28, "{spares}");
    }

    #[test]
    fn a_reserve_smaller_than_a_segment_is_refused() {
        let error = parse("[disk]\nreserve_bytes = 1048576\n").unwrap_err();
        assert!(error.to_string().contains("disk.reserve_bytes"), "{error}");
    }
}
