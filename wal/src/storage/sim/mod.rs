//! A simulated in-memory disk that loses power, tears writes and fails on demand. It is deterministic for a seed.
//!
//! It is as hostile as the guarantees in [`super`] allow, and no more:
//! - A power loss keeps a subset of the unsynced 512-byte sectors: none, all, a prefix (a torn tail), a suffix (a hole
//!   before valid bytes) or a random choice. A dirty sector that is overwritten may already have reached the disk.
//! - Blocks that were never synced may hold noise, or another file's bytes from the same offset.
//! - An unsynced length becomes any value between the durable and the current one. Of the unsynced changes to names, a
//!   prefix or a random subset survives. A rename is atomic.
//! - `write_durable_at` makes only its own bytes durable.
//! - A failed sync loses some of its sectors but marks all of them clean. Cached reads still return them and the next
//!   sync succeeds. Only `read_uncached_at` or a power loss reveals the loss.
//!
//! It has no clock or latency, and its calls never block.

mod disk;
mod fault_counts;
mod inode;
mod pages;
mod rng;

use std::io;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use self::disk::{Boot, Disk, InodeId, Outcome, off};
pub use self::fault_counts::FaultCounts;
use self::rng::Rng;
use super::{Map, SECTOR_BYTES, Storage, StorageFile, check_aligned, check_name};

/// The calls of the storage traits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    Create,
    Open,
    OpenRead,
    List,
    Rename,
    Remove,
    SyncDir,
    Write,
    WriteDurable,
    Read,
    ReadUncached,
    Sync,
    Preallocate,
    SetLen,
}

impl Call {
    fn modifies_disk(self) -> bool {
        !matches!(self, Call::Open | Call::OpenRead | Call::List | Call::Read | Call::ReadUncached)
    }

    fn is_write(self) -> bool {
        matches!(self, Call::Write | Call::WriteDurable)
    }
}

/// How a planned call fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// EIO. A durable write or a sync leaves a random subset of its bytes on the disk.
    Io,
    /// ENOSPC. A write leaves a prefix of its bytes behind.
    NoSpace,
    /// EDQUOT, with the same effects as `NoSpace`.
    Quota,
    /// The device accepts only a prefix of a write. For any other call this is the same as `Io`.
    Short,
}

/// A plan for one call to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The kind of call, or `None` for any.
    pub call: Option<Call>,
    /// The number of matching calls that succeed first.
    pub skip: u64,
    pub fault: Fault,
}

/// A directory on a simulated disk. Clones share the disk.
#[derive(Clone, Debug)]
pub struct SimStorage {
    disk: Arc<Mutex<Disk>>,
}

impl SimStorage {
    pub fn new(seed: u64) -> SimStorage {
        SimStorage { disk: Arc::new(Mutex::new(Disk::new(seed))) }
    }

    /// Cuts the power and restores it. The seed decides which unsynced data survives. Open files become invalid, and
    /// planned failures are cancelled.
    pub fn crash(&self) {
        self.disk().lose_power();
    }

    /// Cuts the power in the middle of a modifying call, after `calls` more of them have completed. That call and all
    /// later ones fail until [`Self::restart`] or [`Self::restart_process`].
    pub fn crash_after(&self, calls: u64) {
        self.disk().calls_left = Some(calls);
    }

    /// Restarts the machine after a power loss. If the power was still on, this is the same as [`Self::crash`].
    pub fn restart(&self) {
        self.crash();
    }

    /// Restarts only the process. Open files become invalid and planned failures are cancelled, but the page cache
    /// survives, so reads can return bytes that a later power loss would lose.
    pub fn restart_process(&self) {
        self.disk().start();
    }

    pub fn plan(&self, failure: Failure) {
        self.disk().failures.push(failure);
    }

    /// Cancels the planned failures that have not happened yet.
    pub fn forget_plans(&self) {
        self.disk().failures.clear();
    }

    /// Returns the number of modifying calls so far.
    pub fn calls(&self) -> u64 {
        self.disk().calls
    }

    /// Returns the counts of the faults that have happened so far.
    pub fn fault_counts(&self) -> FaultCounts {
        self.disk().fault_counts
    }

    /// Returns whether a power loss could lose anything now.
    pub fn is_at_risk(&self) -> bool {
        self.disk().is_at_risk()
    }

    /// Sets the size of the disk, which is 1 TiB initially. A write beyond it fails with ENOSPC.
    pub fn set_capacity(&self, bytes: u64) {
        self.disk().capacity_bytes = bytes;
    }

    /// Shrinks the disk so that it has no free space, and returns its previous size.
    pub fn fill(&self) -> u64 {
        let mut disk = self.disk();
        let used = disk.capacity_bytes - disk.free_bytes();
        std::mem::replace(&mut disk.capacity_bytes, used)
    }

