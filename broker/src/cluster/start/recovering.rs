//! Cuts a survivor's log off from its old cluster, before a new cluster is founded on it.
//!
//! The old cluster may have gone on without this member, and the new one gives the same offsets to other messages. So
//! the log gets what a restored one gets: a new store ID, no consumer sessions, and unused producer keys. Its
//! messages keep their IDs.
//!
//! The directory may be the last copy of the data. Wherever this is interrupted, no broker starts on it, and
//! `cluster recover` can be repeated.

use std::io;
use std::path::Path;

use crate::cluster::state::former;
use crate::config::Config;
use crate::data_dir::{Store, recovery_marker, shard_options};
use crate::host::clock::{SystemClock, load_anchor};
use crate::host::small_file::{Readers, replace};
use crate::shard::Shard;
use crate::shard::io::Outbox;
use crate::shard::member::MemberState;
use crate::start_error::StartError;

/// Ends the history that the log shares with the cluster of `old`.
pub(super) fn leave_history(
    config: &Config,
    storage: &Store,
    old: &MemberState,
) -> Result<(), StartError> {
    let data = &config.data;
    let anchor = load_anchor(data).map_err(|e| StartError::io("read", data, e))?;
    let clock = SystemClock::new();
    let options = shard_options(config);
    let (mut shard, _) = Shard::open(storage.clone(), clock, anchor.as_deref(), options)
        .map_err(|e| StartError::shard(data, e))?;
    let leave = move || {
        former::remember(data, old)?;
        shard.mark_recovered().map_err(io::Error::other)?;
        let closed = shard.shut_down(&mut Outbox::default());
        closed.map_err(io::Error::other)?;
        replace(&recovery_marker(data), &[], Readers::Everyone)?;
        finish_changing_store_id(data, storage)
    };
    leave().map_err(|e| StartError::io("recover", data, e))
}

/// Gives the log a new store ID, if the marker says that this has begun. The log cannot be opened until that is done.
pub(super) fn finish_changing_store_id(data: &Path, storage: &Store) -> io::Result<()> {
    let marker = recovery_marker(data);
    if !marker.exists() {
        return Ok(());
    }
    millpond_wal::set_store_id(storage, millpond_wal::Options::default().fresh_store_id)?;
    std::fs::remove_file(marker)?;
    std::fs::File::open(data)?.sync_all()
}
