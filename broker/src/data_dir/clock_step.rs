//! Decides at startup whether the time may have stepped, and remembers that in the file `clock-step`.
//!
//! The file holds the time that is known to have passed, in decimal microseconds. The anchor cannot keep that, because
//! every start replaces it. `shard/time/clock_steps.rs` has the rules for a step.

use std::io;
use std::path::{Path, PathBuf};

use millpond_protocol::Timestamp;

use super::Store;
use crate::host::clock::{self, SystemClock, load_anchor};
use crate::host::small_file::{Readers, read_if_exists, remove_if_exists, replace};
use crate::shard::Shard;

/// Makes a shard that was just opened watch for a step, if this start or a recent one may have made one. `last` is the
/// timestamp of its last recovered record. The anchor must still be that of the previous run.
pub(crate) fn watch(
    data: &Path,
    shard: &mut Shard<Store, SystemClock>,
    last: Timestamp,
) -> io::Result<()> {
    let by_anchor = clock::known_until(load_anchor(data)?.as_deref(), &SystemClock::new());
    let remembered = load(data)?.filter(|&time| !shard.is_past_step_after(time, last));
    let candidates = [remembered, Some(by_anchor.max(last))];
    let mut candidates = candidates.into_iter().flatten();
    let Some(known_until) = candidates.find(|&time| shard.may_step_after(time)) else {
        return remove_if_exists(&path(data));
    };
    shard.watch_clock_steps(known_until);
    let line = format!("{}\n", known_until.0);
    replace(&path(data), line.as_bytes(), Readers::Everyone)
}

/// Returns the time that is known to have passed, if the broker has watched for a step after it.
pub(crate) fn load(data: &Path) -> io::Result<Option<Timestamp>> {
    let parse = |bytes: Vec<u8>| std::str::from_utf8(&bytes).ok()?.trim().parse().ok();
    Ok(read_if_exists(&path(data))?.and_then(parse).map(Timestamp))
}

/// Makes the next start take its time from the wall clock. A member then also forgets the cluster's time.
pub(crate) fn forget_time(data: &Path) -> io::Result<()> {
    remove_if_exists(&clock::anchor_path(data))?;
    remove_if_exists(&path(data))
}

fn path(data: &Path) -> PathBuf {
    data.join("clock-step")
}
