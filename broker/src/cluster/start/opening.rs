//! Recovers the shard at startup. A cluster member whose data is corrupt is repaired from another member first.

use std::io;
use std::time::Duration;

use millpond_wal::{LogError, OpenError, ReadError};
use rustix::io::Errno;

use crate::bodies::retries::ReadRetries;
use crate::cluster::forming::setup;
use crate::cluster::repair::{Repair, repair};
use crate::cluster::{CopyReceiver, Recovered as MemberLog};
use crate::config::Config;
use crate::data_dir::{Store, shard_options};
use crate::host::clock::{SystemClock, load_anchor};
use crate::shard::member::MemberError;
use crate::shard::{OpenShardError, Recovered, Shard};
use crate::start_error::StartError;

/// The delay before a member that cannot start without a copy asks its peers again.
const REPAIR_RETRY: Duration = Duration::from_secs(2);
/// The further delay while the last copy on offer does not fit.
const NO_SPACE_RETRY: Duration = Duration::from_secs(30);

type Opened = (Shard<Store, SystemClock>, Recovered);

/// Opens the shard. If a member cannot start with its own data, this waits until another sends a copy.
pub(crate) async fn open_shard(
    config: &Config,
    storage: &Store,
    copies: &CopyReceiver,
    clock: &SystemClock,
    table_bytes: u64,
) -> Result<Opened, StartError> {
    let mut last_repair = None;
    loop {
        let mut opened = open_with_retries(config, storage, clock, table_bytes).await?;
        let cannot_start = match &mut opened {
            Ok(opened) => lacks_entries(&mut opened.0).await || lacks_snapshot(opened),
            Err(OpenShardError::Member(MemberError::Corrupt(_))) => true,
            Err(OpenShardError::Restore { error, .. }) => {
                !matches!(error, millpond_queue::RestoreError::Format(_))
                    && setup::has_credentials(&config.data)
            }
            Err(OpenShardError::Log(OpenError::HistoryMissing { .. })) => is_member(storage),
            Err(error) => is_read_error(error) && is_member(storage),
        };
        match (cannot_start, last_repair) {
            (true, Some(Repair::Done | Repair::TooFewVoters)) => {
                if let Err(error @ (OpenShardError::Log(_) | OpenShardError::Replay(_))) = opened {
                    return Err(StartError::shard(&config.data, error));
                }
                let text = "its data is corrupt and cannot be repaired; replace this member if the others can serve \
                            without it, and otherwise run `millpond cluster recover` on another member or a backup";
                return Err(StartError::io(
                    "start the cluster member in",
                    &config.data,
                    io::Error::other(text),
                ));
            }
            (true, Some(_)) => {
                tokio::time::sleep(REPAIR_RETRY).await;
                copies.wait_for_room(NO_SPACE_RETRY).await;
            }
            (true, None) => {}
            (false, None) if opened.as_ref().is_ok_and(should_be_repaired) => {}
            (false, _) => {
                // A read error that has passed leaves nothing to repair.
                let is_corrupt = opened.as_ref().is_ok_and(should_be_repaired);
                let (mut shard, recovered) =
                    opened.map_err(|e| StartError::shard(&config.data, e))?;
                if is_corrupt && last_repair != Some(Repair::Done) {
                    save_corruption(config, &mut shard)?;
                }
                if last_repair == Some(Repair::SameEverywhere) {
                    shard.accept_corruption();
                }
                return Ok((shard, recovered));
            }
        }
        if let Ok((shard, _)) = &mut opened {
            // Recovery reports some losses only once, and a restart may interrupt the repair.
            save_corruption(config, shard)?;
        }
        drop(opened);
        let options = shard_options(config).log;
        let local_ip = config.cluster.peer_socket(config.listen, None).ip();
        let repaired =
            Box::pin(repair(&config.data, storage.clone(), options, local_ip, copies)).await;
        last_repair = Some(
            repaired
                .map_err(|e| StartError::io("repair the cluster member in", &config.data, e))?,
        );
    }
}

/// Opens the shard. A member tries again after a read error, because a lasting one costs it a copy of the whole log.
async fn open_with_retries(
    config: &Config,
    storage: &Store,
    clock: &SystemClock,
    table_bytes: u64,
) -> Result<Result<Opened, OpenShardError>, StartError> {
    let mut retries = ReadRetries::default();
    loop {
        let error =
            match open(config, storage, clock, table_bytes, config.cluster.level_max).await? {
                Err(error) if is_read_error(&error) && is_member(storage) => error,
                opened => return Ok(opened),
            };
        if !retries.wait_after(error.to_string()).await {
            return Ok(Err(error));
        }
    }
}

async fn open(
    config: &Config,
    storage: &Store,
    clock: &SystemClock,
    table_bytes: u64,
    level: u32,
) -> Result<Result<Opened, OpenShardError>, StartError> {
    let anchor = load_anchor(&config.data).map_err(|e| StartError::io("read", &config.data, e))?;
    let storage = storage.clone();
    let options = shard_options(config);
    let clock = clock.clone();
    let opening =
        move || Shard::open_at(storage, clock, anchor.as_deref(), options, table_bytes, level);
    let opened = tokio::task::spawn_blocking(opening).await;
    opened.map_err(|e| StartError::io("recover", &config.data, io::Error::other(e)))
}

fn is_member(storage: &Store) -> bool {
    matches!(millpond_wal::is_replica(storage), Ok(true))
}

/// Returns whether the log cannot be opened because the disk has failed a read.
fn is_read_error(error: &OpenShardError) -> bool {
    match error {
        OpenShardError::Log(OpenError::Io { what: "read", source, .. })
        | OpenShardError::Replay(LogError::Read(ReadError::Io { source, .. })) => {
            Errno::from_io_error(source) == Some(Errno::IO)
        }
        _ => false,
    }
}

fn save_corruption(
    config: &Config,
    shard: &mut Shard<Store, SystemClock>,
) -> Result<(), StartError> {
    let saved = shard.set_corrupt(true);
    saved.map_err(|e| StartError::io("write to", &config.data, io::Error::other(e)))
}

/// Returns whether this is a member that cannot read the entries that Raft needs at startup.
async fn lacks_entries(shard: &mut Shard<Store, SystemClock>) -> bool {
    let mut retries = ReadRetries::default();
    loop {
        let Some(error) = MemberLog::of(shard).err() else {
            return false;
        };
        if !matches!(error, ReadError::Io { .. }) || !retries.wait_after(error.to_string()).await {
            return true;
        }
    }
}

/// Returns whether this is a member that has no snapshot for its purged entries. Raft does not start without one.
fn lacks_snapshot((shard, recovered): &Opened) -> bool {
    let purged = shard.member_state().and_then(|state| state.purged);
    purged.is_some_and(|purged| Some(purged.index) > recovered.report.snapshot)
}

/// Returns whether this is a member that can run, but has lost part of its data or has stopped over corruption.
fn should_be_repaired((shard, recovered): &Opened) -> bool {
    let report = &recovered.report;
    let has_losses =
        !(report.lost.is_empty() && report.damaged.is_empty() && report.snapshots_lost.is_empty());
    shard
        .member_state()
        .is_some_and(|state| !state.is_retired && (state.corruption.is_some() || has_losses))
}
