//! What the kernel offers in no safe form: read-only maps of sealed files, and a thread's slice. The only file of the
//! project that holds `unsafe`.
//!
//! A mapped file must never change or shrink while the map lives: a store to it would be a data race
//! with the reader's slice, and a page behind the new end is `SIGBUS`. What keeps that promise:
//! - only files opened by `open_read` are mapped, and the log opens so only what is sealed;
//! - a sealed file is never written, truncated or renamed onto while its segment, which owns the only
//!   map of it, is there; it may be unlinked, and keeps its pages until the map is gone (see `unlink`);
//! - the folder lock keeps a second broker out.
//!
//! A disk error under a map kills the process, because there is no call that could return it.
//! Who prefers typed errors switches maps off ([`crate::storage::Mapping::Off`]). Touching a map may
//! block on the disk, so neither the shard thread nor an async worker may do it.

#![expect(
    unsafe_code,
    reason = "maps and raw system calls are unsafe by nature; this file is the only place for them"
)]

use std::fs::File;
use std::io;
use std::ops::{Deref, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Most maps of a folder. Linux gives a process 65,530 by default, and threads need some too: without any left, none
/// starts.
const MAPS_MAX: usize = 32_000;

/// Shorter than the kernel's own, which is 0.7 ms on one core and grows with their number.
const SHORT_SLICE_NS: u64 = 400_000;

/// A whole file, mapped read-only.
#[derive(Debug)]
pub struct Map {
    map: memmap2::Mmap,
    /// Maps of its folder.
    count: Arc<AtomicUsize>,
}

impl Drop for Map {
    fn drop(&mut self) {
        self.count.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Map {
    /// Maps all of `file`, which must be sealed (see the module). A fault reads its page and no more: where
    /// the disk reads ahead by megabytes, as in many virtual machines, a single record would else cost
    /// all of them, and every sync behind them its time. Who needs more says so with `will_need`. None if there are
    /// `MAPS_MAX` already.
    pub(crate) fn of(file: &File, count: &Arc<AtomicUsize>) -> io::Result<Option<Map>> {
        if count.load(Ordering::Relaxed) >= MAPS_MAX {
            return Ok(None);
        }
        // SAFETY: `FolderFile::map` hands in only descriptors from `open_read`, and those exist only
        // for sealed files, which nobody writes, and nobody truncates before the map is dropped, while
        // the folder lock is held.
        let map = unsafe { memmap2::Mmap::map(file) }?;
        // Only advice: without it, reading is slower and as right.
        let _ = map.advise(memmap2::Advice::Random);
        count.fetch_add(1, Ordering::Relaxed);
        let count = Arc::clone(count);
        Ok(Some(Map { map, count }))
    }

    /// Asks for a part to be read from the disk in the background. Only advice: nothing follows if it
    /// is not taken, and a part behind the end is none.
    pub(crate) fn will_need(&self, range: Range<usize>) {
        let range = range.start..range.end.min(self.map.len());
        if !range.is_empty() {
            let _ = self
                .map
                .advise_range(memmap2::Advice::WillNeed, range.start, range.len());
        }
    }
}

impl Deref for Map {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.map
    }
}

impl AsRef<[u8]> for Map {
    fn as_ref(&self) -> &[u8] {
        &self.map
    }
}

/// Runs `work` with a short slice. Whenever the thread wakes meanwhile, it gets a busy core at once instead of after the
/// slice of who has it, and no larger share. Only advice: Linux takes it from 6.12 on, see `sched_setattr(2)`.
pub(crate) fn with_short_slice<T>(work: impl FnOnce() -> T) -> T {
    let before = replace_slice(SHORT_SLICE_NS);
    let done = work();
    if let Some(before) = before {
        replace_slice(before);
    }
    done
}

/// Gives this thread a slice of so many nanoseconds; the one that it had, if that was done. Its nice value stays, and
/// a thread to which somebody has given another policy is left alone.
fn replace_slice(ns: u64) -> Option<u64> {
    let mut attributes = scheduling()?;
    let before = std::mem::replace(&mut attributes.sched_runtime, ns);
    // An older kernel tells of no slice.
    if attributes.sched_policy != libc::SCHED_OTHER as u32 || before == 0 {
        return None;
    }
    // SAFETY: the kernel reads as many bytes as `size` says, which it has set to no more than the struct has.
    let result = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
    (result == 0).then_some(before)
}

/// How this thread is scheduled.
fn scheduling() -> Option<libc::sched_attr> {
    let mut attributes = libc::sched_attr {
        size: 0,
        sched_policy: 0,
        sched_flags: 0,
        sched_nice: 0,
        sched_priority: 0,
        sched_runtime: 0,
        sched_deadline: 0,
        sched_period: 0,
    };
    let bytes = size_of_val(&attributes);
    // SAFETY: the kernel writes at most `bytes` there, and any bytes are good for a struct of integers.
    let result =
        unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, bytes, 0) };
    (result == 0).then_some(attributes)
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn a_slice_is_short_during_the_work_only_and_all_else_stays() {
        let now = || scheduling().map(|now| (now.sched_policy, now.sched_nice, now.sched_runtime));
        let before = now();
        let is_taken = |policy, slice| policy == libc::SCHED_OTHER as u32 && slice > 0;
        let expected = before.map(|(policy, nice, slice)| match is_taken(policy, slice) {
            true => (policy, nice, SHORT_SLICE_NS),
            false => (policy, nice, slice),
        });
        assert_eq!(with_short_slice(now), expected);
        assert_eq!(now(), before);
    }
}
