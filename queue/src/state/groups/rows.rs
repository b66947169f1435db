//! The rows of the tables of groups, and their encodings.
//!
//! The fields that need `Level::Failures` follow the others, and are left out while they all have their defaults.

use std::sync::Arc;

use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId};
use serde::{Deserialize, Serialize};

use crate::record::{GroupId, Rights, Wait};
use crate::table::codec::{Decoder, Encoder, join, split};
use crate::table::{Key, Row, shared_text};

/// A follow-up and the counts of its parts. The fields that neighbors share come first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// The subscription that runs the follow-up.
    pub home: QueueName,
    /// The subscriptions of its parts, and of the parts of nested groups.
    pub queues: Vec<PartQueue>,
    pub wait: Wait,
    /// The number of groups that enclose it.
    pub depth: u32,
    /// The follow-up has been allowed to run, and has not returned since.
    pub is_released: bool,
    pub cascade: Option<Cascade>,
    pub counts: Counts,
    /// The group of which the follow-up is a part.
    pub outer: Option<GroupId>,
    pub deadline: Timestamp,
    pub visit_at: Timestamp,
    /// No other group has this number.
    pub serial: u64,
    /// The follow-up's place, if a copy has taken over from the message that started the group.
    #[serde(skip)]
    pub moved: Option<Moved>,
    /// No part below this index has a dead letter. `None` if no part has.
    #[serde(skip)]
    pub first_dead: Option<u32>,
    /// One of its parts is a follow-up too.
    #[serde(skip)]
    pub has_nested: bool,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moved {
    pub offset: Offset,
    /// Where the copy's body was published, which gives the job its ID.
    pub body: Offset,
}

/// An offset to which a follow-up has moved.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowUpCopy {
    /// The offset that names its group.
    pub origin: Offset,
    pub previous: Offset,
}

/// A deleted subscription that still has members. The next queue subscription of its name takes them over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deleted {
    pub topic: TopicId,
    pub name: Arc<str>,
}

/// A subscription with its names, by which rights are checked even after it has been deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueName {
    /// Its `GroupMembers::known_as`, as is every subscription ID in these tables.
    pub id: SubscriptionId,
    pub topic_id: TopicId,
    pub topic: Arc<str>,
    pub subscription: Arc<str>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartQueue {
    pub name: QueueName,
    /// False if only nested groups have parts in it.
    pub is_direct: bool,
}

/// The number of parts in each state.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    pub unfinished: u32,
    pub succeeded: u32,
    pub dead: u32,
    pub removed: u32,
    #[serde(skip)]
    pub repeating: u32,
    #[serde(skip)]
    pub left_out: u32,
}

/// An action that visits all parts of a group in steps. The follow-up is not judged meanwhile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cascade {
    Edit {
        kind: CascadeKind,
        /// The index of the next part.
        next: u32,
        rights: Rights,
        /// Empty if the history needs no name.
        operator: Arc<str>,
    },
    /// The group is forgotten, and its rows are being removed.
    Remove,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CascadeKind {
    Cancel,
    Redrive,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartId {
    pub group: GroupId,
    pub index: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    pub subscription: SubscriptionId,
    /// Empty if it names none.
    pub task: Arc<str>,
    pub state: PartState,
    pub offset: u64,
    /// Its row in `Groups::keys`.
    pub key: Option<u128>,
    /// Where its body was published, unless that is `offset`.
    pub body: Option<u64>,
    /// It has failed, and an operator has removed its dead letter or its history.
    pub is_erased: bool,
}

/// Snapshots depend on the order of the variants.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartState {
    Unfinished,
    /// It never counts as unfinished or failed again.
    Succeeded,
    /// It stays so when its dead letter goes.
    Dead,
    Removed,
    /// It has succeeded, and is running again. It shows as a success, but a waiting follow-up waits for it.
    Repeating,
    /// It was erased, and its follow-up has been retried since. It is neither counted nor listed.
    LeftOut,
}

/// The roles of a message in groups.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    pub is_follow_up: bool,
    pub part: Option<PartId>,
}

/// The topic and the offset of the part that has a key.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyHolder(pub TopicId, pub Offset);

/// The members of one subscription that have yet to be compared with their messages.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Review {
    pub topic: TopicId,
    pub from: u64,
    pub end: u64,
    /// The parts below this offset also lose their results.
    pub erased_below: u64,
}

impl Group {
    /// Returns the present offset of the follow-up.
    pub fn offset(&self, (_, origin): GroupId) -> u64 {
        self.moved.map_or(origin, |it| it.offset).0
    }

    /// Returns where the follow-up's present body was published.
    pub fn body(&self, (topic, origin): GroupId) -> (TopicId, Offset) {
        (topic, self.moved.map_or(origin, |it| it.body))
    }

    /// Notes a subscription with parts, and returns whether it is new to the group.
    pub fn note_queue(&mut self, name: &QueueName, is_direct: bool) -> bool {
        if let Some(known) = self.queues.iter_mut().find(|it| it.name.id == name.id) {
            known.is_direct |= is_direct;
            return false;
        }
        let name = name.clone();
        self.queues.push(PartQueue { name, is_direct });
        true
    }

    pub fn queue(&self, id: SubscriptionId) -> Option<&QueueName> {
        self.queues.iter().map(|it| &it.name).find(|it| it.id == id)
    }

