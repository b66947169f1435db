//! Groups of jobs: a *follow-up* runs after its *parts*. These calls start a group and list its parts.

use std::fmt;

use bytes::Bytes;

use crate::basics::ids::{Offset, Timestamp};
use crate::call::OutputTopic;
use crate::wire::fields::{named, tagged};

/// The extra header of a follow-up's delivery. It has the encoded [`PartCounts`].
pub const JOB_PARTS_HEADER: &str = "mp-job-parts";
/// The extra header of a part's delivery. It has the encoded [`PartOf`].
pub const JOB_PART_OF_HEADER: &str = "mp-job-part-of";

tagged! {
    /// How far the parts of a follow-up have come. Each part is in one count beside `total`.
    #[non_exhaustive]
    pub struct PartCounts {
        1 => total: u64,
        2 => succeeded: u64,
        3 => dead: u64,
        /// The parts that ended in any other way without an ack, such as by a cancel or a purge.
        4 => removed: u64,
        5 => unfinished: u64,
        /// When the follow-up stops waiting.
        6 => deadline: Timestamp,
        /// The follow-up runs even if parts have failed, or are unfinished at the deadline.
        7 => partial: bool,
    }
}

impl PartCounts {
    /// Returns the number of parts that are dead or removed.
    #[must_use]
    pub const fn failed(&self) -> u64 {
        self.dead.saturating_add(self.removed)
    }
}

/// Writes `197 of 200, 1 dead, 2 removed`, without the failures of which there are none.
impl fmt::Display for PartCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.succeeded, self.total)?;
        for (count, word) in [(self.dead, "dead"), (self.removed, "removed")] {
            if count > 0 {
                write!(f, ", {count} {word}")?;
            }
        }
        Ok(())
    }
}

tagged! {
    /// The follow-up of a part.
    #[non_exhaustive]
    pub struct PartOf {
        /// Its UUID.
        1 => id: String,
        2 => topic: String,
        3 => subscription: String,
    }
}

named! {
    /// The count in which a part is.
    pub enum PartState {
        Unfinished = "unfinished",
        Succeeded = "succeeded",
        Dead = "dead",
        Removed = "removed",
    }
}

named! {
    /// Selects parts by their state.
    pub enum PartFilter {
        Unfinished = "unfinished",
        Succeeded = "succeeded",
        Dead = "dead",
        Removed = "removed",
        /// Dead or removed.
        Failed = "failed",
    }
}

impl PartFilter {
    /// Returns whether it selects the parts in this state.
    #[must_use]
    pub const fn matches(self, state: PartState) -> bool {
        matches!(
            (self, state),
            (Self::Unfinished, PartState::Unfinished)
                | (Self::Succeeded, PartState::Succeeded)
                | (Self::Dead | Self::Failed, PartState::Dead)
                | (Self::Removed | Self::Failed, PartState::Removed)
        )
    }
}

tagged! {
    /// Lists the parts of a follow-up, in the order in which they were added. It needs the right to read the topics of
    /// the follow-up and of all its parts.
    #[non_exhaustive]
    pub struct ListParts {
        /// The UUID of the follow-up.
        1 => id: String,
        /// The index at which to start.
        2 => from: u64,
        /// From 1 to 1,000.
        3 => limit: u32,
        4 => state: Option<PartFilter>,
        /// Whether to include the results of the parts that have succeeded.
        5 => results: bool,
    }
}

impl ListParts {
    /// Returns a call for the first 100 parts, without their results. Set its other fields to change that.
    #[must_use]
    pub fn new(id: impl Into<String>) -> Self {
        Self { id: id.into(), limit: 100, ..Self::default() }
    }
}

tagged! {
    /// The reply to [`ListParts`]. It has at most about 1 MiB, and may be short or empty although more follow.
    #[non_exhaustive]
    pub struct PartPage {
        1 => counts: PartCounts,
        2 => parts: Vec<Part>,
        /// The `from` of the next page, unless this is the last one.
        3 => next: Option<u64>,
    }
}

tagged! {
    /// One part of a group.
    #[non_exhaustive]
    pub struct Part {
        /// Its place in the group, from 0.
        1 => index: u64,
        /// Its UUID.
        2 => id: String,
        /// Empty, like `subscription`, if it has been deleted.
        3 => topic: String,
        4 => subscription: String,
        /// Its task, if it names one and its topic still stores it.
        5 => task: Option<String>,
        6 => state: PartState,
        /// The JSON text that came with its ack.
        7 => result: Option<String>,
        /// Why a part that has succeeded has no result to show, although it may have had one.
        8 => result_error: Option<String>,
        /// The text of its last failure, at most 256 bytes. It is a worker's, so escape it for a terminal.
        9 => error: Option<String>,
    }
}

tagged! {
    /// Stores a follow-up and its first parts, together or not at all. It is the first frame of a stream of its own, and
    /// an `Outputs` frame follows. [`GroupOutputs`](crate::group::GroupOutputs) makes both.
    #[non_exhaustive]
    pub struct StartGroup {
        /// The topics of the messages in the `Outputs` frame.
        1 => topics: Vec<OutputTopic>,
        /// One for each message. The first is the follow-up's.
        2 => roles: Vec<GroupRole>,
    }
}

tagged! {
    /// The reply to [`StartGroup`]. It describes the follow-up.
    #[non_exhaustive]
    pub struct GroupStarted {
        /// Its UUID. For a duplicate, this and the offset are those of the message that claimed the key.
        1 => id: String,
        2 => offset: Offset,
        /// Nothing was stored, because its key was claimed.
        3 => duplicate: bool,
        /// `None` for a duplicate.
        4 => published_at: Option<Timestamp>,
    }
}

tagged! {
    /// Makes one message of a request a follow-up, a part, or both. A request lists a follow-up before its parts, and the
    /// parts of one group in the order in which they are to be added.
    #[non_exhaustive]
    pub struct GroupRole {
        /// The message's position in the `Outputs` frame, from 0.
        1 => output: u32,
        /// The subscription that runs it. Default: `run`.
        2 => subscription: Option<String>,
        /// Makes it a part of the follow-up whose role has this position in the list.
        3 => part_of: Option<u32>,
        /// Makes it a part of the group of which the acknowledged job is a part.
        4 => join: bool,
        /// A second part with this key in the group is not stored, and neither are its own parts.
        5 => part_key: Option<Bytes>,
        /// Makes it a follow-up, which waits for at most this long.
        6 => timeout_ms: Option<u64>,
        /// The follow-up runs even if parts have failed, or are unfinished at the deadline.
        7 => partial: bool,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_counts_leaves_out_failures_that_did_not_happen() {
        let text = |dead, removed| {
            let counts =
                PartCounts { total: 200, succeeded: 197, dead, removed, ..PartCounts::default() };
            counts.to_string()
        };
        assert_eq!(text(0, 0), "197 of 200");
        assert_eq!(text(1, 0), "197 of 200, 1 dead");
        assert_eq!(text(0, 2), "197 of 200, 2 removed");
        assert_eq!(text(1, 2), "197 of 200, 1 dead, 2 removed");
    }
}
