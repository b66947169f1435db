//! The steps of a broker's startup that concern its cluster: joining one, and checking a member's saved identity.

use std::io;
use std::net::{SocketAddr, UdpSocket};

use millpond_wal::storage::Storage;

use super::founding::{addresses, host, is_loopback};
use super::{Store, shard_options};
use crate::cluster::{Recovered, setup};
use crate::config::{ClusterConfig, Config};
use crate::host::clock::SystemClock;
use crate::quic::transport;
use crate::shard::Shard;
use crate::shard::member::{Addresses, MemberError};
use crate::start_error::StartError;

/// Joins the cluster that issued `token`, unless the data directory already belongs to it. Returns the peer socket if
/// it had to be bound: both addresses must be known, and free, before they are advertised.
pub(super) async fn join(
    (config, cluster): (&Config, &ClusterConfig),
    storage: &Store,
    listen: SocketAddr,
    token: &str,
) -> Result<Option<UdpSocket>, StartError> {
    let mut socket = None;
    let bound_addresses = || {
        let (bound, addresses) = bind_addresses(config, cluster, listen)?;
        socket = Some(bound);
        Ok(addresses)
    };
    let log = (storage.clone(), shard_options(config).log);
    let joined = Box::pin(setup::join(&config.data, log, token, bound_addresses)).await;
    joined.map_err(|error| StartError::io("join a cluster with", &config.data, error))?;
    Ok(socket)
}

/// Binds the peer socket of a new member, and returns it with the addresses to advertise.
pub(super) fn bind_addresses(
    config: &Config,
    cluster: &ClusterConfig,
    listen: SocketAddr,
) -> io::Result<(UdpSocket, Addresses)> {
    let advertised = cluster.peer_address().map_err(io::Error::other)?;
    let socket = bind_peer(cluster.peer_socket(listen, advertised.as_deref()))?;
    let mut config = config.clone();
    let mut cluster = cluster.clone();
    (config.listen, cluster.peer_listen) = (listen, Some(socket.local_addr()?));
    Ok((socket, addresses(&config, &cluster, None)?))
}

/// If the shard is a member's, checks its identity against the configuration and binds the peer socket. Also adds its
/// advertised host to the names in the certificate for clients.
pub(super) fn prepare(
    config: &mut Config,
    cluster: &ClusterConfig,
    shard: &mut Shard<Store, SystemClock>,
    socket: Option<UdpSocket>,
) -> io::Result<Option<(Recovered, UdpSocket)>> {
    let recovered = Recovered::of(shard)
        .map_err(|error| io::Error::other(MemberError::Corrupt(error.to_string())))?;
    let Some(recovered) = recovered else {
        check_not_a_member(config, cluster)?;
        return Ok(None);
    };
    if recovered.state.is_retired {
        return Err(io::Error::other(MemberError::Retired));
    }
    shard.set_level_max(cluster.level_max).map_err(io::Error::other)?;
    if !cluster.compare_state {
        shard.disable_digests();
    }
    let saved = &recovered.state.addresses;
    if addresses(config, cluster, Some(saved.clone()))? != *saved {
        return Err(io::Error::other(format!(
            "this member is known as {} to clients and as {} to peers, and that cannot change; to move it, add a new \
             member and remove this one",
            saved.client, saved.peer
        )));
    }
    if config.listens_on_loopback() && !is_loopback(&saved.client) {
        tracing::warn!(advertised = saved.client, listen = %config.listen, "this member listens only on loopback; set --listen");
    }
    config.tls.names.push(host(&saved.client).to_owned());
    let address = cluster.peer_socket(config.listen, Some(&saved.peer));
    let socket = socket.map_or_else(|| bind_peer(address), Ok)?;
    Ok(Some((recovered, socket)))
}

/// Refuses cluster settings on a directory that is not a member's, before a single broker's first entry is written to
/// it. A failed join leaves an empty log behind, which must stay empty for the next attempt.
pub(super) fn check_settings(
    config: &Config,
    cluster: &ClusterConfig,
    storage: &Store,
) -> Result<(), StartError> {
    let checked = check_not_a_member(config, cluster).or_else(|refusal| {
        // An unreadable manifest is reported by the recovery that follows.
        match storage.list()?.is_empty() || matches!(millpond_wal::is_replica(storage), Ok(false)) {
            true => Err(refusal),
            false => Ok(()),
        }
    });
    checked.map_err(|error| StartError::io("start a broker in", &config.data, error))
}

/// A single broker under a member's addresses would show clients an empty queue.
fn check_not_a_member(config: &Config, cluster: &ClusterConfig) -> io::Result<()> {
    if setup::has_credentials(&config.data) {
        return Err(io::Error::other(
            "it has a cluster's credentials but not a member's log; if `millpond cluster init` was interrupted, repeat \
             it; if the log was lost, remove this member and start it with `--join` and a new invitation",
        ));
    }
    if cluster.peer_listen.is_none()
        && cluster.advertise.is_none()
        && cluster.peer_advertise.is_none()
    {
        return Ok(());
    }
    Err(io::Error::other(
        "it belongs to no cluster, but cluster settings are given; found one with `millpond cluster init`, or join one \
         from an empty directory with `--join`",
    ))
}

fn bind_peer(address: SocketAddr) -> io::Result<UdpSocket> {
    transport::open_udp(address).map_err(|error| {
        io::Error::other(format!("cannot listen for peers on {address}: {error}; choose another address with --peer-listen"))
    })
}
