//! How a schedule's last message has ended in the subscriptions of its topic.
//!
//! A topic may keep no history, or a shorter one than the time between two slots, so the schedule keeps its own.

use millpond_protocol::{SubscriptionId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::state::subscription::ledger::Cause;

/// The number of subscriptions whose unsuccessful ending is kept. Replaying a log depends on this value.
const FAILURES_MAX: usize = 4;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastJob {
    pub published_at: Timestamp,
    /// The time of the latest ack.
    pub acked_at: Option<Timestamp>,
    /// When a filter last left it out.
    pub filtered_at: Option<Timestamp>,
    /// The other endings, oldest first. A subscription has at most its latest.
    pub failures: Vec<JobEnding>,
    /// Some endings did not fit, so an empty `failures` proves no success.
    pub is_incomplete: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobEnding {
    pub subscription: SubscriptionId,
    pub cause: Cause,
    pub at: Timestamp,
    /// The last error of a dead message.
    pub error: String,
}

impl LastJob {
    pub fn new(published_at: Timestamp) -> Self {
        Self {
            published_at,
            acked_at: None,
            filtered_at: None,
            failures: Vec::new(),
            is_incomplete: false,
        }
    }

    /// Notes an ending, which replaces an earlier one in the same subscription.
    pub fn end(&mut self, subscription: SubscriptionId, cause: Cause, at: Timestamp) {
        match cause {
            Cause::NotAddressed => {}
            Cause::Filtered => self.filtered_at = Some(at),
            Cause::Acked => {
                self.failures.retain(|it| it.subscription != subscription);
                self.acked_at = Some(at);
            }
            _ => {
                self.failures.retain(|it| it.subscription != subscription);
                self.failures.push(JobEnding { subscription, cause, at, error: String::new() });
                self.is_incomplete |= self.failures.len() > FAILURES_MAX;
                self.failures.truncate(FAILURES_MAX);
            }
        }
    }

    pub fn heap_bytes(&self) -> usize {
        let errors = self.failures.iter().map(|ending| ending.error.len());
        size_of_val(&*self.failures) + errors.sum::<usize>()
    }
}
