//! Calls that search dead letters, count them by error, and send one back edited.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::error_shape::error_shape;
use super::explain::OutageFailures;
use super::selection::Selection;
use crate::basics::ids::{Offset, Timestamp};
use crate::wire::control::{DeadLetterView, DeadReason, RedriveTarget};
use crate::wire::fields::{postcard_values, tagged};

/// The number of groups from which further error texts are counted together.
const TEXT_GROUPS_MAX: usize = 1_000;
/// The number of groups from which further codes are counted together too.
const CODE_GROUPS_MAX: usize = 1_100;

tagged! {
    /// Lists the selected dead letters of a subscription, oldest first.
    pub struct FindDeadLetters {
        1 => topic: String,
        2 => subscription: String,
        3 => selection: Selection,
        4 => from: Offset,
        /// From 1 to 1,000.
        5 => limit: u32,
    }
}

tagged! {
    /// The reply to [`FindDeadLetters`]. It may be short or empty although more follow.
    pub struct DeadLettersFound {
        1 => letters: Vec<DeadLetterDetails>,
        /// Where the next page starts, unless this is the last one.
        2 => next: Option<Offset>,
    }
}

tagged! {
    /// Like [`FindDeadLetters`], but also returns the IDs of the messages.
    #[non_exhaustive]
    pub struct FindDeadLettersWithIds {
        1 => of: FindDeadLetters,
        /// Lists them newest first, from `of.from` down. Brokers before 0.7.0 do not have it.
        2 => newest_first: bool,
    }
}

impl From<FindDeadLetters> for FindDeadLettersWithIds {
    fn from(of: FindDeadLetters) -> Self {
        Self { of, newest_first: false }
    }
}

tagged! {
    /// The reply to [`FindDeadLettersWithIds`].
    #[non_exhaustive]
    pub struct DeadLettersWithIds {
        1 => found: DeadLettersFound,
        /// For each dead letter, the UUID that consumers see.
        2 => ids: Vec<String>,
        /// For each dead letter, the failures that cost it no attempt.
        3 => outage_failures: Vec<Option<OutageFailures>>,
    }
}

/// A dead letter with the error text of each attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterDetails {
    pub letter: DeadLetterView,
    /// One per item of `letter.history`, at most 256 bytes each. A text that is not known is empty.
    pub errors: Vec<String>,
}

postcard_values!(DeadLetterDetails);

tagged! {
    /// Counts the selected dead letters from an offset on, by reason, code and error text.
    pub struct GroupDeadLetters {
        1 => topic: String,
        2 => subscription: String,
        3 => selection: Selection,
        4 => from: Offset,
    }
}

tagged! {
    /// Like [`GroupDeadLetters`], but counts the errors that have the same [shape](crate::call::error_shape) together.
    pub struct GroupDeadLetterShapes {
        1 => of: GroupDeadLetters,
    }
}

tagged! {
    /// The reply to [`GroupDeadLetters`] and [`GroupDeadLetterShapes`].
    pub struct DeadLetterGroups {
        /// Largest first.
        1 => groups: Vec<DeadLetterGroup>,
        /// Where to continue counting, unless the end is reached. [`GroupCounter`] adds up the replies.
        2 => next: Option<Offset>,
    }
}

tagged! {
    /// The dead letters that have the same reason, code, and error text or shape.
    #[non_exhaustive]
    pub struct DeadLetterGroup {
        /// Always present.
        1 => reason: Option<DeadReason>,
        /// `None` in the group of all codes that were first seen after 1,100 other groups.
        2 => code: Option<u32>,
        /// The text of the oldest, at most 256 bytes. `None` in the group of all texts that were first seen after 1,000
        /// other groups.
        3 => error: Option<String>,
        4 => count: u64,
        /// The oldest dead letter of the group.
        5 => first_offset: Offset,
        6 => first_dead_at: Timestamp,
        7 => last_dead_at: Timestamp,
        /// The shape that its errors share, if they were grouped by shape and their texts differ.
        8 => shape: Option<String>,
    }
}

tagged! {
    /// Publishes an edited copy of a dead letter to its source topic and deletes the dead letter, in one atomic step.
    pub struct ResendDeadLetter {
        1 => topic: String,
        2 => subscription: String,
        /// The offset in the dead-letter topic.
        3 => offset: Offset,
        4 => replacement: Replacement,
        5 => target: RedriveTarget,
    }
}

tagged! {
    /// The parts of a message to replace, at most 1 MiB in total. The others stay as they were.
    #[non_exhaustive]
    pub struct Replacement {
        1 => key: Option<Bytes>,
        /// All headers of the new message.
        2 => headers: Option<Vec<(String, Bytes)>>,
        3 => payload: Option<Bytes>,
    }
}

tagged! {
    /// The reply to [`ResendDeadLetter`].
    pub struct Resent {
        /// The offset of the new message in the source topic.
        1 => offset: Offset,
    }
}

