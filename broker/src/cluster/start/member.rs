//! The steps of a broker's startup that concern its cluster: joining one, and checking a member's saved identity.

use std::io;
use std::net::{SocketAddr, UdpSocket};

use millpond_wal::storage::Storage;

use super::founding::{addresses, host, is_loopback};
use crate::cluster::Recovered;
use crate::cluster::forming::setup;
use crate::config::Config;
use crate::data_dir::{Store, shard_options};
use crate::host::clock::SystemClock;
use crate::host::udp::open_udp;
use crate::shard::Shard;
use crate::shard::member::{Addresses, MemberError};
use crate::start_error::StartError;

/// Joins the cluster that issued `token`, unless the data directory already belongs to it. Returns the peer socket if
/// it had to be bound: both addresses must be known, and free, before they are advertised.
pub(crate) async fn join(
    config: &Config,
    storage: &Store,
    listen: SocketAddr,
    token: &str,
) -> Result<Option<UdpSocket>, StartError> {
    let mut socket = None;
    let bound_addresses = || {
        let (bound, addresses) = bind_addresses(config, listen)?;
        socket = Some(bound);
        Ok(addresses)
    };
    let options = shard_options(config).log;
    let joined =
        Box::pin(setup::join(&config.data, storage.clone(), options, token, bound_addresses)).await;
    joined.map_err(|error| StartError::io("join a cluster with", &config.data, error))?;
    Ok(socket)
}

/// Binds the peer socket of a new member, and returns it with the addresses to advertise.
pub(super) fn bind_addresses(
    config: &Config,
    listen: SocketAddr,
) -> io::Result<(UdpSocket, Addresses)> {
    let advertised = config.cluster.peer_address().map_err(io::Error::other)?;
    let socket = bind_peer(config.cluster.peer_socket(listen, advertised.as_deref()))?;
    let mut config = config.clone();
    config.listen = listen;
    config.cluster.peer_listen = Some(socket.local_addr()?);
    Ok((socket, addresses(&config, None)?))
}

/// If the shard is a member's, checks its identity against the configuration and binds the peer socket. Also adds its
/// advertised host to the names in the certificate for clients.
pub(crate) fn prepare(
    config: &mut Config,
    shard: &mut Shard<Store, SystemClock>,
    socket: Option<UdpSocket>,
) -> io::Result<Option<(Recovered, UdpSocket)>> {
    // `open_shard` has just read the same entries, so an error here is the disk's, and no sign of corruption.
    let recovered = Recovered::of(shard).map_err(io::Error::other)?;
    let Some(recovered) = recovered else {
        check_not_a_member(config)?;
        return Ok(None);
    };
    if recovered.state.is_retired {
        return Err(io::Error::other(MemberError::Retired));
    }
    shard.set_level_max(config.cluster.level_max).map_err(io::Error::other)?;
    if !config.cluster.compare_state {
        shard.disable_digests();
    }
    let saved = &recovered.state.addresses;
    if addresses(config, Some(saved.clone()))? != *saved {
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
    let address = config.cluster.peer_socket(config.listen, Some(&saved.peer));
    let socket = socket.map_or_else(|| bind_peer(address), Ok)?;
    Ok(Some((recovered, socket)))
}

/// Refuses cluster settings on a directory that is not a member's, before a single broker's first entry is written to
/// it. A failed join leaves an empty log behind, which must stay empty for the next attempt.
pub(crate) fn check_settings(config: &Config, storage: &Store) -> Result<(), StartError> {
    let checked = check_not_a_member(config).or_else(|refusal| {
        // An unreadable manifest is reported by the recovery that follows.
        if storage.list()?.is_empty() || matches!(millpond_wal::is_replica(storage), Ok(false)) {
            Err(refusal)
        } else {
            Ok(())
        }
    });
    checked.map_err(|error| StartError::io("start a broker in", &config.data, error))
}

/// A single broker under a member's addresses would show clients an empty queue.
fn check_not_a_member(config: &Config) -> io::Result<()> {
    if setup::has_credentials(&config.data) {
        return Err(io::Error::other(
            "it has a cluster's credentials but not a member's log; if `millpond cluster init` was interrupted, repeat \
             it; if the log was lost, remove this member and start it with `--join` and a new invitation",
        ));
    }
    if config.cluster.peer_listen.is_none()
        && config.cluster.advertise.is_none()
        && config.cluster.peer_advertise.is_none()
    {
        return Ok(());
    }
    Err(io::Error::other(
        "it belongs to no cluster, but cluster settings are given; found one with `millpond cluster init`, or join one \
         from an empty directory with `--join`",
    ))
}

fn bind_peer(address: SocketAddr) -> io::Result<UdpSocket> {
    open_udp(address).map_err(|error| {
        io::Error::other(format!("cannot listen for peers on {address}: {error}; choose another address with --peer-listen"))
    })
}
