//! Makes a data directory a member's: by founding a cluster on it, or by joining one. No broker runs on it meanwhile.

use std::io;
use std::net::SocketAddr;
use std::path::Path;

use millpond_wal::storage::{DirStorage, Storage};
use millpond_wal::{Log, LogIndex, Options};
use tokio::task::spawn_blocking;

use crate::cluster::peer::credentials::{self, Authority, AuthorityPem, random};
use crate::cluster::peer::messages::{Admission, Reply, Request};
use crate::cluster::peer::transport;
use crate::cluster::repair::divergence;
use crate::cluster::state::former::Former;
use crate::cluster::state::invitation::JoinToken;
use crate::cluster::watching::guard;
use crate::host::clock::Clock;
use crate::security::sqs_key::SqsKey;
use crate::shard::member::{self, Addresses, ClusterId, MemberId, MemberState};
use crate::shard::{Shard, create_member_log};

/// Founds a cluster with a new ID and a new authority, whose only member is this shard.
pub fn found(
    data: &Path,
    shard: &mut Shard<DirStorage, impl Clock>,
    addresses: Addresses,
) -> io::Result<MemberState> {
    let cluster = ClusterId(u64::from_le_bytes(random()));
    let state = MemberState::new(cluster, MemberId(u64::from_le_bytes(random())), addresses);
    // The key is saved before the authority from which it might be derived is replaced.
    sqs_key(data)?;
    AuthorityPem::generate()?.save_for_peers(data)?;
    guard::reset(data)?;
    divergence::reset(data)?;
    shard.found_cluster(state.clone()).map_err(io::Error::other)?;
    Ok(state)
}

/// Joins the cluster that issued `token`, unless the log belongs to it or was recovered from it. `addresses` is called
/// only to join.
pub async fn join(
    data: &Path,
    storage: DirStorage,
    options: Options,
    token: &str,
    addresses: impl FnOnce() -> io::Result<Addresses>,
) -> io::Result<()> {
    let token = JoinToken::decode(token).ok_or_else(|| {
        io::Error::other("the token is incomplete or is not a join token; copy all that `millpond cluster invite` prints")
    })?;
    let probed_storage = storage.clone();
    let probed_options = options.clone();
    let former = Former::load(data);
    if spawn_blocking(move || has_joined(token.cluster, &former, probed_storage, probed_options))
        .await??
    {
        return Ok(());
    }
    let addresses = addresses()?;
    let request = Request::Join { secret: token.secret, addresses: addresses.clone() };
    let authority = token.authority.into();
    let reply =
        transport::call_as_guest(&authority, &token.issuer, &request).await.map_err(|error| {
            io::Error::other(format!(
                "the member at {} that issued the token cannot be reached: {error}",
                token.issuer
            ))
        })?;
    let Reply::Admitted(admission) = reply else {
        return Err(reply.into_error());
    };
    save_admission(data, storage, options, token.cluster, addresses, admission).await
}

/// Makes an empty data directory that of a member which a leader has just admitted.
pub async fn save_admission(
    data: &Path,
    storage: DirStorage,
    options: Options,
    cluster: ClusterId,
    addresses: Addresses,
    admission: Admission,
) -> io::Result<()> {
    let data = data.to_owned();
    let state = MemberState::new(cluster, admission.id, addresses);
    tracing::info!(cluster = %state.cluster, id = %state.id, "joined the cluster");
    let save = move || {
        admission.peer_authority.save_for_peers(&data)?;
        guard::reset(&data)?;
        if let Some(authority) = admission.client_authority {
            authority.save_for_clients(&data)?;
        }
        if let Some(key) = admission.sqs_key {
            key.save(&data)?;
        }
        // The log is last, because it is what makes this directory a member's.
        create_member_log(storage, options, &state).map_err(io::Error::other)
    };
    spawn_blocking(save).await?
}

/// Returns whether the log has a single broker's entries, or `None` if it is a member's or its manifest is unreadable.
pub async fn has_single_data(storage: DirStorage, options: Options) -> io::Result<Option<bool>> {
    let probe = move || {
        if storage.list()?.is_empty() {
            return Ok(Some(false));
        }
        // The recovery that follows reports an unreadable manifest.
        if !matches!(millpond_wal::is_replica(&storage), Ok(false)) {
            return Ok(None);
        }
        let log = Log::open(storage, options).map_err(io::Error::other)?.log;
        Ok(Some(log.durable() != LogIndex::NONE))
    };
    spawn_blocking(probe).await?
}

/// Returns the SQS key of a data directory, and creates it if there is none.
///
/// A member normally gets the key when it founds or joins its cluster. If the file is missing, the key is derived
/// from the cluster's authority, so that all members without the file arrive at the same key.
pub fn sqs_key(data: &Path) -> io::Result<SqsKey> {
    SqsKey::load_or(data, || {
        // An authority that cannot be read either stops the member's startup or is about to be replaced.
        let Ok(authority) = Authority::load(data) else {
            return Ok(SqsKey::generate());
        };
        tracing::warn!(
            "tls/sqs.key is missing and is being created; if another member has a different one, copy that here and restart"
        );
        Ok(authority.sqs_key())
    })
}

/// Returns whether a data directory has been prepared for a cluster.
pub fn has_credentials(data: &Path) -> bool {
    credentials::directory(data).exists()
}

/// Returns the address to advertise: the configured one, or else the one that is listened on.
pub fn advertised(configured: Option<&str>, listen: SocketAddr, flag: &str) -> io::Result<String> {
    match configured {
        Some(address) => Ok(address.to_owned()),
        None if listen.ip().is_unspecified() || listen.port() == 0 => {
            Err(io::Error::other(format!(
                "others cannot connect to {listen}; give this broker's own address with {flag} HOST:PORT"
            )))
        }
        None => Ok(listen.to_string()),
    }
}

/// Returns whether the log is that of a member of `cluster` or of a cluster that was recovered from it, or false if it
/// is empty. Any other log is an error.
fn has_joined(
    cluster: ClusterId,
    former: &Former,
    storage: DirStorage,
    options: Options,
) -> io::Result<bool> {
    let log = Log::open_for_repair(storage, options).map_err(io::Error::other)?;
    let Some(replica) = log.replica() else {
        return match log.durable() {
            LogIndex::NONE => Ok(false),
            _ => Err(io::Error::other(
                "the directory holds a single broker's data, which joining would discard; to keep it, start without \
                 `--join` and MILLPOND_JOIN, after `millpond cluster init` if it is to found a cluster; to join, use \
                 another directory",
            )),
        };
    };
    let state: MemberState = member::decode(&replica.data).map_err(io::Error::other)?;
    if state.cluster != cluster && !former.contains(cluster) {
        return Err(io::Error::other(format!(
            "the directory belongs to cluster {}, but the token is for cluster {cluster}; to stay in its cluster, start \
             without `--join` and MILLPOND_JOIN; to join the other, use another directory",
            state.cluster
        )));
    }
    Ok(true)
}