impl Replacement {
    /// Returns the replacement that changes nothing.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Replaces the key. An empty one removes it.
    #[must_use]
    pub fn key(mut self, key: impl Into<Bytes>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Replaces all headers.
    #[must_use]
    pub fn headers(mut self, headers: Vec<(String, Bytes)>) -> Self {
        self.headers = Some(headers);
        self
    }

    /// Replaces the payload.
    #[must_use]
    pub fn payload(mut self, payload: impl Into<Bytes>) -> Self {
        self.payload = Some(payload.into());
        self
    }

    /// Checks the size of the given parts.
    ///
    /// # Errors
    /// Fails if they exceed 1 MiB.
    pub fn check(&self) -> Result<(), crate::WireError> {
        use crate::basics::limits::REPLACEMENT_BYTES_MAX;
        let headers = self.headers.iter().flatten();
        let headers = headers.map(|(name, value)| name.len() + value.len());
        let others = self.key.iter().chain(&self.payload).map(Bytes::len);
        let bytes: usize = headers.chain(others).sum();
        if bytes <= REPLACEMENT_BYTES_MAX {
            return Ok(());
        }
        let text = format!(
            "the edited parts have {bytes} bytes, but the limit is {REPLACEMENT_BYTES_MAX}; publish the message \
             instead, and purge its dead letter"
        );
        Err(crate::WireError::new(crate::ErrorCode::TooLarge, text))
    }
}

/// Adds up groups of dead letters in bounded memory, even if every error text is different.
#[derive(Debug, Default)]
pub struct GroupCounter {
    groups: BTreeMap<GroupKey, DeadLetterGroup>,
    is_by_shape: bool,
}

type GroupKey = (Option<DeadReason>, Option<u32>, Option<String>);

impl GroupCounter {
    /// Returns a counter that goes by the shapes of errors. The default one goes by their texts.
    #[must_use]
    pub fn by_shape() -> Self {
        Self { is_by_shape: true, ..Self::default() }
    }

    /// Adds a group. Groups must be added oldest first.
    pub fn add(&mut self, mut group: DeadLetterGroup) {
        let text = if self.is_by_shape {
            group.error.as_deref().map(error_shape)
        } else {
            group.error.clone()
        };
        let mut key = (group.reason, group.code, text);
        if self.groups.len() >= TEXT_GROUPS_MAX && !self.groups.contains_key(&key) {
            key.2 = None;
            group.error = None;
            group.shape = None;
        }
        if self.groups.len() >= CODE_GROUPS_MAX && !self.groups.contains_key(&key) {
            key.1 = None;
            group.code = None;
        }
        let Some(sum) = self.groups.get_mut(&key) else {
            self.groups.insert(key, group);
            return;
        };
        if sum.error != group.error || group.shape.is_some() {
            sum.shape = key.2;
        }
        sum.count += group.count;
        sum.first_offset = sum.first_offset.min(group.first_offset);
        sum.first_dead_at = sum.first_dead_at.min(group.first_dead_at);
        sum.last_dead_at = sum.last_dead_at.max(group.last_dead_at);
    }

    /// Returns the groups, largest first.
    #[must_use]
    pub fn finish(self) -> Vec<DeadLetterGroup> {
        let mut groups: Vec<_> = self.groups.into_values().collect();
        groups.sort_by_key(|group| (Reverse(group.count), group.first_offset));
        groups
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_that_were_grouped_by_shape_add_up() {
        let mut whole = GroupCounter::by_shape();
        for errors in [&["order 1", "down 5"][..], &["down 5", "order 1", "order 2"]] {
            let mut part = GroupCounter::by_shape();
            for error in errors {
                part.add(DeadLetterGroup {
                    error: Some((*error).to_owned()),
                    count: 1,
                    ..DeadLetterGroup::default()
                });
            }
            part.finish().into_iter().for_each(|group| whole.add(group));
        }
        let groups = whole.finish();
        let summaries = groups.iter();
        let summaries = summaries.map(|it| (it.count, it.error.as_deref(), it.shape.as_deref()));
        let expected = [(3, Some("order 1"), Some("order *")), (2, Some("down 5"), None)];
        assert_eq!(Vec::from_iter(summaries), expected);
    }

    #[test]
    fn distinct_errors_beyond_the_limits_are_counted_together() {
        let mut counter = GroupCounter::default();
        for nth in (0..5_000).chain([7, 7]) {
            counter.add(DeadLetterGroup {
                reason: Some(DeadReason::Rejected),
                code: Some(nth),
                error: Some(format!("order {nth}")),
                count: 1,
                ..DeadLetterGroup::default()
            });
        }
        let groups = counter.finish();
        assert_eq!(groups.len(), CODE_GROUPS_MAX + 1);
        let summary =
            |nth: usize| (groups[nth].code, groups[nth].error.as_deref(), groups[nth].count);
        assert_eq!(summary(0), (None, None, 3_900));
        assert_eq!(summary(1), (Some(7), Some("order 7"), 3));
        assert_eq!(summary(CODE_GROUPS_MAX), (Some(1_099), None, 1));
    }
}
