//! The messages that have been finished since the owner of the queue last asked, so that it can wake those who wait for them.
//!
//! It only observes: no decision of `apply` depends on it.

use std::ops::Range;

use millpond_protocol::TopicId;

/// Maximum number of runs between two reports. Each takes 24 bytes.
pub const RUNS_MAX: usize = 8_192;
/// Maximum number of keys between two reports.
pub const KEYS_MAX: usize = 1_024;

#[derive(Debug, Default)]
pub struct Finishes {
    /// Once it has `RUNS_MAX` runs, later ones are missing.
    pub runs: Vec<(TopicId, Range<u64>)>,
    /// The idempotency keys of coalesced messages, which now lead to an earlier message although nothing was appended.
    /// Once it has `KEYS_MAX` keys, later ones are missing.
    pub keys: Vec<Box<[u8]>>,
    /// The next subscription ID and the numbers of subscriptions and topics, at the last report.
    pub shape: (u32, usize, usize),
}

impl Finishes {
    pub fn add_key(&mut self, key: &[u8]) {
        if self.keys.len() < KEYS_MAX {
            self.keys.push(key.into());
        }
    }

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
