//! Cuts a record off the log of a stopped broker or member, with all later records. It is one that crashes the broker, or
//! the first after a wrong step of the clock.
//!
//! The steps are:
//! 1. Replay the records before it, and save the others in a new directory `DATA/cut-POSITION`.
//! 2. Cut the log.
//! 3. Skip the offsets that the lost records may have given out, as a salvage does, and leave their history, as a
//!    restore or a recovery does.
//! 4. Change the store ID. For a member, `cluster recover` does that.
//!
//! From the second step on, a marker file names the current one. Wherever this is interrupted, no broker starts on the
//! directory, and the command can be repeated.

use std::fs::File;
use std::io;
use std::path::Path;

use millpond_wal::{LogIndex, Options, RecordId, cut_at, files_from};
use serde::{Deserialize, Serialize};

use super::saved_messages::{SavedMessages, create_private_directory};
use super::{
    LOG_FOLDER, Store, clock_step, cut_marker, lock_storage, recovery_marker, restore_marker,
    shard_options,
};
use crate::config::Config;
use crate::host::clock::{SystemClock, load_anchor};
use crate::host::small_file::{Readers, read_if_exists, remove_if_exists, replace};
use crate::shard::Shard;
use crate::shard::io::Outbox;
use crate::shard::records::applying::Position;
use crate::shard::recovery::cut::{MessageSink, Tail, read_tail};
use crate::shard::recovery::undo::{Undo, no_step};
use crate::shard::time::clock_steps::ClockStep;
use crate::start_error::StartError;

/// The first record that a cut removes.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum CutAt {
    /// A record that crashes the broker.
    Record(Position),
    /// The record at which the time stepped ahead of the machine's clock. The next start then follows that clock.
    ClockStep,
}

/// A cut that was made, or could be.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Cut {
    /// The records that are lost.
    pub tail: Tail,
    /// Whether `cluster recover` must follow.
    pub is_member: bool,
    /// The name of the directory that keeps the tail, within the data directory.
    pub saved_in: String,
    /// The step of the clock that it undoes, if any.
    #[serde(default)]
    pub clock_step: Option<ClockStep>,
}

/// The contents of the marker file.
#[derive(Serialize, Deserialize)]
struct Progress {
    next: Step,
    cut: Cut,
}

#[derive(Copy, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Step {
    CutLog,
    LeaveHistory,
    ChangeStoreId,
}

/// A locked data directory.
struct Directory {
    config: Config,
    storage: Store,
}

/// Returns what [`cut_log`] would do, and changes nothing. Blocks while it replays the log.
///
/// # Errors
/// As [`cut_log`].
pub fn plan_cut(config: Config, at: CutAt) -> Result<Cut, StartError> {
    Directory::with(config, |directory| match directory.interrupted(at)? {
        Some(progress) => Ok(progress.cut),
        None => {
            let (at, undo) = directory.locate(at)?;
            let name = directory.unused_name(at);
            directory.read(at, undo.as_ref(), name, &mut |_, _, _, _| Ok(()))
        }
    })
}

/// Removes the record `at` and all later ones from the log of the data directory, after saving them.
///
/// # Errors
/// Fails if a broker is running on the directory, if startup would not apply that record, or if the log is corrupt.
pub fn cut_log(config: Config, at: CutAt) -> Result<Cut, StartError> {
    Directory::with(config, |directory| {
        let progress = match directory.interrupted(at)? {
            Some(progress) => progress,
            None => directory.begin(at)?,
        };
        directory.finish(progress)
    })
}

impl Directory {
    fn with(
        mut config: Config,
        work: impl FnOnce(&Self) -> io::Result<Cut>,
    ) -> Result<Cut, StartError> {
        let storage = lock_storage(&mut config)?;
        let directory = Self { config, storage };
        work(&directory).map_err(|e| StartError::io("cut the log in", &directory.config.data, e))
    }

    /// Returns the progress of an interrupted cut, if that must be finished instead of beginning one at `at`.
    fn interrupted(&self, at: CutAt) -> io::Result<Option<Progress>> {
        let Some(progress) = self.progress()? else {
            return Ok(None);
        };
        let begun_at = progress.cut.tail.first.position;
        match (progress.next, at) {
            (_, CutAt::Record(at)) if begun_at == at => Ok(Some(progress)),
            (_, CutAt::ClockStep) if progress.cut.clock_step.is_some() => Ok(Some(progress)),
            // A record that this step logs may be a bad one too.
            (Step::LeaveHistory, CutAt::Record(_)) => Ok(None),
            _ => Err(io::Error::other(format!(
                "a cut at record {begun_at} has not finished; repeat that one"
            ))),
        }
    }

    fn progress(&self) -> io::Result<Option<Progress>> {
        let bytes = read_if_exists(&cut_marker(&self.config.data))?;
        let progress = bytes.map(|bytes| serde_json::from_slice(&bytes));
        Ok(progress.transpose()?)
    }

