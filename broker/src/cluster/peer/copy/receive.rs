//! The receiving end of a copy. It deletes staged files only if they are corrupt or belong to no copy on offer.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use millpond_wal::storage::{DirStorage, Staging, Storage, is_full};
use millpond_wal::{Import, OpenError, Severity};
use quinn::{RecvStream, SendStream};
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::staged::{self, File, Part};
use super::{Activity, CHUNK_BYTES, unless_stalled, write_step};
use crate::cluster::peer::messages::{CopyOffer, CopyStep};
use crate::resources::disk::space_of;
use crate::shard::maintain::account::COPY_MARGIN_BYTES;
use crate::status::copy_state::CopyState;

/// The receiver syncs after this many bytes, so that no single sync holds up the disk for long.
const SYNC_BYTES: u64 = 16 * CHUNK_BYTES;
/// It also syncs after this time, which bounds what a crash costs on a slow link.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// How often a member that waits for space checks for it.
const ROOM_INTERVAL: Duration = Duration::from_secs(1);

/// Receives copies into one log's directory.
#[derive(Clone)]
pub struct Receiver {
    staging: Staging<DirStorage>,
    /// Set from the first attempt until the copy is installed or no longer needed.
    pub state: watch::Sender<Option<CopyState>>,
    /// Held from the survey of the staged files until they are installed.
    in_use: Arc<Mutex<()>>,
}

/// The remaining work for the copy on offer.
pub struct Plan {
    files: Vec<File>,
    /// The staged files that are not part of it, and their lengths.
    stale: Vec<(String, u64)>,
    copy: Received,
}

/// A verified copy that is ready to be installed. Its files stay if it is dropped instead.
pub struct Received {
    import: Option<Import<DirStorage>>,
    _in_use: OwnedMutexGuard<()>,
}

#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    #[error("the copy does not fit")]
    NoSpace { needed_bytes: u64, free_bytes: u64 },
    /// The files fail their checksums, because of the sender's disk or the receiver's.
    #[error("the copy is corrupt: {0}")]
    Corrupt(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The stream from which the files are read.
struct Inflow<'a> {
    recv: &'a mut RecvStream,
    send: &'a mut SendStream,
    received: u64,
}

impl Receiver {
    pub fn new(storage: DirStorage, state: watch::Sender<Option<CopyState>>) -> Self {
        Self { staging: Staging(storage), state, in_use: Arc::default() }
    }

    /// Compares an offer with the staged files, and changes none of them.
    pub async fn plan(&self, offer: &CopyOffer, send: &mut SendStream) -> io::Result<Plan> {
        let in_use = self.in_use.clone().lock_owned().await;
        let staging = self.staging.clone();
        let header = &offer.header;
        let activity = Activity::default();
        let storage = staging.0.clone();
        let description = header.description.clone();
        let import = spawn_blocking(move || Import::resume(storage, &description)).await??;
        let names = import.file_names();
        if names.len() != header.file_bytes.len() || import.index() != header.last.index {
            return Err(io::Error::other("the copy's description does not match its header"));
        }
        let file = |(number, name): (usize, String)| File {
            name,
            bytes: header.file_bytes[number],
            fingerprint: offer.fingerprints.get(number).copied(),
            held: 0,
        };
        let mut files: Vec<_> = names.into_iter().enumerate().map(file).collect();
        let noted = activity.clone();
        let survey = spawn_blocking(move || {
            let stale = staged::survey(&staging, &mut files, &noted)?;
            let copy = Received { import: Some(import), _in_use: in_use };
            Ok(Plan { files, stale, copy })
        });
        activity.report(send, survey).await?
    }

    /// Receives what is missing of a copy, and verifies all of it. `source` names the copy in the log.
    pub async fn receive(
        &self,
        mut plan: Plan,
        send: &mut SendStream,
        recv: &mut RecvStream,
        source: &str,
    ) -> Result<Received, ReceiveError> {
        let mut inflow = Inflow { recv, send, received: 0 };
        let transferred = self.transfer(&mut plan, &mut inflow, source).await;
        let needed_bytes = plan.needed_bytes();
        let verified = match transferred {
            Ok(()) => self.verify(plan.copy).await,
            Err(error) => Err(error.into()),
        };
        match verified {
            Err(ReceiveError::Io(error)) if is_full(error.kind()) => {
                Err(self.report_no_space(needed_bytes).await)
            }
            result => result,
        }
    }

    /// Returns false while the last copy on offer still does not fit.
    pub async fn has_room(&self) -> bool {
        let Some(CopyState::NoSpace { needed_bytes, .. }) = *self.state.borrow() else {
            return true;
        };
        let storage = self.staging.0.clone();
        let fits = spawn_blocking(move || staged::has_room(&storage, needed_bytes));
        fits.await.unwrap_or(false)
    }

    /// Waits until [`has_room`](Self::has_room), or for `limit`, after which a smaller copy may be on offer.
    pub async fn wait_for_room(&self, limit: Duration) {
        let began = Instant::now();
        while began.elapsed() < limit && !self.has_room().await {
            sleep(ROOM_INTERVAL).await;
        }
    }

    /// Deletes the staged files, once no copy uses them.
    pub async fn clear(&self) {
        let staging = self.staging.clone();
        let in_use = self.in_use.clone().lock_owned().await;
        let cleared = spawn_blocking(move || {
            let _in_use = in_use;
            staging.clear()
        });
        if let Ok(Err(error)) = cleared.await {
            tracing::warn!(%error, "the files of an unfinished copy could not be deleted");
        }
    }

