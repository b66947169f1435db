//! The summary of a job's outage errors that cost no attempt. It has the same size however many there were.

use std::sync::Arc;

use millpond_protocol::{Timestamp, call};

use super::Retry;
use crate::table::codec::{Decoder, Encoder};
use crate::table::shared_text;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutageFailures {
    pub count: u32,
    /// The first of them since the job last recovered.
    pub first_at: Timestamp,
    pub last_at: Timestamp,
    pub clock: Clock,
    /// The time for which its task had been held in all at `last_at`. Always 0 below `Level::Holds`.
    pub task_held_ms: u64,
    /// These two are of the last one.
    pub code: u32,
    pub error: Arc<str>,
}

/// The state of the clock that `tasks/clock.rs` keeps.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Clock {
    /// The job is failing, and `outage_max` counts from here. Below `Level::Failures`, a new step sets this to 0.
    From(Timestamp),
    /// The job has saved a changed value since, or has not fitted its worker. Another outage error restarts the clock,
    /// but not the job's age.
    Interrupted,
    /// The job works again. Another outage error restarts both.
    Recovered,
}

impl Clock {
    const INTERRUPTED: u64 = u64::MAX - 1;
    const RECOVERED: u64 = u64::MAX;

    fn to_number(self) -> u64 {
        match self {
            Self::From(from) => from.0,
            Self::Interrupted => Self::INTERRUPTED,
            Self::Recovered => Self::RECOVERED,
        }
    }

    fn of_number(number: u64) -> Self {
        match number {
            Self::INTERRUPTED => Self::Interrupted,
            Self::RECOVERED => Self::Recovered,
            from => Self::From(Timestamp(from)),
        }
    }
}

impl Retry {
    /// Returns since when its job has been failing, unless that has shown a sign of work since its last outage error.
    pub fn failing_since(&self) -> Option<Timestamp> {
        let summary = self.outage()?;
        matches!(summary.clock, Clock::From(_)).then_some(summary.first_at)
    }

    /// Returns the first of the outage errors from which its job has not recovered.
    pub fn unrecovered_since(&self) -> Option<Timestamp> {
        let summary = self.outage()?;
        (summary.clock != Clock::Recovered).then_some(summary.first_at)
    }
}

impl OutageFailures {
    /// Returns the summary as users see it.
    pub(crate) fn view(&self) -> call::OutageFailures {
        let mut view = call::OutageFailures::default();
        view.count = self.count;
        view.first_at = self.first_at;
        view.last_at = self.last_at;
        view.code = self.code;
        view.error = self.error.to_string();
        view
    }

    /// Appends a summary to the end of a row. Without one, the row has the bytes of data format 10.
    pub(crate) fn encode_last(summary: Option<&Self>, out: &mut Vec<u8>) {
        if let Some(it) = summary {
            out.number(it.code);
            out.text(&it.error);
            out.number(it.count);
            out.fixed(it.first_at.0);
            out.difference(it.last_at.0, it.first_at.0);
            out.difference(it.clock.to_number(), it.first_at.0);
            // Without this, the row has the bytes of data format 12.
            if it.task_held_ms > 0 {
                out.number(it.task_held_ms);
            }
        }
    }

    /// Reverses [`Self::encode_last`]. Returns `None` if the bytes are invalid.
    pub(crate) fn decode_last(input: &mut Decoder<'_>) -> Option<Option<Box<Self>>> {
        if input.0.is_empty() {
            return Some(None);
        }
        let code = input.number()?;
        let error = shared_text(input.text()?);
        let count = input.number()?;
        let first = input.fixed()?;
        Some(Some(Box::new(Self {
            count,
            first_at: Timestamp(first),
            last_at: Timestamp(input.difference(first)?),
            clock: Clock::of_number(input.difference(first)?),
            task_held_ms: if input.0.is_empty() { 0 } else { input.number()? },
            code,
            error,
        })))
    }

    /// Returns the memory of a boxed summary and its text, with the allocator's overhead.
    pub(crate) fn heap_bytes(summary: Option<&Self>) -> usize {
        summary.map_or(0, |it| size_of::<Self>() + it.error.len() + 48)
    }
}