    /// Checks that the log can be cut. Returns the first record to remove, and the plan if that undoes a step.
    fn locate(&self, at: CutAt) -> io::Result<(Position, Option<Undo>)> {
        if millpond_wal::is_unused(&self.storage).map_err(io::Error::other)? {
            return Err(io::Error::other("it has no log"));
        }
        if recovery_marker(&self.config.data).exists() {
            return Err(io::Error::other(
                "its log was cut, or its recovery has not finished; run `millpond cluster recover`",
            ));
        }
        if let CutAt::Record(position) = at {
            return Ok((position, None));
        }
        let known_until = clock_step::load(&self.config.data)?.ok_or_else(no_step)?;
        let options = shard_options(&self.config).log;
        let table_bytes = self.config.memory.table_bytes();
        let undo = Undo::plan(
            self.storage.clone(),
            options,
            table_bytes,
            known_until,
            &SystemClock::new(),
        )?;
        Ok((undo.step.position, Some(undo)))
    }

    /// Reads the tail, and passes its messages to `sink`.
    fn read(
        &self,
        at: Position,
        undo: Option<&Undo>,
        saved_in: String,
        sink: MessageSink<'_>,
    ) -> io::Result<Cut> {
        let options = shard_options(&self.config).log;
        let mut tail =
            read_tail(self.storage.clone(), options, self.config.memory.table_bytes(), at, sink)?;
        tail.offsets_max += self.progress()?.map_or(0, |old| old.cut.tail.offsets_max);
        Ok(Cut {
            tail,
            is_member: millpond_wal::is_replica(&self.storage).map_err(io::Error::other)?,
            saved_in,
            clock_step: undo.map(|undo| undo.step),
        })
    }

    /// Returns the name for the saved tail. The files of an earlier attempt are never overwritten.
    fn unused_name(&self, at: Position) -> String {
        let mut name = format!("cut-{at}");
        let mut number = 1;
        while self.config.data.join(&name).exists() {
            number += 1;
            name = format!("cut-{at}-{number}");
        }
        name
    }

    /// Saves the tail durably, and writes the marker. Nothing else has changed if this fails.
    fn begin(&self, at: CutAt) -> io::Result<Progress> {
        let (at, undo) = self.locate(at)?;
        let name = self.unused_name(at);
        let saved = self.config.data.join(&name);
        let mut files = SavedMessages::new(&saved, at, undo.as_ref());
        let mut save = |position, topic: &str, messages: &[u8], follow_ups: &[u32]| {
            files.save(position, topic, messages, follow_ups)
        };
        let cut = self.read(at, undo.as_ref(), name, &mut save);
        let cut = cut.and_then(|cut| {
            create_private_directory(&saved.join(LOG_FOLDER))?;
            for name in files_from(&self.storage, LogIndex(at.entry))? {
                let to = saved.join(LOG_FOLDER).join(&name);
                std::fs::copy(self.storage.path().join(name), to)?;
            }
            sync_tree(&saved).map(|()| cut)
        });
        let cut = cut.inspect_err(|_| _ = std::fs::remove_dir_all(&saved))?;
        self.advance(Step::CutLog, cut)
    }

    fn finish(&self, mut progress: Progress) -> io::Result<Cut> {
        let data = &self.config.data;
        if progress.next == Step::CutLog {
            let Position { entry, record } = progress.cut.tail.first.position;
            let index = LogIndex(entry);
            cut_at(&self.storage, RecordId { index, record })?;
            if progress.cut.clock_step.is_some() {
                clock_step::forget_time(data)?;
            }
            progress = self.advance(Step::LeaveHistory, progress.cut)?;
        }
        if progress.next == Step::LeaveHistory {
            self.leave_history(&progress.cut)?;
            progress = self.advance(Step::ChangeStoreId, progress.cut)?;
        }
        if progress.cut.is_member {
            replace(&recovery_marker(data), &[], Readers::Everyone)?
        } else {
            millpond_wal::set_store_id(&self.storage, Options::default().fresh_store_id)?
        }
        // A restore that has crashed on the record lacks only the steps above.
        remove_if_exists(&restore_marker(data))?;
        std::fs::remove_file(cut_marker(data))?;
        File::open(data)?.sync_all()?;
        Ok(progress.cut)
    }

    fn leave_history(&self, cut: &Cut) -> io::Result<()> {
        let mut options = shard_options(&self.config);
        options.log.spare_segments = 0;
        let opened = Shard::open_within(
            self.storage.clone(),
            SystemClock::new(),
            load_anchor(&self.config.data)?.as_deref(),
            options,
            self.config.memory.table_bytes(),
        );
        let (mut shard, _) = opened.map_err(io::Error::other)?;
        let left = shard.skip_tail(&cut.tail).and_then(|()| {
            if cut.is_member { shard.mark_recovered() } else { shard.mark_restored() }
        });
        let closed = left.and_then(|()| shard.shut_down(&mut Outbox::default()));
        closed.map(drop).map_err(io::Error::other)
    }

    /// Durably records that `next` is the first step that is not done.
    fn advance(&self, next: Step, cut: Cut) -> io::Result<Progress> {
        let progress = Progress { next, cut };
        let bytes = serde_json::to_vec(&progress)?;
        replace(&cut_marker(&self.config.data), &bytes, Readers::Everyone)?;
        Ok(progress)
    }
}

fn sync_tree(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        for entry in std::fs::read_dir(path)? {
            sync_tree(&entry?.path())?;
        }
    }
    File::open(path)?.sync_all()
}