    /// Flips bits in a range of a file, both in the cache and on the disk. It does not extend the file.
    pub fn corrupt(&self, name: &str, offset: u64, bytes: usize) -> io::Result<()> {
        self.disk().corrupt(name, offset, bytes)
    }

    /// Simulates bad sectors: from now on, every read that overlaps this range fails with EIO.
    pub fn fail_reads(&self, name: &str, bytes: Range<u64>) -> io::Result<()> {
        self.disk().fail_reads(name, bytes)
    }

    fn disk(&self) -> MutexGuard<'_, Disk> {
        self.disk.lock()
    }

    fn handle(&self, disk: &mut Disk, inode: InodeId, mode: OpenMode) -> SimFile {
        disk.opened(inode);
        SimFile { storage: self.clone(), inode, boot: disk.boot(), mode }
    }

    fn open_existing(&self, name: &str, call: Call, mode: OpenMode) -> io::Result<SimFile> {
        check_name(name)?;
        let mut disk = self.disk();
        into_result(disk.enter(call)?)?;
        let inode = disk.find(name)?;
        Ok(self.handle(&mut disk, inode, mode))
    }
}

impl Storage for SimStorage {
    type File = SimFile;

    fn create(&self, name: &str) -> io::Result<SimFile> {
        check_name(name)?;
        let mut disk = self.disk();
        let outcome = disk.enter(Call::Create)?;
        fail_if_planned(outcome)?;
        let inode = disk.create(name)?;
        into_result(outcome)?;
        Ok(self.handle(&mut disk, inode, OpenMode::ReadWrite))
    }

    fn open(&self, name: &str) -> io::Result<SimFile> {
        self.open_existing(name, Call::Open, OpenMode::ReadWrite)
    }

    fn open_read(&self, name: &str) -> io::Result<SimFile> {
        self.open_existing(name, Call::OpenRead, OpenMode::Read)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut disk = self.disk();
        into_result(disk.enter(Call::List)?)?;
        Ok(disk.names())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        check_name(from)?;
        check_name(to)?;
        let mut disk = self.disk();
        let outcome = disk.enter(Call::Rename)?;
        fail_if_planned(outcome)?;
        disk.rename(from, to)?;
        into_result(outcome)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        check_name(name)?;
        let mut disk = self.disk();
        let outcome = disk.enter(Call::Remove)?;
        fail_if_planned(outcome)?;
        disk.remove(name)?;
        into_result(outcome)
    }

    fn sync_dir(&self) -> io::Result<()> {
        let mut disk = self.disk();
        let outcome = disk.enter(Call::SyncDir)?;
        match outcome {
            Outcome::Succeed => disk.sync_names(),
            Outcome::Fail(_) => disk.sync_names_failing(),
            // The power loss decides which changes survive.
            Outcome::PowerLoss => {}
        }
        into_result(outcome)
    }
}

/// An open file of a [`SimStorage`].
#[derive(Debug)]
pub struct SimFile {
    storage: SimStorage,
    inode: InodeId,
    boot: Boot,
    mode: OpenMode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OpenMode {
    Read,
    ReadWrite,
}

impl StorageFile for SimFile {
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut disk = self.storage.disk();
        let outcome = self.enter_write(&mut disk, Call::Write, offset, data.len())?;
        let (inode, rng) = disk.file(self.inode, self.boot)?;
        match outcome {
            Outcome::Succeed | Outcome::PowerLoss => inode.write(offset, data, rng),
            Outcome::Fail(_) => inode.write(offset, first_part(data, rng), rng),
        }
        into_result(outcome)
    }