    async fn transfer(
        &self,
        plan: &mut Plan,
        inflow: &mut Inflow<'_>,
        source: &str,
    ) -> io::Result<()> {
        let staging = self.staging.clone();
        let activity = Activity::default();
        let stale = std::mem::take(&mut plan.stale);
        let needed_bytes = plan.needed_bytes();
        let noted = activity.clone();
        let making_room = spawn_blocking(move || {
            for (name, _) in stale {
                staging.remove(&name)?;
                noted.note();
            }
            if staged::has_room(&staging.0, needed_bytes) {
                Ok(())
            } else {
                Err(io::Error::from(io::ErrorKind::StorageFull))
            }
        });
        activity.report(inflow.send, making_room).await??;

        let bytes = plan.total_bytes();
        let kept_bytes = plan.held_bytes();
        let index = plan.copy.import.as_ref().map(|import| import.index().0);
        tracing::info!(index, bytes, kept_bytes, "receiving a copy of {source}");
        let report = |arrived: u64| {
            self.state.send_replace(Some(CopyState::Receiving {
                received_bytes: kept_bytes + arrived,
                total_bytes: bytes,
            }));
        };
        report(0);
        let starts = plan.files.iter().map(|file| file.held).collect();
        write_step(inflow.send, CopyStep::Wanted(starts)).await?;
        for file in &mut plan.files {
            if file.held < file.bytes {
                self.transfer_file(file, inflow, &report).await?;
            }
        }
        Ok(())
    }

    async fn transfer_file(
        &self,
        file: &mut File,
        inflow: &mut Inflow<'_>,
        report: &(impl Fn(u64) + Sync),
    ) -> io::Result<()> {
        let staging = self.staging.clone();
        let opened = file.clone();
        let mut part = spawn_blocking(move || Part::open(staging, opened)).await??;
        let mut sync_at = Instant::now() + SYNC_INTERVAL;
        while file.held < file.bytes {
            let length = (file.bytes - part.written).min(CHUNK_BYTES);
            let (chunk, read) = inflow.read(length as usize, sync_at).await;
            let end = part.written + chunk.len() as u64;
            // The bytes before an interruption are saved too.
            let is_due = read.is_err()
                || end == file.bytes
                || end - file.held >= SYNC_BYTES
                || Instant::now() >= sync_at;
            let writing = spawn_blocking(move || {
                part.append(&chunk)?;
                if is_due {
                    part.save()?;
                }
                io::Result::Ok(part)
            });
            part = writing.await??;
            if is_due {
                file.held = part.file.held;
                sync_at = Instant::now() + SYNC_INTERVAL;
            }
            report(inflow.received);
            read?;
        }
        Ok(())
    }

    async fn verify(&self, copy: Received) -> Result<Received, ReceiveError> {
        let staging = self.staging.clone();
        let state = self.state.clone();
        let verifying = spawn_blocking(move || {
            let import = copy.import.as_ref().expect("it is not installed yet");
            let cause = match import.verify() {
                Ok(report) => {
                    let mut findings = report.findings.iter();
                    match findings.find(|finding| finding.harm != Severity::None) {
                        Some(finding) => format!("{}: {}", finding.file, finding.what),
                        None => return Ok(copy),
                    }
                }
                Err(OpenError::Io { source, .. }) if is_full(source.kind()) => {
                    return Err(source.into());
                }
                Err(error) => error.to_string(),
            };
            staging.clear()?;
            state.send_modify(|state| {
                if let Some(CopyState::Receiving { received_bytes, .. }) = state {
                    *received_bytes = 0;
                }
            });
            Err(ReceiveError::Corrupt(cause))
        });
        verifying.await.map_err(io::Error::from)?
    }

    async fn report_no_space(&self, needed_bytes: u64) -> ReceiveError {
        let storage = self.staging.0.clone();
        let free_bytes = match spawn_blocking(move || space_of(storage.path())).await {
            Ok(Ok(space)) => space.free_bytes,
            _ => 0,
        };
        let state = CopyState::NoSpace { needed_bytes, free_bytes };
        let before = self.state.send_replace(Some(state));
        if !matches!(before, Some(CopyState::NoSpace { .. })) {
            tracing::error!("this member {state}");
        }
        ReceiveError::NoSpace { needed_bytes, free_bytes }
    }
}

impl Plan {
    /// Returns whether this copy would discard more of the staged bytes than it keeps.
    pub fn is_wasteful(&self) -> bool {
        let stale_bytes: u64 = self.stale.iter().map(|(_, bytes)| bytes).sum();
        stale_bytes > self.held_bytes()
    }

    fn total_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    fn held_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.held).sum()
    }

    fn needed_bytes(&self) -> u64 {
        self.total_bytes() - self.held_bytes() + COPY_MARGIN_BYTES
    }
}

impl Received {
    /// Hands the files over for installing. Keep `self` until that is done.
    pub fn take(&mut self) -> Import<DirStorage> {
        self.import.take().expect("a copy is installed once")
    }
}

impl Inflow<'_> {
    /// Reads `length` bytes, or fewer if `until` passes or the stream fails.
    async fn read(&mut self, length: usize, until: Instant) -> (Vec<u8>, io::Result<()>) {
        let mut chunk = vec![0; length];
        let mut filled = 0;
        let filling = async {
            while filled == 0 || filled < length && Instant::now() < until {
                let read = unless_stalled(self.recv.read(&mut chunk[filled..])).await?;
                let read = read.ok_or(io::ErrorKind::UnexpectedEof)?;
                filled += read;
                self.received += read as u64;
                unless_stalled(write_step(self.send, CopyStep::Received(self.received))).await?;
            }
            io::Result::Ok(())
        };
        let result = filling.await;
        chunk.truncate(filled);
        (chunk, result)
    }
}
