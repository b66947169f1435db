//! The record of what handlers report with their settlements: results and stack traces.
//!
//! It stands directly before the `SettleTaken` or `AckAndPublish` record that has those settlements, in the same log entry, so both
//! become durable together. It is a record of its own because the log keeps a failure's record for as long as its retry.

use millpond_protocol::SubscriptionId;
use millpond_protocol::control::LeaseName;
use serde::{Deserialize, Serialize};

/// Adds reports to the settlements of the next record. A report is stored only if its settlement takes effect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportsRecord {
    pub subscription: SubscriptionId,
    pub items: Vec<(LeaseName, Report)>,
}

/// A text that comes with a settlement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    /// With an ack: JSON.
    Result(String),
    /// With an ack: why the result could not be kept.
    ResultError(String),
    /// With a nack or a reject.
    Stack(String),
    /// With an extension: JSON. It is never logged.
    Progress(String),
}

impl Report {
    #[must_use]
    pub fn text(&self) -> &str {
        let (Self::Result(text)
        | Self::ResultError(text)
        | Self::Stack(text)
        | Self::Progress(text)) = self;
        text
    }
}

impl ReportsRecord {
    /// Removes and returns the first report for a lease that `is_wanted` accepts.
    pub(crate) fn take(
        &mut self,
        id: SubscriptionId,
        lease: LeaseName,
        is_wanted: fn(&Report) -> bool,
    ) -> Option<Report> {
        let at = self.items.iter().position(|(of, report)| *of == lease && is_wanted(report));
        Some(self.items.remove(at.filter(|_| id == self.subscription)?).1)
    }
}
