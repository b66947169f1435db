//! Founds a cluster on a data directory while no broker is running on it.

use std::io;
use std::path::Path;

use millpond_wal::{Log, OpenError};

use super::recovering;
use crate::cluster::forming::setup;
use crate::config::Config;
use crate::data_dir::first_token::{
    self, DEFAULT_NAME, end_first_start, has_tokens, is_first_start,
};
use crate::data_dir::{
    LOG_FOLDER, Store, check_finished, lock_storage, recovery_marker, shard_options,
};
use crate::host::clock::{Clock, SystemClock, load_anchor};
use crate::security::tls;
use crate::shard::Shard;
use crate::shard::member::{self, Addresses, MemberState};
use crate::start_error::StartError;

/// A cluster that was just founded.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Founded {
    /// The cluster's ID, in hexadecimal.
    pub cluster_id: String,
    /// The ID of its only member, in hexadecimal.
    pub member_id: String,
    /// The address at which clients reach that member.
    pub address: String,
    /// The address at which other members will reach it.
    pub peer_address: String,
    /// The API token that was created, if one was. Only its hash is stored.
    pub first_token: Option<String>,
}

/// A cluster that could be founded.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FoundingPlan {
    /// The address at which clients would reach its only member.
    pub address: String,
    /// The address at which other members would reach it.
    pub peer_address: String,
}

/// The kind of data directory that a cluster is founded on.
#[derive(Copy, Clone, PartialEq, Eq)]
pub enum Origin {
    SingleBroker,
    /// A single broker's, whose lost messages the operator has accepted.
    DamagedBroker,
    Survivor,
}

/// Makes the checks of [`found_cluster`]. It reads the log without opening it, because opening it writes to it.
pub fn plan_founding(mut config: Config, origin: Origin) -> Result<FoundingPlan, StartError> {
    let data = config.data.clone();
    let unreadable = |error: OpenError| StartError::shard(&data, error.into());
    // Locking would create a missing directory.
    let exists = data.join(LOG_FOLDER).exists();
    let storage = exists.then(|| lock_storage(&mut config)).transpose()?;
    // An interrupted recovery has passed these checks, and its log cannot be verified until it is repeated.
    let is_resumed = origin == Origin::Survivor && recovery_marker(&data).exists();
    if !is_resumed {
        check_finished(&data)?;
    }
    let storage = match storage {
        Some(storage) if !millpond_wal::is_unused(&storage).map_err(unreadable)? => Some(storage),
        _ => None,
    };
    let replica = storage.as_ref().map(millpond_wal::replica_state);
    let replica = replica.transpose().map_err(unreadable)?.flatten();
    let old = check_origin(&data, origin, replica.as_ref().map(|replica| &replica.data[..]))?;
    let saved = old.map(|old| old.addresses);
    let addresses = addresses(&config, saved).map_err(|e| failure(&data, e))?;
    if let Some(storage) = storage.as_ref().filter(|_| !is_resumed) {
        check_intact(&data, origin, storage)?;
    }
    if config.tls.cert.is_some() && config.tls.key.is_some() {
        tls::server_config(&config, SystemClock::new().wall_us())?;
    }
    if let (Origin::SingleBroker | Origin::DamagedBroker, Some(file)) =
        (origin, &config.cluster.first_token_file)
    {
        first_token::load(file)?;
    }
    Ok(FoundingPlan { address: addresses.client, peer_address: addresses.peer })
}

/// Locks the data directory, and founds a cluster on it.
pub fn found_cluster(mut config: Config, origin: Origin) -> Result<Founded, StartError> {
    let storage = lock_storage(&mut config)?;
    if origin == Origin::Survivor {
        recovering::finish_changing_store_id(&config.data, &storage)
            .map_err(|e| StartError::io("recover", &config.data, e))?;
    }
    check_finished(&config.data)?;
    found(&config, storage, origin, None)
}

