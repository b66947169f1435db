//! The records of groups, in which a *follow-up* runs after its *parts*. They need `Level::Outages`.
//!
//! ```text
//! Group  0 as Step | 32 the messages of all outputs | the lease, the outputs and the members in postcard
//! ```

use millpond_protocol::call::TokenLimits;
use millpond_protocol::{Offset, SubscriptionId, TopicId};
use serde::{Deserialize, Serialize};

use crate::record::encoding::hot::{publish_with_trailer, split_trailer};
use crate::record::publishing::ack_and_publish::{count_of, publishes_of};
use crate::record::{
    AckOutput, KeyCheck, PUBLISH_FIXED_BYTES, PublishRecord, PublishingAck, Record, RecordError,
    get, kind, put, tagged_fields,
};

/// The offset that a response gives for a message that was not stored, and has no counterpart in its topic.
pub const NOT_STORED: Offset = Offset(u64::MAX);

/// The topic and the offset of a follow-up, which identify its group.
pub type GroupId = (TopicId, Offset);

/// An admitted request that starts or grows groups. See [`Queue::admit_group`](crate::Queue::admit_group).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupRecord<'a> {
    pub ack: Option<PublishingAck>,
    /// Their repeats include the members that admission found to be duplicates.
    pub outputs: Vec<AckOutput>,
    /// A follow-up precedes its parts, which are in the order of adding.
    pub members: Vec<Member>,
    pub messages: &'a [u8],
}

/// Makes one message of a record a follow-up, a part, or both.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The message's position in the record.
    pub output: u32,
    pub subscription: SubscriptionId,
    pub parent: Option<Parent>,
    /// The digest of its part key.
    pub key: Option<u128>,
    pub wait: Option<Wait>,
}

/// The follow-up of a part.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Parent {
    /// The member at this position of the same record.
    Listed(u32),
    /// That of the acknowledged job.
    Joined(GroupId),
}

/// How a follow-up waits.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    pub timeout_ms: u64,
    /// It runs even if parts have failed, or are unfinished at the deadline.
    pub is_partial: bool,
}

/// Variants are only ever appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupsRecord {
    /// Does a bounded amount of the work that is due in any group.
    Step,
    /// States the rights behind the next record other than an `Operator`, which must be in the same log entry.
    Rights(Rights),
}

/// The scopes of a caller who cancels or redrives follow-ups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rights(#[serde(with = "tagged_fields")] pub TokenLimits);

impl<'a> GroupRecord<'a> {
    /// Returns the messages for each topic as a publish, with the repeats that admission found in it.
    pub fn publishes(&self) -> impl Iterator<Item = (PublishRecord<'a>, &KeyCheck)> {
        publishes_of(&self.outputs, self.messages)
    }

    /// Returns the number of messages.
    #[must_use]
    pub fn count(&self) -> u32 {
        count_of(&self.outputs)
    }

    /// Appends the bytes that follow the messages to `trailer`, which must be empty. Returns those that precede them.
    pub fn frame(&self, trailer: &mut Vec<u8>) -> [u8; PUBLISH_FIXED_BYTES] {
        put(&(self.ack, &self.outputs, &self.members), trailer);
        let all = PublishRecord::without_producer(TopicId(0), self.count(), self.messages);
        publish_with_trailer(&all, trailer.len())
    }

    pub(in crate::record) fn encode(&self, out: &mut Vec<u8>) {
        let mut trailer = Vec::new();
        out.extend_from_slice(&self.frame(&mut trailer));
        out.extend_from_slice(self.messages);
        out.extend_from_slice(&trailer);
    }

    pub(in crate::record) fn decode(bytes: &'a [u8]) -> Result<Record<'a>, RecordError> {
        let kind = kind::Group;
        let (all, trailer) = split_trailer(bytes).ok_or(RecordError::Layout { kind })?;
        let (ack, outputs, members) = get(kind, trailer)?;
        let messages = all.messages;
        let record = Self { ack, outputs, members, messages };
        let bytes: u64 = record.outputs.iter().map(|it| u64::from(it.bytes)).sum();
        if bytes == messages.len() as u64
            && all == PublishRecord::without_producer(TopicId(0), record.count(), messages)
            && record.has_valid_members()
        {
            Ok(Record::Group(Box::new(record)))
        } else {
            Err(RecordError::Layout { kind })
        }
    }

    /// Returns whether each member has a message of its own, and follows its follow-up.
    fn has_valid_members(&self) -> bool {
        let count = self.count();
        let mut outputs = std::collections::BTreeSet::new();
        self.members.iter().enumerate().all(|(nth, member)| {
            let has_parent = match member.parent {
                Some(Parent::Listed(at)) => {
                    (at as usize) < nth && self.members[at as usize].wait.is_some()
                }
                _ => true,
            };
            has_parent && member.output < count && outputs.insert(member.output)
        })
    }
}