    pub fn is_forgotten(&self) -> bool {
        matches!(self.cascade, Some(Cascade::Remove))
    }
}

impl Counts {
    pub fn of(&mut self, state: PartState) -> &mut u32 {
        match state {
            PartState::Unfinished => &mut self.unfinished,
            PartState::Succeeded => &mut self.succeeded,
            PartState::Dead => &mut self.dead,
            PartState::Removed => &mut self.removed,
            PartState::Repeating => &mut self.repeating,
            PartState::LeftOut => &mut self.left_out,
        }
    }

    /// Returns the number of parts that a follow-up waits for.
    pub fn open(self) -> u32 {
        self.unfinished + self.repeating
    }

    /// Returns the number of rows, which is the index of the next part.
    pub fn total(self) -> u32 {
        let ended = [self.succeeded, self.dead, self.removed, self.left_out];
        ended.into_iter().fold(self.open(), u32::saturating_add)
    }
}

impl Part {
    pub fn body(&self) -> Offset {
        Offset(self.body.unwrap_or(self.offset))
    }
}

impl PartState {
    pub fn is_open(self) -> bool {
        matches!(self, Self::Unfinished | Self::Repeating)
    }

    pub fn has_succeeded(self) -> bool {
        matches!(self, Self::Succeeded | Self::Repeating)
    }
}

impl Key for PartId {
    fn pack(self) -> u128 {
        let (topic, offset) = self.group;
        join(topic.0.into(), offset.0) << 32 | u128::from(self.index)
    }

    fn unpack(packed: u128) -> Self {
        Self { group: Key::unpack(packed >> 32), index: packed as u32 }
    }
}

impl Key for (SubscriptionId, u64) {
    fn pack(self) -> u128 {
        join(self.0.0.into(), self.1)
    }

    fn unpack(packed: u128) -> Self {
        let (id, offset) = split(packed);
        (SubscriptionId(id as u32), offset)
    }
}

/// Implements the encoding of a row as postcard.
macro_rules! in_postcard {
    () => {
        fn encode(&self, out: &mut Vec<u8>) {
            out.value(self);
        }

        fn decode(input: &mut Decoder<'_>) -> Option<Self> {
            input.value()
        }
    };
}

/// Appends the last fields of a row, unless they have their defaults.
fn encode_rest<T: Serialize + Default + PartialEq>(rest: &T, out: &mut Vec<u8>) {
    if *rest != T::default() {
        out.value(rest);
    }
}

fn decode_rest<'a, T: Deserialize<'a> + Default>(input: &mut Decoder<'a>) -> Option<T> {
    if input.0.is_empty() { Some(T::default()) } else { input.value() }
}

/// The memory of a text besides its bytes: the counts of an `Arc`, and the allocator's overhead.
const TEXT_BYTES: usize = 32;
/// An estimate of the memory of one scope.
const SCOPE_BYTES: usize = 128;

impl Row for Group {
    const PARTITION_ROWS: usize = 256;
    const MAY_BE_LARGE: bool = true;

    fn encode(&self, out: &mut Vec<u8>) {
        out.value(self);
        let counts = (self.counts.repeating, self.counts.left_out);
        encode_rest(&(counts, self.moved, self.first_dead, self.has_nested), out);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let (mut group, counts): (Self, _);
        group = input.value()?;
        (counts, group.moved, group.first_dead, group.has_nested) = decode_rest(input)?;
        (group.counts.repeating, group.counts.left_out) = counts;
        Some(group)
    }

    fn heap_bytes(&self) -> usize {
        let names = self.queues.iter().map(|it| &it.name).chain([&self.home]);
        let names = names.map(|it| it.topic.len() + it.subscription.len() + 2 * TEXT_BYTES);
        let cascade = match &self.cascade {
            Some(Cascade::Edit { rights, operator, .. }) => {
                rights.heap_bytes() + operator.len() + TEXT_BYTES
            }
            _ => 0,
        };
        size_of_val(&*self.queues) + names.sum::<usize>() + cascade
    }
}

impl Row for Part {
    const PARTITION_ROWS: usize = 1_024;

    fn encode(&self, out: &mut Vec<u8>) {
        out.number(self.subscription.0);
        out.text(&self.task);
        out.value(&self.state);
        out.fixed(self.offset);
        out.value(&self.key);
        encode_rest(&(self.body, self.is_erased), out);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let mut part = Self {
            subscription: SubscriptionId(input.number()?),
            task: shared_text(input.text()?),
            state: input.value()?,
            offset: input.fixed()?,
            key: input.value()?,
            body: None,
            is_erased: false,
        };
        (part.body, part.is_erased) = decode_rest(input)?;
        Some(part)
    }

    fn heap_bytes(&self) -> usize {
        self.task.len()
    }
}

impl Row for Link {
    in_postcard!();
}

impl Row for KeyHolder {
    const PARTITION_ROWS: usize = 1_024;
    const HAS_DIGEST_KEYS: bool = true;

    in_postcard!();
}

impl Row for FollowUpCopy {
    in_postcard!();
}

impl Row for Deleted {
    in_postcard!();

    fn heap_bytes(&self) -> usize {
        self.name.len() + TEXT_BYTES
    }
}

impl Row for Review {
    in_postcard!();
}

impl Row for Rights {
    in_postcard!();

    fn heap_bytes(&self) -> usize {
        self.0.allow.len() * SCOPE_BYTES
    }
}
