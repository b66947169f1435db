//! The chunk of a subscription that sorts: its `Sorting`, followed by the figures of its lanes if it has any, and by the
//! offset of their unlisted stragglers if there is one. A queue of tasks has a second chunk for those.

use bytes::Bytes;
use millpond_protocol::SubscriptionId;
use serde::de::DeserializeOwned;

use super::read::{ORPHAN, decode};
use super::{RestoreError, encode};
use crate::queue::Queue;
use crate::state::dirty;
use crate::state::subscription::Subscription;
use crate::state::subscription::lanes::{Format, Lanes, Layout, Progress};
use crate::state::subscription::sorting::Sorting;
use crate::state::subscription::tasks::Stored;
use crate::table::codec::Decoder;

type Figures = (Progress, [u64; 2]);

/// Returns `None` if the subscription does not sort.
pub(super) fn encode_lanes(sub: &Subscription) -> Option<Bytes> {
    let sorting = sub.sorting?;
    match &sub.lanes {
        Some(lanes) if lanes.format == Format::Rows => encode(&(sorting, lanes.progress)),
        Some(lanes) => match lanes.progress.unlisted_from {
            Some(from) => encode(&(sorting, lanes.figures(), from)),
            None => encode(&(sorting, lanes.figures())),
        },
        None => encode(&sorting),
    }
}

/// Returns `None` unless the subscription is a queue of tasks.
pub(super) fn encode_tasks(sub: &Subscription) -> Option<Bytes> {
    let stored = sub.tasks()?.stored();
    // Empty lists at the end are left out, so that each level writes the bytes of its own format.
    match (stored.rules_beyond_rows(), stored.releases(), stored.held_times()) {
        (rules, releases, held) if !held.is_empty() => encode(&(stored, rules, releases, held)),
        (rules, releases, _) if !releases.is_empty() => encode(&(stored, rules, releases)),
        (rules, ..) if !rules.is_empty() => encode(&(stored, rules)),
        _ => encode(stored),
    }
}

fn decode_tasks(chunk: u64, bytes: &[u8]) -> Result<Stored, RestoreError> {
    let input = &mut Decoder(bytes);
    let stored = input.value().and_then(|stored: Stored| {
        let stored = stored.with_rules(list_or_end(input)?)?;
        let stored = stored.with_releases(list_or_end(input)?)?;
        stored.with_held_times(list_or_end(input)?)
    });
    stored.filter(|_| input.0.is_empty()).ok_or(RestoreError::Chunk { chunk })
}

/// Reads a list, which is empty if the chunk has ended. Returns `None` if it is invalid.
fn list_or_end<T: DeserializeOwned>(input: &mut Decoder<'_>) -> Option<Vec<T>> {
    if input.0.is_empty() { Some(Vec::new()) } else { input.value() }
}

fn decode_figures(chunk: u64, bytes: &[u8]) -> Result<(Sorting, Figures), RestoreError> {
    decode(chunk, bytes).or_else(|_| {
        let (sorting, mut figures, from): (Sorting, Figures, u64) = decode(chunk, bytes)?;
        figures.0.unlisted_from = Some(from);
        Ok((sorting, figures))
    })
}

impl Queue {
    pub(super) fn read_lanes(
        &mut self,
        id: SubscriptionId,
        bytes: &[u8],
    ) -> Result<(), RestoreError> {
        let chunk = dirty::lanes(id, 0);
        let level = self.rule_level();
        let sub = self.subscriptions.get_mut(&id).ok_or(ORPHAN)?;
        let all_chunks = self.dirty.known.as_ref();
        let has_tasks = all_chunks.is_some_and(|all| all.contains(&dirty::tasks(id, 0)));
        let layout = Layout::of(&sub.rules, level, has_tasks);
        let lanes = layout.map(|layout| Lanes::new(id, layout, &sub.rules, level, &self.store));
        sub.sorting = Some(match lanes {
            Some(mut lanes) => {
                let (sorting, figures) = match lanes.format {
                    Format::Rows => {
                        decode(chunk, bytes).map(|(it, progress)| (it, (progress, [0; 2])))?
                    }
                    Format::Blocks => decode_figures(chunk, bytes)?,
                };
                lanes.restore_figures(figures);
                sub.lanes = Some(Box::new(lanes));
                sorting
            }
            None => decode(chunk, bytes)?,
        });
        sub.saved_sorting = sub.sorting;
        self.note_subscription(id);
        Ok(())
    }

    /// Reads the chunk of a subscription's tasks, which comes after that of its lanes.
    pub(super) fn read_tasks(
        &mut self,
        id: SubscriptionId,
        bytes: &[u8],
    ) -> Result<(), RestoreError> {
        let chunk = dirty::tasks(id, 0);
        let sub = self.subscriptions.get_mut(&id);
        let tasks = sub.and_then(Subscription::tasks_mut).ok_or(ORPHAN)?;
        if !tasks.restore(decode_tasks(chunk, bytes)?) {
            return Err(RestoreError::Chunk { chunk });
        }
        self.subscriptions.mark_task_queue(id);
        Ok(())
    }
}
