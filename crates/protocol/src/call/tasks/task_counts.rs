//! The call that counts a subscription's messages by the name of their task.

use std::collections::BTreeMap;

use crate::basics::ids::Offset;
use crate::basics::limits::NAME_BYTES_MAX;
use crate::call::tagged;
use crate::content::message::MessageView;
use crate::settings::filter::Filter;

/// The header in which the libraries name a job's task.
const TASK_HEADER: &str = "millpond-task";
/// The maximum number of names in a count. The messages of further tasks are counted with those that have no name.
const NAMES_MAX: usize = 1_000;

tagged! {
    /// Counts a queue subscription's unfinished messages, or its dead letters, by task from an offset on.
    #[non_exhaustive]
    pub struct CountTasks {
        1 => topic: String,
        2 => subscription: String,
        /// Whether to count the dead letters instead of the unfinished messages.
        3 => dead: bool,
        4 => from: Offset,
        /// Only the messages that match.
        5 => filter: Filter,
    }
}

tagged! {
    /// The reply to [`CountTasks`]. The count is limited in time, so it may cover only a part.
    #[non_exhaustive]
    pub struct TaskCounts {
        /// Sorted by name.
        1 => tasks: Vec<TaskCount>,
        /// Where to continue counting, unless the end is reached.
        2 => next: Option<Offset>,
    }
}

tagged! {
    /// The messages of one task, by state.
    #[non_exhaustive]
    pub struct TaskCount {
        /// `None` for the messages that name no task, and for those of any task after the first 1,000.
        1 => task: Option<String>,
        2 => ready: u64,
        3 => leased: u64,
        4 => delayed: u64,
        5 => retrying: u64,
        6 => dead: u64,
        /// The ready, delayed and retrying messages that a worker has released because it has no handler for them.
        7 => no_handler: u64,
    }
}

/// Adds up counts by name, in bounded memory.
#[derive(Debug, Default)]
pub struct TaskCounter(BTreeMap<Option<String>, TaskCount>);

impl TaskCounter {
    pub fn add(&mut self, mut part: TaskCount) {
        let names = self.0.len() - usize::from(self.0.contains_key(&None));
        if names == NAMES_MAX && !self.0.contains_key(&part.task) {
            part.task = None;
        }
        let sum = self.0.entry(part.task).or_default();
        sum.ready += part.ready;
        sum.leased += part.leased;
        sum.delayed += part.delayed;
        sum.retrying += part.retrying;
        sum.dead += part.dead;
        sum.no_handler += part.no_handler;
    }

    /// Returns the sums, sorted by name.
    #[must_use]
    pub fn finish(self) -> Vec<TaskCount> {
        let named = |(task, sum)| TaskCount { task, ..sum };
        self.0.into_iter().map(named).collect()
    }
}

/// Returns the task of an encoded message, if it names one in 1 to 200 bytes of text. Of repeated headers the last
/// counts, as in the libraries.
#[must_use]
pub fn task_of(message: &[u8]) -> Option<&str> {
    task_in(&MessageView::split(message).ok()?.0)
}

/// Like [`task_of`], for a message that has been split.
#[must_use]
pub fn task_in<'a>(view: &MessageView<'a>) -> Option<&'a str> {
    task_among(view.headers().flatten())
}

/// Returns the value of each header that names a message's task, whether or not it is a valid name.
pub fn task_headers<'a>(view: &MessageView<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let headers = view.headers().flatten();
    headers.filter_map(|(name, value)| (name == TASK_HEADER).then_some(value))
}

/// Returns the tasks to which a filter limits its matches, if it lists them.
#[must_use]
pub fn tasks_of_filter(filter: &Filter) -> Option<&[String]> {
    filter.values_of(TASK_HEADER)
}

/// Returns the task that these headers name.
pub fn task_among<'a>(headers: impl Iterator<Item = (&'a str, &'a [u8])>) -> Option<&'a str> {
    let (_, value) = headers.filter(|(name, _)| *name == TASK_HEADER).last()?;
    let name = std::str::from_utf8(value).ok()?;
    (1..=NAME_BYTES_MAX).contains(&name.len()).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_beyond_the_limit_are_counted_together() {
        let mut counter = TaskCounter::default();
        for number in (0..NAMES_MAX + 5).chain([0]) {
            counter.add(TaskCount {
                task: Some(number.to_string()),
                ready: 1,
                ..TaskCount::default()
            });
        }
        let sums = counter.finish();
        assert_eq!(sums.len(), NAMES_MAX + 1);
        assert_eq!((sums[0].task.as_deref(), sums[0].ready), (None, 5));
        assert_eq!((sums[1].task.as_deref(), sums[1].ready), (Some("0"), 2));
    }
}
