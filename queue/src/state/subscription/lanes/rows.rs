//! The rows of the lane tables and their encodings, which are part of the snapshot format.

use millpond_protocol::Timestamp;
use serde::{Deserialize, Serialize};

use super::line::Line;
use crate::record::{KeyHash, LaneId, PRIORITIES};
use crate::state::subscription::tasks::TaskId;
use crate::table::codec::{Decoder, Encoder, join, split};
use crate::table::{Key, Row};

/// A sorted, unfinished message.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The id of its lane's main line.
    line: u64,
    /// The number of the stage in the lowest three bits, its ticket above them, and the task in the highest.
    stage: u64,
}

impl Member {
    pub fn new(lane: LaneId, task: TaskId, stage: Stage) -> Self {
        let stage = match stage {
            Stage::New => 0,
            Stage::Due(ticket) => ticket << 3 | DUE,
            Stage::Delayed => 2,
            Stage::Backoff => 3,
            Stage::Isolated => 4,
            Stage::Leased => 5,
            Stage::Aside(None) => 6,
            Stage::Aside(Some(ticket)) => ticket << 3 | ASIDE_RETRY,
        };
        let line = lane.lines().0;
        let stage = stage | u64::from(task.0) << TASK_SHIFT;
        Self { line, stage }
    }

    pub fn lane(self) -> LaneId {
        lane_of(self.line)
    }

    pub fn task(self) -> TaskId {
        TaskId((self.stage >> TASK_SHIFT) as u16)
    }

    pub fn stage(self) -> Stage {
        let ticket = (self.stage % (1 << TASK_SHIFT)) >> 3;
        match self.stage & 7 {
            0 => Stage::New,
            DUE => Stage::Due(ticket),
            2 => Stage::Delayed,
            3 => Stage::Backoff,
            4 => Stage::Isolated,
            5 => Stage::Leased,
            6 => Stage::Aside(None),
            _ => Stage::Aside(Some(ticket)),
        }
    }
}

const DUE: u64 = 1;
const ASIDE_RETRY: u64 = 7;
const TASK_SHIFT: u32 = u64::BITS - TaskId::BITS;

fn lane_of(line: u64) -> LaneId {
    LaneId { key: KeyHash(line >> 5), priority: (line >> 1 & 0xf) as u8 }
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Ready for its first delivery.
    New,
    /// A due retry. The ticket orders the retries of a lane.
    Due(u64),
    /// Its first delay has not ended.
    Delayed,
    /// A retry that has not been found due.
    Backoff,
    /// A retry that must be delivered in isolation, which dispatch finds by another index, or a job that is held
    /// for another with its coalesce key.
    Isolated,
    Leased,
    /// It is ready, but its task was held when dispatch reached it. A retry keeps its ticket.
    /// See `dispatch/ready/lanes/aside.rs`.
    Aside(Option<u64>),
}

impl Stage {
    pub fn is_ready(self) -> bool {
        matches!(self, Self::New | Self::Due(_))
    }
}

/// A key that has members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRow {
    pub members: u64,
    pub leases: u32,
    /// In key order, the message that was leased first among the unfinished ones.
    pub holder: Option<u64>,
    /// The member that entered last, from which a listing can read the key itself.
    pub newest: u64,
    /// The lanes that have a message in a line. There is at most one for each priority.
    pub lanes: Vec<Lane>,
}

impl KeyRow {
    pub fn lane(&self, priority: u8) -> Option<&Lane> {
        self.lanes.iter().find(|lane| lane.priority == priority)
    }

    /// Returns the lane of a priority, which is added if it is missing.
    pub fn lane_mut(&mut self, priority: u8) -> &mut Lane {
        let found = self.lanes.iter().position(|lane| lane.priority == priority);
        let at = found.unwrap_or_else(|| {
            self.lanes.reserve_exact(1);
            self.lanes.push(Lane { priority, ..Lane::default() });
            self.lanes.len() - 1
        });
        &mut self.lanes[at]
    }

    pub fn lines(&self) -> impl Iterator<Item = &Line> {
        let lanes = self.lanes.iter();
        lanes.flat_map(|lane| [&lane.main, &lane.retries])
    }

    /// Returns the turns of its lanes, in no particular order, each with its lane.
    pub fn turns(&self) -> impl Iterator<Item = (Turn, &Lane)> + Clone {
        let lanes = self.lanes.iter();
        lanes.filter_map(|lane| Some((Turn::new(lane.priority, self.leases, lane.ticket?), lane)))
    }

    /// Returns the message that an ordered key delivers next.
    pub fn next_in_order(&self) -> Option<u64> {
        self.holder.or(self.lanes.first()?.main.first())
    }
}

