//! Finds and counts finished messages by task and outcome.

use std::ops::Range;

use millpond_protocol::Offset;
use millpond_protocol::call::{MessageOutcome, PurgeFinished};

use crate::queue::Queue;
use crate::state::offsets::set::OffsetSet;
use crate::state::subscription::Subscription;
use crate::state::subscription::history::{ALL, CAUSES, Outcomes, Series, Slots};
use crate::state::topic::Topic;
use crate::state::topic::task_index::{BLOCK_OFFSETS, Label, TaskCursor};

/// The most rows of the index, and the most dead letters, that one slice of a count reads.
const COUNTED_ROWS_MAX: usize = 8_192;

/// Finds the offsets at which a history may have messages of some tasks with some outcomes.
pub(crate) struct FinishedCursor<'a> {
    index: &'a Outcomes,
    /// Those of the wanted ones that have rows.
    series: Vec<Series>,
    covered_from: u64,
    /// Finds the jobs below `covered_from`. Without it, every offset there is a candidate.
    by_task: Option<TaskCursor<'a>>,
    /// The block that was read last, its candidates by rising offset, and those whose task only the body can tell.
    block: Option<u64>,
    found: Vec<u64>,
    unread: Vec<u64>,
}

impl Queue {
    /// Returns a cursor over the finished messages of these tasks with these outcomes. `None` stands for any.
    pub(crate) fn finished_cursor<'a>(
        &self,
        sub: &'a Subscription,
        topic: &'a Topic,
        tasks: Option<&[String]>,
        outcomes: Option<&[MessageOutcome]>,
    ) -> FinishedCursor<'a> {
        let index = &sub.history.outcomes;
        let labels = tasks.map_or_else(|| vec![ALL], Label::candidates_for);
        let is_wanted =
            |cause: &usize| outcomes.is_some_and(|it| it.contains(&CAUSES[*cause].outcome()));
        let causes = (0..CAUSES.len()).filter(is_wanted);
        let series =
            causes.flat_map(|cause| labels.iter().map(move |&label| Series { label, cause }));
        FinishedCursor {
            index,
            series: series.filter(|it| index.first_block(*it, 0).is_some()).collect(),
            covered_from: outcomes.map_or(u64::MAX, |_| index.covered_from(tasks.is_some())),
            by_task: tasks.map(|tasks| self.task_cursor(topic, tasks)),
            block: None,
            found: Vec::new(),
            unread: Vec::new(),
        }
    }
}

