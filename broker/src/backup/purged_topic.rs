//! Reads from backups the messages that a topic had left to do before a purge. It serves nothing and fires no schedule.

use std::io;
use std::path::Path;

use bytes::Bytes;
use millpond_api::timestamp::rfc3339;
use millpond_protocol::control::TopicView;
use millpond_protocol::{Message, MessageView, Offset, Timestamp, TopicId};
use millpond_queue::UnfinishedMessage;
use millpond_wal::LogReader;
use tempfile::TempDir;
use tokio::task::spawn_blocking;

use super::restoring::scratch::scratch_log;
use crate::backup::{BackupError, Progress, Repository};
use crate::bodies::{BodyError, Run, read_log};
use crate::data_dir::{Store, shard_options};
use crate::shard::recovery::before_purge::BeforePurge;

/// The factor by which the number of backups that are searched for the purge grows. Each search starts over.
const SEARCH_GROWTH: usize = 32;
/// The most messages, and about the most bytes, in one read of the log.
const READ_MESSAGES: u32 = 4_096;
const READ_BYTES: usize = 4 << 20;

/// A topic just before a purge or its deletion. If the backups do not reach that far, the topic at their end.
pub struct PurgedTopic {
    /// The ID of the log, in hexadecimal.
    pub store_id: String,
    /// The topic in this state.
    pub view: TopicView,
    /// The time of this state.
    pub time: Timestamp,
    /// Whether the purge is the very next record.
    pub has_purge: bool,
    /// The end of the topic at the moment that was asked for, unless the backups end before that.
    pub end_at_moment: Option<Offset>,
    /// The count `purged` in the topic's ledger.
    pub purged: u64,
    /// A number that is the same for all states between two purges, and differs for others.
    pub generation: u64,
    state: BeforePurge<Store>,
    reader: LogReader<Store>,
    /// The bodies that follow the last one, the next one last.
    ahead: Vec<(TopicId, Run)>,
    _directory: TempDir,
}

/// An unfinished message as it was published, without its delay and its time to live.
pub struct PurgedMessage {
    /// Its payload, key, headers and retry settings.
    pub message: Message,
    /// Its times and its claim.
    pub state: UnfinishedMessage,
}

impl PurgedTopic {
    /// Downloads backups into `scratch`, and replays them to the first purge of `topic` after `moment`.
    ///
    /// # Errors
    /// Fails if no backup is as old as `moment`, the topic is not in them, or they cannot be read.
    pub async fn load(
        repository: &Repository,
        topic: &str,
        moment: Timestamp,
        scratch: &Path,
        progress: Progress<'_>,
    ) -> Result<Self, BackupError> {
        let (base, later) = repository.around(moment).await?;
        let mut count = 1;
        loop {
            let searched = &later[..count.min(later.len())];
            let (directory, config, storage) = scratch_log(scratch)?;
            let reach = repository.download_onward(&base, searched, &storage, progress);
            let reach = reach.await?;
            let mut options = shard_options(&config).log;
            options.spare_segments = 0;
            let name = topic.to_owned();
            let table_bytes = config.memory.table_bytes();
            let find = move || BeforePurge::find(storage, options, table_bytes, &name, moment);
            let state = spawn_blocking(find).await.map_err(io::Error::other)?;
            let state = state.map_err(|error| BackupError::UnusableLog(error.to_string()))?;
            if state.purged_at.is_none() && !reach.has_gap && count < later.len() {
                count *= SEARCH_GROWTH;
                continue;
            }
            let time = state.purged_at.unwrap_or(reach.time);
            let time = time.max(state.queue.last_timestamp());
            let id = state.queue.topic_id(topic);
            let unusable = |reason: &str| {
                BackupError::Location(format!("at {}, topic {topic} {reason}", rfc3339(time)))
            };
            let view = id.and_then(|id| state.queue.topic_view(id));
            let view = view.ok_or_else(|| unusable("did not exist"))?;
            let counts =
                (state.queue.topic_ledger(view.id)).zip(state.queue.purged_in_ledgers(view.id));
            let (ledger, generation) =
                counts.ok_or_else(|| unusable("had no ledger, which needs feature level 3"))?;
            return Ok(Self {
                store_id: base.store_id,
                time,
                has_purge: state.purged_at.is_some(),
                end_at_moment: (state.end_at_moment).or((time >= moment).then_some(view.next)),
                purged: ledger.purged,
                generation,
                view,
                reader: state.log.reader(),
                state,
                ahead: Vec::new(),
                _directory: directory,
            });
        }
    }