/// Founds a cluster on a locked data directory. A first token is also written to `token_file`, if that is given.
pub(super) fn found(
    config: &Config,
    storage: Store,
    origin: Origin,
    token_file: Option<&Path>,
) -> Result<Founded, StartError> {
    let data = config.data.clone();
    let failed = |error| failure(&data, error);
    let options = shard_options(config);
    let is_new = is_first_start(&data, &storage);

    // 1. Check everything before anything is written.
    let log = Log::open(storage.clone(), options.log.clone())
        .map_err(|e| StartError::shard(&data, e.into()))?
        .log;
    let old = check_origin(&data, origin, log.replica().map(|replica| &replica.data[..]))?;
    drop(log);
    let saved = old.as_ref().map(|old| old.addresses.clone());
    let addresses = addresses(config, saved).map_err(failed)?;
    check_intact(&data, origin, &storage)?;

    if let Some(old) = &old {
        recovering::leave_history(config, &storage, old)?;
    }

    // 2. Create the authority for clients now, so that they can be given it before the first start.
    let clock = SystemClock::new();
    tls::server_config(config, clock.wall_us())?;
    let anchor = load_anchor(&data).map_err(|e| StartError::io("read", &data, e))?;
    let (mut shard, _) = Shard::open(storage, clock, anchor.as_deref(), options)
        .map_err(|e| StartError::shard(&data, e))?;
    let wants_token =
        config.first_token.is_some() || config.tokens_required() || !is_loopback(&addresses.client);
    let mut first_token = None;
    let name = config.first_token.as_deref().unwrap_or(DEFAULT_NAME);
    let is_new = is_new && !has_tokens(&shard);
    if let Some(hash) = config.cluster.first_token_hash.filter(|_| is_new) {
        first_token::adopt(name, hash, &mut shard).map_err(failed)?;
    }
    if origin != Origin::Survivor {
        let chosen = config.cluster.first_token_file.as_deref().map(first_token::load);
        match chosen.transpose()? {
            Some(hash) if has_tokens(&shard) => first_token::warn_if_unknown(hash, &shard),
            Some(hash) => first_token::adopt(name, hash, &mut shard).map_err(failed)?,
            None => {}
        }
        if wants_token {
            first_token = first_token::create(name, &mut shard, token_file).map_err(failed)?;
        }
    }

    // 3. Take the snapshot and save the identity.
    let state = setup::found(&data, &mut shard, addresses).map_err(failed)?;
    end_first_start(&data)?;
    Ok(Founded {
        cluster_id: state.cluster.to_string(),
        member_id: state.id.to_string(),
        address: state.addresses.client,
        peer_address: state.addresses.peer,
        first_token,
    })
}

/// Fails unless the directory is of the expected kind. Returns the state of the member that it belongs to, which its
/// log has saved as `replica`.
fn check_origin(
    data: &Path,
    origin: Origin,
    replica: Option<&[u8]>,
) -> Result<Option<MemberState>, StartError> {
    let old = replica.map(member::decode::<MemberState>).transpose();
    let old = old.map_err(|error| failure(data, io::Error::other(error)))?;
    let problem = match (origin, &old) {
        (Origin::SingleBroker | Origin::DamagedBroker, Some(old)) => {
            format!("it already belongs to cluster {}; start it with `millpond serve`", old.cluster)
        }
        (Origin::Survivor, None) => "it is not a member's; use `millpond cluster init`".to_owned(),
        (Origin::Survivor, Some(MemberState { purged: None, .. })) => {
            "this member never received the cluster's data; recover another one".to_owned()
        }
        _ => return Ok(old),
    };
    Err(failure(data, io::Error::other(problem)))
}

/// Verifies the log, because every member that joins copies it and refuses a corrupt one.
fn check_intact(data: &Path, origin: Origin, storage: &Store) -> Result<(), StartError> {
    let report = millpond_wal::verify(storage).map_err(|e| StartError::shard(data, e.into()))?;
    // A survivor may have the last copy, so lost bodies are accepted. Others can join once those are reclaimed.
    let severity_max = match origin {
        Origin::SingleBroker => millpond_wal::Severity::None,
        Origin::DamagedBroker | Origin::Survivor => millpond_wal::Severity::Bodies,
    };
    if report.severity() > severity_max {
        let text = match report.severity() {
            millpond_wal::Severity::Bodies => {
                "its log is corrupt; `millpond log verify` shows where, and `millpond cluster init --accept-loss` goes \
                 on without the lost messages"
            }
            _ => "its log is corrupt; `millpond log verify` shows where",
        };
        return Err(failure(data, io::Error::other(text)));
    }
    Ok(())
}

fn failure(data: &Path, error: io::Error) -> StartError {
    StartError::io("found a cluster in", data, error)
}

/// Returns the addresses to advertise: the configured ones, or else the `saved` ones, or else those that are listened on.
pub(super) fn addresses(config: &Config, saved: Option<Addresses>) -> io::Result<Addresses> {
    let (saved_client, saved_peer) = saved.map(|saved| (saved.client, saved.peer)).unzip();
    let client = config.cluster.client_address().map_err(io::Error::other)?.or(saved_client);
    let peer = config.cluster.peer_address().map_err(io::Error::other)?.or(saved_peer);
    let peer_listen = config.cluster.peer_socket(config.listen, None);
    let addresses = Addresses {
        client: setup::advertised(client.as_deref(), config.listen, "--advertise")?,
        peer: setup::advertised(peer.as_deref(), peer_listen, "--peer-advertise")?,
    };
    if addresses.client == addresses.peer {
        return Err(io::Error::other(format!(
            "clients and peers cannot share the address {}",
            addresses.peer
        )));
    }
    if is_loopback(&addresses.peer) && !is_loopback(&addresses.client) {
        return Err(io::Error::other(format!(
            "members on other machines could not connect to {}; give this broker's own address with --peer-advertise HOST:PORT",
            addresses.peer
        )));
    }
    Ok(addresses)
}

/// Returns the host of a `HOST:PORT`, without the brackets of an IPv6 address.
pub(super) fn host(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_matches(['[', ']'])
}

pub(super) fn is_loopback(address: &str) -> bool {
    let host = host(address);
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
}
