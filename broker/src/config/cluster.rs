//! The `[cluster]` section of the configuration.

use std::net::SocketAddr;
use std::path::PathBuf;

use millpond_parse::address;
use serde::{Deserialize, Deserializer, Serialize};

use super::{ConfigError, check_range, values};

/// The settings of a cluster member. A single broker reads only those for the first token.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct ClusterConfig {
    /// The UDP address for other members. Default: the host of `listen`, and the port of `peer_advertise` or else 7401.
    #[serde(deserialize_with = "some_address")]
    pub peer_listen: Option<SocketAddr>,
    /// The `HOST:PORT` at which clients reach this member. It is saved when the member founds or joins a cluster.
    /// Default: `listen`.
    pub advertise: Option<String>,
    /// The `HOST:PORT` at which other members reach this one. It is saved likewise. Default: `peer_listen`.
    pub peer_advertise: Option<String>,
    /// The peer addresses of the brokers that form the cluster at startup, at most 9. All must have the same list. Once
    /// all are running, the first founds the cluster and the others join. Requires `secret_file`. Default: none.
    pub seeds: Vec<String>,
    /// A file with a secret of at least 32 characters. A broker that knows it may join without an invitation.
    pub secret_file: Option<PathBuf>,
    /// A file with the API token that gets full rights when this broker starts on an empty directory, or founds a
    /// cluster on data that has no tokens. Default: one is generated.
    pub first_token_file: Option<PathBuf>,
    /// The hash of a token that a restore adds with full rights.
    #[serde(skip)]
    pub(crate) added_token_hash: Option<[u8; 32]>,
    /// Whether a single broker writes the first token that it generates to `first-token` in its data directory, as the
    /// founder of a cluster does. Default: false.
    #[serde(skip)]
    pub saves_first_token: bool,
    /// The hash of the first token, if a variable gave it.
    #[serde(skip)]
    pub(crate) first_token_hash: Option<[u8; 32]>,
    /// Followers start an election after 1.5 to 2 times this silence from the leader, in milliseconds, or later if the
    /// round trip is long. It should be equal on all members. Range: 100 ms to 1 min. Default: 500 ms.
    #[serde(deserialize_with = "values::ms")]
    pub election_timeout_ms: u64,
    /// How much log is kept for a member that is down or slow, in bytes. A member that is further behind gets a full
    /// copy. Default: 4 GiB. On a small disk it is lowered to an eighth of the disk.
    #[serde(deserialize_with = "values::bytes")]
    pub catch_up_bytes: u64,
    /// How many bytes a second this member sends at most, over all copies of its log. Range: 64 KiB to 1 TiB. Default:
    /// 64 MiB.
    #[serde(deserialize_with = "values::bytes")]
    pub copy_rate_bytes: u64,
    /// Whether this member hashes its state to compare it with the others'. Default: true.
    pub compare_state: bool,
    /// Lets a test stand in for another version.
    #[doc(hidden)]
    #[serde(skip)]
    pub level_max: u32,
}

impl Default for ClusterConfig {
    fn default() -> Self {
        Self {
            peer_listen: None,
            advertise: None,
            peer_advertise: None,
            seeds: Vec::new(),
            secret_file: None,
            first_token_file: None,
            saves_first_token: false,
            first_token_hash: None,
            added_token_hash: None,
            election_timeout_ms: 500,
            catch_up_bytes: 4 << 30,
            copy_rate_bytes: 64 << 20,
            compare_state: true,
            level_max: crate::status::cluster_state::LEVEL_MAX,
        }
    }
}

impl ClusterConfig {
    /// The port for other members if no address names one.
    const PEER_PORT: u16 = 7401;
    /// The port for clients if `advertise` names none.
    const CLIENT_PORT: u16 = 7400;
    /// The maximum number of seeds, which is that of members.
    const SEEDS_MAX: usize = 9;

    pub(super) fn check(&self) -> Result<(), ConfigError> {
        self.client_address()?;
        self.peer_address()?;
        self.seed_addresses()?;
        check_range("cluster.copy_rate_bytes", self.copy_rate_bytes, 64 << 10..=1 << 40)?;
        check_range("cluster.election_timeout_ms", self.election_timeout_ms, 100..=60_000)
    }

    /// Checks what the file alone cannot, because a flag may supply either setting.
    pub(crate) fn check_seeds_have_secret(&self) -> Result<(), ConfigError> {
        if self.seeds.is_empty() || self.secret_file.is_some() {
            return Ok(());
        }
        Err(ConfigError::Value {
            key: "cluster.seeds",
            problem: "needs `cluster.secret_file` or --secret-file".to_owned(),
        })
    }

    /// Returns `seeds` in their normal form.
    pub(crate) fn seed_addresses(&self) -> Result<Vec<String>, ConfigError> {
        let key = "cluster.seeds";
        let mut seeds = Vec::new();
        for text in &self.seeds {
            let seed = normalize(key, Some(text), Self::PEER_PORT)?.unwrap_or_default();
            if seeds.contains(&seed) || seeds.len() == Self::SEEDS_MAX {
                let problem = format!("must be at most {} different addresses", Self::SEEDS_MAX);
                return Err(ConfigError::Value { key, problem });
            }
            seeds.push(seed);
        }
        Ok(seeds)
    }

    /// Returns `advertise` in its normal form.
    pub(crate) fn client_address(&self) -> Result<Option<String>, ConfigError> {
        normalize("cluster.advertise", self.advertise.as_deref(), Self::CLIENT_PORT)
    }

    /// Returns `peer_advertise` in its normal form.
    pub(crate) fn peer_address(&self) -> Result<Option<String>, ConfigError> {
        normalize("cluster.peer_advertise", self.peer_advertise.as_deref(), Self::PEER_PORT)
    }

    /// Returns the address to bind for peers, given the clients' and the advertised peer address.
    pub(crate) fn peer_socket(&self, listen: SocketAddr, advertised: Option<&str>) -> SocketAddr {
        let port = advertised.and_then(|address| address.rsplit_once(':')?.1.parse().ok());
        let default = SocketAddr::new(listen.ip(), port.unwrap_or(Self::PEER_PORT));
        self.peer_listen.unwrap_or(default)
    }
}

fn normalize(
    key: &'static str,
    text: Option<&str>,
    port: u16,
) -> Result<Option<String>, ConfigError> {
    let normal = text.map(|text| address::advertised(text, port)).transpose();
    normal.map_err(|error| ConfigError::Value {
        key,
        problem: format!("is not an address that others can connect to: {error}"),
    })
}

fn some_address<'de, D: Deserializer<'de>>(input: D) -> Result<Option<SocketAddr>, D::Error> {
    values::address(input).map(Some)
}
