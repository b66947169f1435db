//! The second stage of a start: it replays the log, and makes the writes that must precede the first client.

use std::net::UdpSocket;
use std::path::Path;
use std::time::Instant;

use millpond_wal::LogIndex;

use super::claim::Claimed;
use super::{Base, log, member_error};
use crate::cluster::{self, ClusterSecret, CopyReceiver};
use crate::data_dir::{Store, clock_step, first_token};
use crate::host::clock::{self, ANCHOR_BYTES, SystemClock, save_anchor};
use crate::observe::trace::Receiver;
use crate::quic::transport;
use crate::server::api::TlsUpdates;
use crate::server::builder::manual_clock_conflict;
use crate::service::access::auth::sqs_keys::SqsKeys;
use crate::shard::{self, Shard};
use crate::start_error::StartError;

/// A broker whose shard has its state, and runs on no thread yet.
pub(super) struct Recovered {
    pub base: Base,
    pub shard: Shard<Store, SystemClock>,
    /// `None` on a single broker.
    pub member: Option<RecoveredMember>,
    pub credentials: Credentials,
    pub trace_receiver: Option<Receiver>,
}

/// The parts that a cluster member starts with.
pub(super) struct RecoveredMember {
    pub log: cluster::Recovered,
    pub socket: UdpSocket,
    pub copies: CopyReceiver,
    pub secret: Option<ClusterSecret>,
}

/// The secrets with which the broker will serve clients.
pub(super) struct Credentials {
    /// The token that this start has created.
    pub first_token: Option<String>,
    pub sqs_keys: SqsKeys,
    pub api_tls: Option<TlsUpdates>,
}

pub(super) async fn recover(claimed: Claimed) -> Result<Recovered, StartError> {
    let Claimed { mut base, storage, cluster_secret: secret, trace_receiver, .. } = claimed;
    let config = &base.config;
    let listen = base.quic.address;
    let peer_socket = match &claimed.join_token {
        Some(token) => cluster::join(config, &storage, listen, token).await?,
        None => {
            Box::pin(cluster::form(config, &storage, listen, secret.clone(), &base.health)).await?
        }
    };
    cluster::check_settings(config, &storage)?;

    let copies = CopyReceiver::new(storage.clone(), base.health.copy.clone());
    let opening =
        cluster::open_shard(config, &storage, &copies, &claimed.clock, claimed.table_bytes);
    let (mut shard, replayed) = Box::pin(opening).await?;
    finish_opening(&base, &mut shard, &replayed, claimed.started_at)?;

    let prepared = cluster::prepare(&mut base.config, &mut shard, peer_socket)
        .map_err(|e| member_error(&base.config, e))?;
    let member = prepared.map(|(log, socket)| RecoveredMember { log, socket, copies, secret });
    let config = &base.config;
    let first_token = match member {
        Some(_) if base.has_manual_clock => return Err(manual_clock_conflict("data").into()),
        // A member's tokens are the cluster's. The first one is created when the cluster is founded.
        Some(_) => {
            // The certificate must now come from the cluster's authority, and name the advertised host.
            base.quic.server = transport::server_config(config, base.wall_us)?;
            None
        }
        None => {
            first_token::adopt_chosen(config, &mut shard, claimed.is_new)?;
            first_token::at_startup(config, &mut shard).map_err(|e| base.api.explain(e))?
        }
    };
    first_token::end_first_start(&config.data)?;
    log::authority(config);

    let sqs_keys = open_sqs_keys(&config.data)?;
    let api_tls = base.api.load_tls(config, base.wall_us)?;
    let credentials = Credentials { first_token, sqs_keys, api_tls };
    Ok(Recovered { base, shard, member, credentials, trace_receiver })
}

/// Saves the time of a shard that was just opened, gives it its settings, and reports its recovery.
fn finish_opening(
    base: &Base,
    shard: &mut Shard<Store, SystemClock>,
    replayed: &shard::Recovered,
    started_at: Instant,
) -> Result<(), StartError> {
    let config = &base.config;
    // A full disk must not prevent startup.
    if let Err(error) = clock_step::watch(&config.data, shard, replayed.last) {
        tracing::warn!(%error, "a step of the clock at this start could not be undone");
    }
    save_first_anchor(&config.data, &shard.anchor())?;
    if let Err(error) = shard.log().save_losses() {
        tracing::warn!(%error, "the log's losses could not be noted for later starts");
    }
    shard.limit_queue_memory(config.memory.queue_bytes());
    shard.erase_within(config.erasure.within_ms);
    if config.backup.to.is_some() {
        shard.note_backed_up(LogIndex::NONE);
    }
    base.health.metrics.recovered(started_at.elapsed());
    log::recovery(replayed, started_at.elapsed());
    log::memory(&config.memory);
    if let Some(warning) = clock::warning(shard.now()) {
        tracing::warn!("{warning}");
    }
    Ok(())
}

/// Saves the clock anchor at startup. A full disk must not prevent startup, so that error is only logged. Without an
/// anchor, the next startup behaves as it does after a reboot.
fn save_first_anchor(data: &Path, anchor: &[u8; ANCHOR_BYTES]) -> Result<(), StartError> {
    match cluster::forget_without_anchor(data).and_then(|()| save_anchor(data, anchor)) {
        Err(error) if millpond_wal::storage::is_full(error.kind()) => {
            tracing::warn!(%error, "the clock's anchor was not saved");
            Ok(())
        }
        saved => saved.map_err(|e| StartError::io("write", data, e)),
    }
}

/// Loads the SQS key, or creates it. A full disk must not prevent startup, so the broker then runs without key pairs.
fn open_sqs_keys(data: &Path) -> Result<SqsKeys, StartError> {
    match cluster::sqs_key(data) {
        Ok(key) => Ok(SqsKeys::new(Some(key))),
        Err(error) if millpond_wal::storage::is_full(error.kind()) => {
            tracing::warn!(%error, "the SQS key was not saved, so tokens have no SQS key pairs until the next start");
            Ok(SqsKeys::new(None))
        }
        Err(error) => Err(StartError::io("use the SQS key in", data, error)),
    }
}
