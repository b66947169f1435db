//! The messages that have been finished since the owner of the queue last asked, so that it can wake those who wait for them.
//!
//! It only observes: no decision of `apply` depends on it.

use std::ops::Range;

use millpond_protocol::TopicId;

/// Maximum number of runs between two reports. Each takes 24 bytes.
pub const RUNS_MAX: usize = 8_192;

#[derive(Debug, Default)]
pub struct Finishes {
    /// Once it has `RUNS_MAX` runs, later ones are missing.
    pub runs: Vec<(TopicId, Range<u64>)>,
    /// The next subscription ID and the numbers of subscriptions and topics, at the last report.
    pub shape: (u32, usize, usize),
}

impl Finishes {
    #[inline]
    pub fn add(&mut self, topic: TopicId, offsets: Range<u64>) {
        if let Some((last_topic, last)) = self.runs.last_mut()
            && (*last_topic, last.end) == (topic, offsets.start)
        {
            last.end = offsets.end;
        } else if self.runs.len() < RUNS_MAX {
            self.runs.push((topic, offsets));
        }
    }
}
