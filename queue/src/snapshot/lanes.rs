//! The chunk of a subscription that sorts: its `Sorting`, followed by the figures of its lanes if it has any, and by the
//! offset of their unlisted stragglers if there is one.

use bytes::Bytes;
use millpond_protocol::SubscriptionId;

use super::read::{ORPHAN, decode};
use super::{RestoreError, encode};
use crate::queue::Queue;
use crate::state::dirty;
use crate::state::subscription::Subscription;
use crate::state::subscription::lanes::{Format, Lanes, Progress};
use crate::state::subscription::sorting::Sorting;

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
        let (chunk, level) = (dirty::lanes(id, 0), self.rule_level());
        let sub = self.subscriptions.get_mut(&id).ok_or(ORPHAN)?;
        sub.sorting = Some(match Lanes::new(id, &sub.rules, level, &self.store) {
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
}
