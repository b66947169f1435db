//! Finds the messages that are duplicates in a request that starts groups or adds parts to one.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use std::collections::BTreeMap;

use millpond_protocol::{MessageView, Offset, TopicId};

use crate::planted::tasks::TaskBug;
use crate::queue::Queue;
use crate::record::{GroupRecord, NOT_STORED, Parent, views};
use crate::state::groups::{KeyHolder, key_in_group};

/// Why a message of a record is not stored.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Duplicate {
    /// It repeats the message at this offset of its topic, or else this is `NOT_STORED`.
    Of(Offset),
    /// It repeats the message at this position of the record.
    OfOutput(u32),
}

impl Queue {
    /// Returns for each message of a record whether it is known to be a duplicate. That is exact for the members.
    pub(crate) fn find_duplicates(
        &self,
        record: &GroupRecord<'_>,
        listed: &[(TopicId, MessageView<'_>)],
    ) -> Vec<Option<Duplicate>> {
        // Step 1: take the repeats that admission found.
        let mut found = vec![None; listed.len()];
        let mut recent = Vec::new();
        for output in &record.outputs {
            for (index, offset) in &output.check.repeats {
                if let Some(slot) = found.get_mut(recent.len() + *index as usize) {
                    *slot = Some(Duplicate::Of(*offset));
                }
            }
            recent.resize(recent.len() + output.count as usize, output.check.next);
        }

        // Step 2: decide each member after its follow-up, because the parts of a duplicate are not stored either.
        let mut part_keys = BTreeMap::new();
        for member in &record.members {
            let at = member.output as usize;
            let duplicate = match member.parent {
                None => self.repeated_follow_up(&listed[..=at], recent[at]),
                Some(Parent::Listed(parent))
                    if found[record.members[parent as usize].output as usize].is_some()
                        && !TaskBug::RepeatStoresParts.is_injected() =>
                {
                    Some(Duplicate::Of(NOT_STORED))
                }
                Some(parent) => member.key.and_then(|key| {
                    let first = *part_keys.entry((parent, key)).or_insert(member.output);
                    let stored = self.stored_part(parent, key, listed[at].0);
                    stored.or((first != member.output).then_some(Duplicate::OfOutput(first)))
                }),
            };
            found[at] = duplicate.or(found[at]);
        }
        found
    }

    /// Returns the message that has claimed the key of the last of these messages, if it is among them or was stored at or
    /// after `recent`.
    fn repeated_follow_up(
        &self,
        listed: &[(TopicId, MessageView<'_>)],
        recent: Offset,
    ) -> Option<Duplicate> {
        let ((topic, message), earlier) = listed.split_last()?;
        let key = message.idempotency_key()?.bytes;
        let claim = self.topics.get(topic)?.claim_on(key);
        if let Some(claim) = claim.filter(|claim| claim.offset >= recent.0) {
            return Some(Duplicate::Of(Offset(claim.offset)));
        }
        let has_key = |(other, message): &(TopicId, MessageView<'_>)| {
            other == topic && message.idempotency_key().is_some_and(|it| it.bytes == key)
        };
        let first = earlier.iter().position(has_key)?;
        Some(Duplicate::OfOutput(first as u32))
    }

    /// Returns the stored part that has a key, for a message of this topic.
    fn stored_part(&self, parent: Parent, key: u128, topic: TopicId) -> Option<Duplicate> {
        let Parent::Joined(group) = parent else {
            return None;
        };
        let KeyHolder(its_topic, offset) = *self.groups.keys.get(key_in_group(group, key))?;
        Some(Duplicate::Of(if its_topic == topic { offset } else { NOT_STORED }))
    }
}

impl Duplicate {
    /// Returns the offset that a publish reports for it, as far as that is known before the record is applied.
    pub fn offset(self) -> Offset {
        match self {
            Self::Of(offset) => offset,
            Self::OfOutput(_) => NOT_STORED,
        }
    }
}

/// Returns the messages of a record, each with its topic.
pub(crate) fn listed_messages<'a>(record: &GroupRecord<'a>) -> Vec<(TopicId, MessageView<'a>)> {
    let mut listed = Vec::new();
    for (publish, _) in record.publishes() {
        listed.extend(views(publish.messages).map(|message| (publish.topic, message)));
    }
    listed
}