impl FinishedCursor<'_> {
    /// Returns whether every offset below `end` is a candidate.
    pub fn finds_all_below(&self, end: u64) -> bool {
        end <= self.covered_from && self.by_task.as_ref().is_none_or(|it| end <= it.indexed_from)
    }

    /// Returns the first candidate from `from` on.
    pub fn first_from(&mut self, mut from: u64) -> Option<u64> {
        if from < self.covered_from {
            let first = self.by_task.as_mut().map_or(Some(from), |it| it.first_from(from));
            match first {
                Some(first) if first < self.covered_from => return Some(first),
                _ => from = self.covered_from,
            }
        }
        loop {
            if self.block != Some(from / BLOCK_OFFSETS) {
                self.read(self.first_block(from / BLOCK_OFFSETS)?);
            }
            match self.found.get(self.found.partition_point(|at| *at < from)) {
                Some(offset) => return Some(*offset),
                None => from = (self.block? + 1).checked_mul(BLOCK_OFFSETS)?,
            }
        }
    }

    /// Returns the last candidate below `end`.
    pub fn last_below(&mut self, end: u64) -> Option<u64> {
        self.last_covered_below(end).or_else(|| {
            let end = end.min(self.covered_from);
            self.by_task.as_mut().map_or(end.checked_sub(1), |it| it.last_below(end))
        })
    }

    /// Returns whether only the body can tell the task of the candidate that it has just returned.
    pub fn is_unread(&self, offset: u64) -> bool {
        if offset < self.covered_from {
            self.by_task.as_ref().is_some_and(|it| !it.is_certain(offset))
        } else {
            self.unread.binary_search(&offset).is_ok()
        }
    }

    /// Counts a slice of what a call selects from the index alone, and returns the start of the next slice with that count.
    /// Returns `None` if the messages at the call's start must be visited one by one.
    pub fn count(
        &self,
        sub: &Subscription,
        topic: &Topic,
        call: &PurgeFinished,
    ) -> Option<(u64, Option<Offset>)> {
        let from = call.from.0.max(topic.first_remembered());
        let has_period = call.finished_since.or(call.finished_before).is_some();
        if from < self.covered_from || has_period || call.offset.is_some() {
            return None;
        }
        let Some(first) = self.first_block(from / BLOCK_OFFSETS) else {
            return Some((0, None));
        };
        // End the slice before it reads too much, and before the first job whose task is not known.
        let from = from.max(first * BLOCK_OFFSETS);
        let end = first + (COUNTED_ROWS_MAX / self.series.len()).max(1) as u64;
        let unknown = self.series.iter().filter(|it| it.label == Label::UNKNOWN);
        let unknown = unknown.filter_map(|it| self.index.first_block(*it, first));
        let mut blocks = self.unions(first..unknown.fold(end, u64::min));
        let end = (first + blocks.len() as u64) * BLOCK_OFFSETS;
        let offsets = from..end.min(topic.next).max(from);
        let dead = Vec::from_iter(sub.dead.keys(offsets.clone()).take(COUNTED_ROWS_MAX + 1));
        if let Some(surplus) = dead.get(COUNTED_ROWS_MAX) {
            blocks.truncate((surplus / BLOCK_OFFSETS - first) as usize);
        }

        let mut left_out = sub.unlisted(offsets.clone(), topic);
        left_out.insert_range(first * BLOCK_OFFSETS, from);
        left_out.insert_within(&sub.parked, offsets.clone());
        left_out.extend(dead);
        let removed = sub.history.removed_among(offsets);
        let mut count = 0;
        let mut next = first;
        for (number, mut slots) in (first..).zip(blocks) {
            slots.remove_all(slots_of(&left_out, number));
            let maybe_removed = slots.common(slots_of(&removed, number)).offsets(number);
            let more = slots.len()
                - maybe_removed.filter(|at| sub.history.ends_in_removal(*at)).count() as u64;
            if call.limit.is_some_and(|limit| count + more >= limit) {
                break;
            }
            count += more;
            next = number + 1;
        }
        let rest = self.first_block(next).map(|number| Offset(number * BLOCK_OFFSETS));
        (next > first).then_some((count, rest))
    }

    /// Returns the candidates of each of these blocks, up to the last one that has any.
    fn unions(&self, numbers: Range<u64>) -> Vec<Slots> {
        let mut all = Vec::new();
        for (number, slots) in
            self.series.iter().flat_map(|it| self.index.blocks(*it, numbers.clone()))
        {
            let place = (number - numbers.start) as usize;
            all.resize(all.len().max(place + 1), Slots::default());
            all[place].insert_all(slots);
        }
        all
    }

    fn first_block(&self, from: u64) -> Option<u64> {
        self.series.iter().filter_map(|it| self.index.first_block(*it, from)).min()
    }

    fn last_covered_below(&mut self, mut end: u64) -> Option<u64> {
        while end > self.covered_from {
            let number = (end - 1) / BLOCK_OFFSETS;
            if self.block != Some(number) {
                let last = |it: &Series| self.index.last_block(*it, number);
                self.read(self.series.iter().filter_map(last).max()?);
            }
            match self.found[..self.found.partition_point(|at| *at < end)].last() {
                Some(offset) => return Some(*offset),
                None => end = self.block? * BLOCK_OFFSETS,
            }
        }
        None
    }

    fn read(&mut self, number: u64) {
        if self.block.replace(number) == Some(number) {
            return;
        }
        let mut found = Slots::default();
        let mut unread = Slots::default();
        for series in &self.series {
            for (_, slots) in self.index.blocks(*series, number..number + 1) {
                found.insert_all(slots);
                if series.label == Label::UNKNOWN {
                    unread.insert_all(slots);
                }
            }
        }
        self.found = found.offsets(number).filter(|at| *at >= self.covered_from).collect();
        self.unread = unread.offsets(number).collect();
    }
}

/// Returns the members of a set that are in one block.
fn slots_of(set: &OffsetSet, number: u64) -> Slots {
    let mut slots = Slots::default();
    let mut at = number * BLOCK_OFFSETS;
    let end = at + BLOCK_OFFSETS;
    while let Some(start) = set.next_present(at).filter(|start| *start < end) {
        at = set.next_absent(start);
        slots.insert_all(Slots::of(number, &(start..at)));
    }
    slots
}
