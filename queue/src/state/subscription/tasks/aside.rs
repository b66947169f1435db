//! The order of the jobs that are set aside.
//!
//! ```text
//! task (11 bits) | rank (4) | kind (1) | key (59) | place (53)
//! ```
//!
//! The place is an untried job's offset, or a retry's ticket, so that a job which fails again goes behind the other retries.
//! The entries that differ only in their places are a *group*. Dispatch serves a task's groups in turn, so keys keep
//! their shares.

use std::ops::RangeInclusive;

use super::{JobKind, TaskId};
use crate::record::KeyHash;
use crate::state::subscription::lanes::{Member, Stage, Turn};
use crate::table::Key;

const KEY_SHIFT: u32 = 53;
const KIND_SHIFT: u32 = KEY_SHIFT + KeyHash::BITS;
const RANK_SHIFT: u32 = KIND_SHIFT + 1;
const TASK_SHIFT: u32 = RANK_SHIFT + 4;

const _: () = assert!(TASK_SHIFT + TaskId::BITS == u128::BITS);

#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct AsideKey(u128);

impl AsideKey {
    /// Returns `None` unless `stage` is an aside stage.
    pub fn of(offset: u64, member: Member, stage: Stage) -> Option<Self> {
        let (Stage::Aside(ticket), lane) = (stage, member.lane()) else {
            return None;
        };
        Some(Self(
            u128::from(member.task().0) << TASK_SHIFT
                | u128::from(Turn::new(lane.priority, 0, 0).rank) << RANK_SHIFT
                | u128::from(ticket.is_some()) << KIND_SHIFT
                | u128::from(lane.key.0) << KEY_SHIFT
                | u128::from(ticket.unwrap_or(offset)),
        ))
    }

    /// Returns all keys that the jobs of a task can have.
    pub fn of_task(id: TaskId) -> RangeInclusive<Self> {
        Self(u128::from(id.0) << TASK_SHIFT).sharing(TASK_SHIFT)
    }

    pub fn task(self) -> TaskId {
        TaskId((self.0 >> TASK_SHIFT) as u16)
    }

    pub fn rank(self) -> u8 {
        (self.0 >> RANK_SHIFT & 0xf) as u8
    }

    pub fn kind(self) -> JobKind {
        match self.0 >> KIND_SHIFT & 1 {
            0 => JobKind::Untried,
            _ => JobKind::Tried,
        }
    }

    pub fn key(self) -> KeyHash {
        KeyHash((self.0 >> KEY_SHIFT) as u64 & ((1 << KeyHash::BITS) - 1))
    }

    pub fn place(self) -> u64 {
        self.0 as u64 & ((1 << KEY_SHIFT) - 1)
    }

    /// Returns the keys that have the same task, rank and kind.
    pub fn of_same_kind(self) -> RangeInclusive<Self> {
        self.sharing(KIND_SHIFT)
    }

    pub fn group(self) -> RangeInclusive<Self> {
        self.sharing(KEY_SHIFT)
    }

    /// Returns the key of another place in its group.
    pub fn at(self, place: u64) -> Self {
        Self(self.group().start().0 | u128::from(place))
    }

    /// Returns the key that follows it. No task has the highest number, so there is one.
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    fn sharing(self, shift: u32) -> RangeInclusive<Self> {
        let low_bits = (1 << shift) - 1;
        Self(self.0 & !low_bits)..=Self(self.0 | low_bits)
    }
}

impl Key for AsideKey {
    fn pack(self) -> u128 {
        self.0
    }

    fn unpack(packed: u128) -> Self {
        Self(packed)
    }
}
