//! The builder that collects all of a broker's settings and starts it.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use rustix::io::Errno;
use serde::Serialize;
use socket2::{Domain, Socket, Type};

use super::Broker;
use super::start::Files;
use crate::backup;
use crate::config::{
    AlertsConfig, ApiConfig, ClusterConfig, Config, ConfigError, ErasureConfig, PushConfig,
    TracesConfig,
};
use crate::data_dir::first_token;
use crate::start_error::StartError;

/// A [`Config`], and the choices for one start that a configuration file cannot hold.
///
/// Create one with [`Broker::builder`] or [`BrokerBuilder::load`]. It serializes to the layout of the configuration
/// file.
///
/// ```no_run
/// use millpond_broker::{Broker, Config};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let config = Config {
///     data: "/var/lib/millpond".into(),
///     ..Config::default()
/// };
/// let broker = Broker::builder(config).start().await?;
/// println!("listening on {}", broker.url());
/// broker.shutdown().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Serialize)]
#[must_use = "a builder does nothing until `start` is called"]
pub struct BrokerBuilder {
    #[serde(flatten)]
    config: Config,
    #[serde(skip)]
    join_token: Option<JoinToken>,
    /// The time at which a manual clock starts.
    #[serde(skip)]
    pub(crate) manual_time: Option<millpond_protocol::Timestamp>,
    #[serde(skip)]
    pub(super) table_bytes: Option<u64>,
    #[serde(skip)]
    pub(super) build: Option<String>,
}

/// A secret, which `Debug` must not show.
#[derive(Clone)]
struct JoinToken(String);

impl std::fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("JoinToken")
    }
}

impl Broker {
    /// Returns a builder with `config`.
    pub fn builder(config: Config) -> BrokerBuilder {
        BrokerBuilder {
            config,
            join_token: None,
            manual_time: None,
            table_bytes: None,
            build: None,
        }
    }
}

impl BrokerBuilder {
    /// Reads and validates the TOML file at `path`, or uses the defaults if `path` is `None`.
    ///
    /// # Errors
    /// Fails if the file cannot be read, is not TOML, or has an unknown key or a value out of range.
    pub fn load(path: Option<&Path>) -> Result<Self, ConfigError> {
        Config::load(path).map(Broker::builder)
    }

    /// Returns the settings for changing, for example to apply command-line flags after [`Self::load`].
    pub fn config_mut(&mut self) -> &mut Config {
        &mut self.config
    }

    /// Returns the settings.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Returns the settings of the alert webhook and the heartbeat for changing.
    pub fn alerts_mut(&mut self) -> &mut AlertsConfig {
        &mut self.config.alerts
    }

    /// Returns the settings of the listener for the HTTP and SQS APIs for changing.
    pub fn api_mut(&mut self) -> &mut ApiConfig {
        &mut self.config.api
    }

    /// Returns the settings of erasure for changing.
    pub fn erasure_mut(&mut self) -> &mut ErasureConfig {
        &mut self.config.erasure
    }

    /// Returns the settings of a cluster member for changing.
    pub fn cluster_mut(&mut self) -> &mut ClusterConfig {
        &mut self.config.cluster
    }

    /// Returns the settings of push delivery for changing. They list the origins that the broker may contact.
    pub fn push_mut(&mut self) -> &mut PushConfig {
        &mut self.config.push
    }

    /// Returns the settings for exporting trace spans for changing.
    pub fn traces_mut(&mut self) -> &mut TracesConfig {
        &mut self.config.traces
    }

    /// Joins the cluster that issued `token` at startup. The data directory must be empty. The token is ignored if the
    /// directory already belongs to that cluster.
    pub fn join(mut self, token: impl Into<String>) -> Self {
        self.join_token = Some(JoinToken(token.into()));
        self
    }

    /// Makes the broker's time stand still until `POST /v1/clock/advance` moves it, for tests. Call it after all other
    /// settings have been made.
    ///
    /// # Errors
    /// Fails if other machines could reach the broker, or if it is to form or join a cluster.
    pub fn manual_clock(mut self) -> Result<Self, ConfigError> {
        let conflicts = [
            ("listen", !self.config.listen.ip().is_loopback()),
            ("api.listen", self.config.api.needs_tokens()),
            ("cluster.seeds", !self.config.cluster.seeds.is_empty()),
            ("join", self.join_token.is_some()),
        ];
        if let Some((key, _)) = conflicts.into_iter().find(|(_, conflicts)| *conflicts) {
            return Err(manual_clock_conflict(key));
        }
        self.manual_time = Some(std::time::SystemTime::now().into());
        Ok(self)
    }

    /// Overrides the tables' share of the memory, for tests. A few kilobytes make seeks, purges and bulk actions take
    /// steps of a few messages.
    #[doc(hidden)]
    pub fn table_bytes(mut self, bytes: u64) -> Self {
        self.table_bytes = Some(bytes);
        self
    }

    /// Sets how the health report describes the build of the program that runs this broker.
    #[doc(hidden)]
    pub fn describe_build(mut self, build: String) -> Self {
        self.build = Some(build);
        self
    }

    /// Validates every setting without touching the data directory or the network. [`Self::start`] does this too.
    ///
    /// # Errors
    /// Reports the first invalid value, with its key.
    pub fn check(&self) -> Result<(), ConfigError> {
        self.config.check()?;
        backup::check_outside(&self.config)?;
        self.config.cluster.check_seeds_have_secret()?;
        first_token::check_one_source(&self.config)?;
        self.config.check_api_exposure()
    }