    fn write_durable_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        check_aligned(offset, data.len())?;
        let mut disk = self.storage.disk();
        let outcome = self.enter_write(&mut disk, Call::WriteDurable, offset, data.len())?;
        let (inode, rng) = disk.file(self.inode, self.boot)?;
        match outcome {
            Outcome::Succeed => inode.write_durable(offset, data),
            // The power loss chooses among the dirty sectors.
            Outcome::PowerLoss => inode.write(offset, data, rng),
            Outcome::Fail(Fault::Io) => {
                inode.write(offset, data, rng);
                let lost = inode.sync_failing(rng);
                disk.fault_counts.failed_syncs_marked_clean += u64::from(lost > 0);
            }
            Outcome::Fail(Fault::NoSpace | Fault::Quota | Fault::Short) => {
                inode.write(offset, first_part(data, rng), rng);
            }
        }
        into_result(outcome)
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let mut disk = self.storage.disk();
        into_result(disk.enter(Call::Read)?)?;
        let (inode, _) = disk.file(self.inode, self.boot)?;
        if inode.fails_to_read(offset, buf.len()) {
            return Err(Fault::Io.error());
        }
        Ok(inode.read(offset, buf))
    }

    fn read_uncached_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let mut disk = self.storage.disk();
        into_result(disk.enter(Call::ReadUncached)?)?;
        let (inode, _) = disk.file(self.inode, self.boot)?;
        if inode.fails_to_read(offset, buf.len()) {
            return Err(Fault::Io.error());
        }
        Ok(inode.read_uncached(offset, buf))
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut disk = self.storage.disk();
        let outcome = disk.enter(Call::Sync)?;
        let (inode, rng) = disk.file(self.inode, self.boot)?;
        match outcome {
            Outcome::Succeed => inode.sync(),
            Outcome::Fail(_) => {
                let lost = inode.sync_failing(rng);
                disk.fault_counts.failed_syncs_marked_clean += u64::from(lost > 0);
            }
            // The power loss decides which sectors survive.
            Outcome::PowerLoss => {}
        }
        into_result(outcome)
    }

    fn preallocate(&self, bytes: u64) -> io::Result<()> {
        let mut disk = self.storage.disk();
        let outcome = self.enter_change(&mut disk, Call::Preallocate)?;
        let (inode, _) = disk.file(self.inode, self.boot)?;
        let needed = bytes.saturating_sub(inode.used_bytes());
        if disk.is_full_for(needed) {
            disk.fault_counts.failed(Call::Preallocate, Fault::NoSpace);
            return Err(no_space());
        }
        let (inode, _) = disk.file(self.inode, self.boot)?;
        inode.preallocate(bytes);
        into_result(outcome)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        let mut disk = self.storage.disk();
        let outcome = self.enter_change(&mut disk, Call::SetLen)?;
        let (inode, _) = disk.file(self.inode, self.boot)?;
        inode.set_len(bytes);
        into_result(outcome)
    }

    fn len(&self) -> io::Result<u64> {
        let mut disk = self.storage.disk();
        let (inode, _) = disk.file(self.inode, self.boot)?;
        Ok(inode.len())
    }

    fn map(&self) -> io::Result<Option<Map>> {
        Ok(None)
    }
}

impl SimFile {
    fn enter_change(&self, disk: &mut Disk, call: Call) -> io::Result<Outcome> {
        if self.mode == OpenMode::Read {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let outcome = disk.enter(call)?;
        match outcome {
            Outcome::Fail(fault) if !call.is_write() => Err(fault.error()),
            _ => Ok(outcome),
        }
    }

    fn enter_write(
        &self,
        disk: &mut Disk,
        call: Call,
        offset: u64,
        bytes: usize,
    ) -> io::Result<Outcome> {
        let outcome = self.enter_change(disk, call)?;
        let (inode, _) = disk.file(self.inode, self.boot)?;
        let needed = inode.bytes_needed(offset, bytes);
        if disk.is_full_for(needed) {
            disk.fault_counts.failed(call, Fault::NoSpace);
            return Ok(Outcome::Fail(Fault::NoSpace));
        }
        Ok(outcome)
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        self.storage.disk().closed(self.inode, self.boot);
    }
}

impl Fault {
    fn error(self) -> io::Error {
        match self {
            Fault::Io => io::Error::from_raw_os_error(EIO),
            Fault::NoSpace => no_space(),
            Fault::Quota => io::Error::from_raw_os_error(EDQUOT),
            Fault::Short => io::ErrorKind::WriteZero.into(),
        }
    }
}

/// Returns a planned failure early, for calls that have no effect when they fail.
fn fail_if_planned(outcome: Outcome) -> io::Result<()> {
    match outcome {
        Outcome::Fail(fault) => Err(fault.error()),
        Outcome::Succeed | Outcome::PowerLoss => Ok(()),
    }
}

/// Converts the outcome of a call into its result, after its effects have been applied.
fn into_result(outcome: Outcome) -> io::Result<()> {
    match outcome {
        Outcome::Succeed => Ok(()),
        Outcome::Fail(fault) => Err(fault.error()),
        Outcome::PowerLoss => Err(off()),
    }
}

/// Returns the prefix that a short write stores: a random number of whole sectors, but never all of them.
fn first_part<'a>(data: &'a [u8], rng: &mut Rng) -> &'a [u8] {
    let sectors = data.len().div_ceil(SECTOR_BYTES).max(1);
    &data[..rng.below(sectors as u64) as usize * SECTOR_BYTES]
}

fn no_space() -> io::Error {
    io::Error::from_raw_os_error(ENOSPC)
}

const EIO: i32 = 5;
const ENOSPC: i32 = 28;
const EDQUOT: i32 = 122;

#[cfg(test)]
mod tests;
