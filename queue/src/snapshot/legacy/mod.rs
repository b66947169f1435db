//! Migrates snapshots of formats 1 to 3, which held retries, delays, overrides and dead letters in chunks of 512 offsets.
//!
//! Their rows are inserted into the tables, and the next snapshot removes the chunks. Until it is installed, the data
//! directory is unchanged, and every startup repeats the migration.

mod retry_deltas;
mod retry_list;

use std::sync::Arc;

use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId};
use serde::Deserialize;

use self::retry_deltas::{FailureRow, RetryRow};
use super::read::{ORPHAN, Result, decode};
use crate::queue::Queue;
use crate::snapshot::RestoreError;
use crate::state::dead_letter::DeadLetter;
use crate::state::dirty;
use crate::state::subscription::redelivery::{Failure, Retry};
use crate::state::topic::Overrides;

const OVERRIDES: u64 = 3;
const DEAD_LETTERS: u64 = 4;
const RETRIES: u64 = 8;

const DUPLICATE: RestoreError = RestoreError::Contradiction("a message is stored twice");

#[derive(Deserialize)]
struct OverridesRow {
    offset: u64,
    overrides: Overrides,
    expires_at: Option<Timestamp>,
    /// The message's expiry has not been applied yet.
    expiry_pending: bool,
    due: Option<Timestamp>,
}

#[derive(Deserialize)]
struct DeadLettersChunk {
    letters: Vec<(u64, Box<DeadLetter>)>,
    aliases: Vec<(u64, (TopicId, Offset))>,
}

pub fn is_legacy(chunk: u64) -> bool {
    matches!(chunk >> 60, OVERRIDES | DEAD_LETTERS | RETRIES)
}

impl Queue {
    /// Inserts the rows of a legacy chunk. All other chunks must have been read.
    pub(super) fn migrate_chunk(&mut self, id: u64, bytes: &[u8]) -> Result<()> {
        let entity = dirty::entity(id);
        match id >> 60 {
            OVERRIDES => self.migrate_overrides(TopicId(entity), decode(id, bytes)?)?,
            DEAD_LETTERS => self.migrate_dead_letters(TopicId(entity), decode(id, bytes)?)?,
            _ => {
                let rows = if retry_deltas::is_page(bytes) {
                    retry_deltas::read(bytes).collect()
                } else {
                    retry_list::read(bytes)
                };
                let rows = rows.ok_or(RestoreError::Chunk { chunk: id })?;
                self.migrate_retries(SubscriptionId(entity), rows)?;
            }
        }
        self.dirty.mark(id);
        self.relieve_tables();
        Ok(())
    }

    /// Completes the migration by deriving the state that older formats did not store.
    pub(super) fn finish_migration(&mut self) {
        let ids: Vec<_> = self.subscriptions.keys().copied().collect();
        for id in ids {
            self.reindex_last_attempts(id);
            let sub = &self.subscriptions[&id];
            for offset in sub.reopened.iter() {
                let body = self.body_of(sub.topic, Offset(offset));
                self.pins.pin_body(body);
            }
        }
    }

    fn migrate_overrides(&mut self, id: TopicId, rows: Vec<OverridesRow>) -> Result<()> {
        let topic = self.topics.get_mut(&id).ok_or(ORPHAN)?;
        for row in rows {
            let overrides = Overrides { expires_at: row.expires_at, ..row.overrides };
            if overrides != Overrides::default() {
                topic.overrides.insert(row.offset, overrides);
            }
            if let Some(at) = row.expires_at.filter(|_| row.expiry_pending) {
                topic.expirations.insert((at, row.offset), ());
            }
            if let Some(due) = row.due {
                topic.delays.insert(row.offset, due);
            }
        }
        Ok(())
    }

    fn migrate_dead_letters(&mut self, id: TopicId, chunk: DeadLettersChunk) -> Result<()> {
        let topic = self.topics.get_mut(&id).ok_or(ORPHAN)?;
        for (offset, letter) in chunk.letters {
            if topic.dead_letters.get(offset).is_some() {
                return Err(DUPLICATE);
            }
            self.pins.pin_body(letter.body);
            self.pins.pin_record(Some(letter.place));
            if let Some(sub) = self.subscriptions.get_mut(&letter.subscription_id) {
                sub.dead.insert(letter.source_offset.0, (id, Offset(offset)));
            }
            topic.dead_letters.append(offset, letter);
        }
        for (offset, body) in chunk.aliases {
            topic.aliases.insert(offset, body);
            self.pins.pin_body(body);
        }
        Ok(())
    }

    fn migrate_retries(&mut self, id: SubscriptionId, rows: Vec<RetryRow<'_>>) -> Result<()> {
        let sub = self.subscriptions.get_mut(&id).ok_or(ORPHAN)?;
        for row in rows {
            if sub.retries.contains(row.offset) {
                return Err(DUPLICATE);
            }
            self.pins.pin_record(row.record_id);
            sub.retries.put(row.offset, Box::new(retry(row)), u32::MAX);
        }
        Ok(())
    }
}

fn retry(row: RetryRow<'_>) -> Retry {
    let failure = |row: FailureRow<'_>| Failure {
        at: row.at,
        duration_ms: row.duration_ms,
        consumer: row.consumer.into(),
        kind: row.kind,
        code: row.code,
        error: Arc::default(),
    };
    let mut retry = Retry::redriven(row.redrives, row.overrides);
    retry.failures = row.failures;
    retry.deliveries = row.deliveries;
    retry.releases = row.releases;
    retry.delivery = row.delivery;
    retry.session = row.session;
    retry.settled = row.settled;
    retry.suspect = row.suspect;
    retry.lost = row.lost;
    retry.set_due(row.due);
    retry.set_first_attempt_at(row.first_attempt_at);
    retry.set_record_id(row.record_id);
    let history = row.before.into_iter().chain(row.last).map(failure);
    retry.restore_history(row.earlier, history.collect());
    retry
}
