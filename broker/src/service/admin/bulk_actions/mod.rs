//! Counts the matches of a bulk action, and reads the messages that running ones must test (`driver`).
//!
//! One engine runs all bulk actions, including redrives and SQS move tasks: `bulk_actions` in the queue's `plan`, `dispatch`,
//! `apply` and `view`. The driver reads the log for the steps that test contents.

mod driver;

use millpond_protocol::call::{CountMatches, Counted, MatchCount};
use millpond_protocol::{Offset, WireError};
use millpond_queue::{Change, Collection, Queue};

pub use self::driver::drive_bulk_actions;
use super::messages::scan::{Scan, search_from};
use super::query;
use super::tasks::Handler;
use crate::service::Context;
use crate::service::access::auth::Caller;
use crate::shard::admin::bulk_actions::plan_bulk_action;
use crate::shard::admin::properties::properties;

properties! {
    CountMatches(c) => Properties { is_action: false, ..bulk_edit(&c.job).reads_log() };
}

/// The number of matches by whose sizes the preview of a redrive judges how many fit. It bounds the shard's work.
const ROOM_SAMPLE_MAX: usize = 10_000;
/// The number of matches whose parts one query counts.
const PARTS_SLICE_MAX: usize = 2_000;

impl Handler for CountMatches {
    async fn run(mut self, context: &Context, _: &Caller) -> Result<MatchCount, WireError> {
        let earlier = self.job.selection.counted.take().filter(|_| self.from.0 > 0);
        let limit = self.job.limit.unwrap_or(u64::MAX);
        let search = query(context, move |queue, now| {
            let plan = plan_bulk_action(queue, self.job, "", now)?;
            search_from(queue, plan.collection, plan.selection, Some(plan.change), self.from)
        });
        let search = search.await?;
        let redrive = match (&search.collection, &search.change) {
            (Collection::DeadLetters { topic, .. }, Some(Change::Redrive(target))) => {
                Some((*topic, *target))
            }
            _ => None,
        };
        let mut counted = earlier.unwrap_or_else(|| Counted::new(search.collection.count_owner()));
        let collection = search.collection.clone();
        let change = search.change.clone();
        let mut scan = Scan::new(context, search, usize::MAX);
        let mut count = MatchCount::default();
        let mut first_matches = Vec::new();
        let mut chosen = Vec::new();
        while let Some(mut candidate) = scan.next_match().await? {
            candidate.is_blocked |= scan.would_be_discarded(&candidate).await?;
            count.matched += u64::from(!candidate.is_blocked);
            count.skipped += u64::from(candidate.is_blocked);
            if !candidate.is_blocked && counted.messages() < limit {
                counted.push(candidate.offset);
                chosen.push(candidate.offset);
            }
            if !candidate.is_blocked && first_matches.len() < ROOM_SAMPLE_MAX {
                first_matches.push(candidate.offset);
            }
        }
        count.next = scan.remainder();
        count.counted = Some(counted);
        if let Some(change) = change {
            count.parts = count_parts(context, &collection, &change, &chosen).await?;
        }
        // Each match fits into the topic by itself, but together they may not.
        if let Some((dead, target)) = redrive {
            let room = move |queue: &Queue, _| Ok(queue.redrive_room(dead, &first_matches, target));
            count.room = query(context, room).await?.filter(|room| *room < limit);
            let excess = count.matched.saturating_sub(count.room.unwrap_or(u64::MAX));
            count.matched -= excess;
            count.skipped += excess;
        }
        Ok(count)
    }
}

async fn count_parts(
    context: &Context,
    collection: &Collection,
    change: &Change,
    offsets: &[Offset],
) -> Result<u64, WireError> {
    let mut parts = 0;
    for slice in offsets.chunks(PARTS_SLICE_MAX) {
        let collection = collection.clone();
        let change = change.clone();
        let slice = slice.to_vec();
        let reached = move |queue: &Queue, _| Ok(queue.parts_reached(&collection, &change, &slice));
        parts += query(context, reached).await?;
    }
    Ok(parts)
}
