//! The limits that end the collection of a batch.

use std::time::Duration;

use crate::limits::{RECEIVED_BATCH_BYTES, SETTING_MAX};

/// Says when a batch of received messages is complete. The first limit that is reached ends it.
///
/// ```
/// # use std::time::Duration;
/// # use millpond_client::BatchLimits;
/// let limits = BatchLimits::messages(500).bytes(4 << 20).wait(Duration::from_millis(500));
/// ```
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct BatchLimits {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
    pub(crate) wait: Duration,
}

impl BatchLimits {
    /// Limits a batch to this many messages, and at least 1.
    pub fn messages(messages: u32) -> Self {
        Self {
            messages: u64::from(messages.max(1)),
            bytes: RECEIVED_BATCH_BYTES,
            wait: Duration::ZERO,
        }
    }

    /// Limits the total size of the messages, with their keys and headers. A larger message is a batch of its own. Default:
    /// 16 MiB.
    pub fn bytes(mut self, bytes: u64) -> Self {
        self.bytes = bytes.max(1);
        self
    }

    /// Sets how long a batch waits for more messages after its first one. By default it does not wait, and has only those that
    /// have arrived.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait.min(SETTING_MAX);
        self
    }

    /// Returns whether a batch of `count` messages may take one more, with which it has this size.
    pub(crate) fn admits(self, count: usize, bytes: u64) -> bool {
        count == 0 || ((count as u64) < self.messages && bytes <= self.bytes)
    }

    pub(crate) fn is_reached(self, count: u64, bytes: u64) -> bool {
        count >= self.messages || bytes >= self.bytes
    }
}