    /// Returns the first unfinished message from `from` on.
    ///
    /// # Errors
    /// Fails if the downloaded state cannot be read.
    pub fn next(&self, from: Offset) -> Result<Option<Offset>, BackupError> {
        let next = self.state.queue.next_awaited(self.view.id, from);
        self.state.check()?;
        Ok(next)
    }

    /// Returns the number of stored messages that no subscription awaited, in a topic that had some.
    #[must_use]
    pub fn unclaimed(&self) -> u64 {
        match self.view.subscriptions {
            0 => 0,
            _ => self.state.queue.unclaimed_count(self.view.id),
        }
    }

    /// Returns whether a message is a follow-up that was not allowed to run yet. A copy would not wait for its parts.
    #[must_use]
    pub fn is_waiting_follow_up(&self, offset: Offset) -> bool {
        let queue = &self.state.queue;
        queue.is_unreleased(queue.body_of(self.view.id, offset))
    }

    /// Returns whether a message has saved values or a role in a group, which a copy would lack.
    #[must_use]
    pub fn has_job_state(&self, offset: Offset) -> bool {
        self.state.queue.has_job_state(self.view.id, offset)
    }

    /// Returns whether a consumer held a message. The purge refused its ack, so its work may be done.
    #[must_use]
    pub fn was_running(&self, offset: Offset) -> bool {
        self.state.queue.is_held_by_consumer(self.view.id, offset)
    }

    /// Returns the ID that a message had.
    #[must_use]
    pub fn id_of(&self, offset: Offset) -> String {
        let queue = &self.state.queue;
        (queue.message_id(queue.body_of(self.view.id, offset))).to_string()
    }

    /// Reads an unfinished message. Returns `None` if it was corrupt on the broker's disk, or is a
    /// [waiting follow-up](Self::is_waiting_follow_up). Rising offsets are cheapest.
    ///
    /// # Errors
    /// Fails if the downloaded log cannot be read.
    pub fn read(&mut self, offset: Offset) -> Result<Option<PurgedMessage>, BackupError> {
        if self.is_waiting_follow_up(offset) {
            return Ok(None);
        }
        let place = (self.view.id, offset);
        let body = match self.body(self.state.queue.body_of(place.0, offset)) {
            Ok(body) => body,
            Err(BodyError::Damaged { .. } | BodyError::Gone(_)) => return Ok(None),
            Err(error) => return Err(io::Error::other(error).into()),
        };
        let Ok((view, _)) = MessageView::split(&body) else {
            return Ok(None);
        };
        let state = self.state.queue.unfinished_message(place, &view);
        self.state.check()?;
        let mut message = Message::new(Bytes::copy_from_slice(view.payload())).key(view.key());
        for (name, value) in view.headers().flatten() {
            message = message.header(name, value);
        }
        message.max_attempts = view.max_attempts();
        message.backoff_initial_ms = view.backoff_initial_ms();
        Ok(Some(PurgedMessage { message, state }))
    }

    /// Returns bytes that begin with the encoded message.
    fn body(&mut self, (topic, offset): (TopicId, Offset)) -> Result<Bytes, BodyError> {
        let has_it =
            |(of, run): &(TopicId, Run)| *of == topic && (run.base..run.end()).contains(&offset);
        let kept = self.ahead.iter().rposition(has_it);
        self.ahead.truncate(kept.map_or(0, |index| index + 1));
        if self.ahead.is_empty() {
            let read = |bytes| read_log(&self.reader, topic, offset, READ_MESSAGES, bytes);
            let runs = match read(READ_BYTES) {
                Err(BodyError::TooLarge { bytes }) => read(crate::host::as_usize(bytes)),
                runs => runs,
            };
            self.ahead = runs?.into_iter().rev().map(|run| (topic, run)).collect();
        }
        let (_, run) = self.ahead.last_mut().ok_or(BodyError::Gone(offset))?;
        while run.base < offset {
            let split = MessageView::split(&run.messages);
            let (view, _) = split.map_err(|_| BodyError::Gone(offset))?;
            run.messages = run.messages.slice(view.bytes().len()..);
            run.base = run.base.next();
            run.count -= 1;
        }
        Ok(run.messages.clone())
    }
}