    /// Reads the files that the `alerts`, `traces`, `cluster` and `push` settings name, and the variables that `backup` needs.
    /// [`Self::start`] does this too.
    ///
    /// # Errors
    /// Reports the first file that cannot be used, with its key.
    pub fn check_files(&self) -> Result<(), ConfigError> {
        Files::load(&self.config).map(drop)
    }

    /// Starts the broker. When this returns, it has recovered its data and accepts connections.
    ///
    /// # Errors
    /// Fails if a setting is invalid, or the data directory or a listen address cannot be used. No data is lost.
    pub async fn start(self) -> Result<Broker, StartError> {
        self.check()?;
        Broker::launch(self).await
    }

    pub(super) fn join_token(&self) -> Option<String> {
        self.join_token.as_ref().map(|token| token.0.clone())
    }

    /// Returns the settings that take effect on this machine.
    pub(super) fn into_effective(self) -> Config {
        let mut config = self.config;
        config.apply_api();
        let others =
            [config.http.as_mut(), config.api.listen.as_mut(), config.cluster.peer_listen.as_mut()];
        for address in others.into_iter().flatten().chain([&mut config.listen]) {
            fall_back_to_ipv4(address);
        }
        config
    }

    /// Like [`Self::into_effective`], after [`Self::check`].
    pub(super) fn into_checked(self) -> Result<Config, StartError> {
        self.check()?;
        Ok(self.into_effective())
    }
}

/// Turns `[::]`, which stands for all interfaces, into `0.0.0.0` if the kernel has no IPv6.
fn fall_back_to_ipv4(address: &mut SocketAddr) {
    let lacks_ipv6 = || {
        let error = Socket::new(Domain::IPV6, Type::DGRAM, None).err();
        error.is_some_and(|error| Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT))
    };
    if address.ip() == Ipv6Addr::UNSPECIFIED && lacks_ipv6() {
        address.set_ip(Ipv4Addr::UNSPECIFIED.into());
    }
}

/// Returns the refusal of a setting that reaches beyond one test broker.
pub(super) fn manual_clock_conflict(key: &'static str) -> ConfigError {
    let problem = "conflicts with the manual clock, which is only for a single broker on a loopback address; \
                   remove --manual-clock, or change the setting";
    ConfigError::Value { key, problem: problem.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::shared_settings;

    fn load(directory: &Path, text: &str) -> Result<BrokerBuilder, ConfigError> {
        let path = directory.join("millpond.toml");
        std::fs::write(&path, text).unwrap();
        BrokerBuilder::load(Some(&path))
    }

    #[tokio::test]
    async fn a_broker_starts_with_the_file_and_later_changes() {
        let directory = tempfile::tempdir().unwrap();
        let text = r#"
            listen = "127.0.0.1:0"
            http = "off"
            first_token = "admin"
            log.segment_bytes = "1MiB"
            disk.reserve_bytes = "1MiB"
        "#;
        let mut builder = load(directory.path(), text).unwrap();
        builder.config_mut().data = directory.path().join("data");
        let broker = builder.start().await.unwrap();
        assert_eq!(broker.http_addr(), None);
        assert!(broker.first_token().is_some());
        assert!(directory.path().join("data/log").is_dir());
        broker.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn an_invalid_setting_fails_before_anything_is_created() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        let config = Config { data: data.clone(), read_threads: 0, ..Config::default() };
        let error = Broker::builder(config).start().await.err().unwrap();
        assert!(error.to_string().contains("`read_threads`"), "{error}");
        assert!(!data.exists());
    }

    #[test]
    fn members_compare_effective_settings_but_no_addresses_or_secrets() {
        let directory = tempfile::tempdir().unwrap();
        let settings = |text| shared_settings(load(directory.path(), text).unwrap().config());
        let own =
            "data = 'd'\nlisten = '127.0.0.1:1'\nrequire_tokens = false\ncluster.advertise = 'a:1'";
        assert_eq!(settings(own), settings(""));
        let other =
            settings("listen = ':1'\nbackup.lag_ms = 2000\ntraces.endpoint = 'http://h/key'");
        let keys = ["require_tokens", "backup.lag_ms", "traces.endpoint"];
        let values = keys.map(|key| other[key].as_deref().unwrap());
        assert_eq!(values, ["true", "2s", "set"]);
    }

    #[test]
    fn members_compare_the_allowed_origins_in_any_spelling_but_not_their_files() {
        let directory = tempfile::tempdir().unwrap();
        let settings = |text| shared_settings(load(directory.path(), text).unwrap().config());
        let clean = settings("push.allow = ['https://a', 'https://b']");
        let other = "[push]\nallow = ['https://B:443/', 'https://a', 'https://a/']\n\
                     origins.'https://a' = { ca = 'ca.pem', headers_file = 'headers' }";
        assert_eq!(settings(other), clean);
        assert_ne!(settings("push.allow = ['https://a']"), clean);
    }

    #[test]
    fn serialized_settings_load_again() {
        let mut builder = BrokerBuilder::load(None).unwrap();
        assert_eq!(builder.config(), &Config::default());
        builder.config_mut().http = None;
        builder.config_mut().quic.streams_max = 8;
        let origin = builder.push_mut().origins.entry("https://a.example".into());
        origin.or_default().ca = Some("ca.pem".into());
        let text = toml::to_string(&builder).unwrap();
        let loaded = load(tempfile::tempdir().unwrap().path(), &text).unwrap();
        assert_eq!(loaded.config(), builder.config());
        assert_eq!(toml::to_string(&loaded).unwrap(), text);
    }
}