/// The messages of one key and priority that wait in line.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lane {
    pub priority: u8,
    /// Set while the lane has a turn.
    pub ticket: Option<u64>,
    /// Whether a retry goes next, if both lines have messages.
    pub is_retry_next: bool,
    /// By offset: all members of an ordered lane, or else the new ones.
    pub main: Line,
    /// By ticket: the due retries of a lane that is not ordered.
    pub retries: Line,
}

impl Lane {
    pub fn is_empty(&self) -> bool {
        self.main.is_empty() && self.retries.is_empty()
    }
}

/// A lane's place among those that can be served. The lowest goes first.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Turn {
    /// 0 for the highest priority.
    pub rank: u8,
    /// The leases of the lane's key, over all priorities.
    pub leases: u32,
    pub ticket: u64,
}

impl Turn {
    pub fn new(priority: u8, leases: u32, ticket: u64) -> Self {
        Self { rank: flip(priority), leases, ticket }
    }

    /// Returns a turn before all others of this rank.
    pub fn first_of(rank: u8) -> Self {
        Self { rank, ..Self::default() }
    }

    pub fn priority(self) -> u8 {
        flip(self.rank)
    }
}

fn flip(level: u8) -> u8 {
    (PRIORITIES as u8 - 1).saturating_sub(level)
}

/// The part of a subscription's lanes that is not in a table.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// No retry up to this (due time, offset) is in backoff.
    pub woken_to: (Timestamp, u64),
    pub next_ticket: u64,
    /// The number of messages in the lines of lanes that are not ordered.
    pub unordered_ready: u64,
    /// The number of members of each priority.
    pub members: [u64; PRIORITIES],
    /// From this offset on, every redriven message below the ack floor is a straggler, and has no row for that.
    /// Snapshots store it apart from the other fields.
    #[serde(skip)]
    pub unlisted_from: Option<u64>,
}

impl Key for Turn {
    fn pack(self) -> u128 {
        let high = u64::from(self.rank) << 32 | u64::from(self.leases);
        join(high, self.ticket)
    }

    fn unpack(packed: u128) -> Self {
        let (high, ticket) = split(packed);
        Self { rank: (high >> 32) as u8, leases: high as u32, ticket }
    }
}

impl Key for KeyHash {
    fn pack(self) -> u128 {
        self.0.into()
    }

    fn unpack(packed: u128) -> Self {
        Self(split(packed).1)
    }
}

impl Key for (KeyHash, u64) {
    fn pack(self) -> u128 {
        join(self.0.0, self.1)
    }

    fn unpack(packed: u128) -> Self {
        let (key, offset) = split(packed);
        (KeyHash(key), offset)
    }
}

impl Row for KeyHash {
    fn encode(&self, out: &mut Vec<u8>) {
        out.fixed(self.0);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        input.fixed().map(Self)
    }
}

impl Row for LaneId {
    fn encode(&self, out: &mut Vec<u8>) {
        out.fixed(self.lines().0);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let lane = lane_of(input.fixed()?);
        lane.is_valid().then_some(lane)
    }
}

impl Row for Member {
    fn encode(&self, out: &mut Vec<u8>) {
        out.number(self.stage & 7 | u64::from(self.task().0) << 3);
        if let Stage::Due(ticket) | Stage::Aside(Some(ticket)) = self.stage() {
            out.number(ticket);
        }
        out.fixed(self.line);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let head = input.number::<u64>().filter(|head| head >> 3 >> TaskId::BITS == 0)?;
        let ticket = match head & 7 {
            DUE | ASIDE_RETRY => input.number::<u64>().filter(|it| it >> (TASK_SHIFT - 3) == 0)?,
            _ => 0,
        };
        let stage = head >> 3 << TASK_SHIFT | ticket << 3 | head & 7;
        let (line, _) = <LaneId as Row>::decode(input)?.lines();
        Some(Self { line, stage })
    }
}

/// The fields in postcard, followed by the blocks of every line if any line has some.
impl Row for KeyRow {
    const PARTITION_ROWS: usize = 512;

    fn encode(&self, out: &mut Vec<u8>) {
        out.value(self);
        if self.lines().any(Line::has_blocks) {
            self.lines().for_each(|line| line.encode_blocks(out));
        }
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let is_valid = |lane: &Lane| usize::from(lane.priority) < PRIORITIES;
        let mut row: Self = input.value()?;
        if !input.0.is_empty() {
            for lane in &mut row.lanes {
                lane.main.decode_blocks(input)?;
                lane.retries.decode_blocks(input)?;
            }
        }
        row.lanes.iter().all(is_valid).then_some(row)
    }

    fn heap_bytes(&self) -> usize {
        self.lanes.capacity() * size_of::<Lane>()
            + self.lines().map(Line::heap_bytes).sum::<usize>()
    }
}
