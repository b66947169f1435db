//! The events of a subscription with a filter, order by key, fair sharing or priorities. At most one subscription of a
//! history has those.

use super::SubNo;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LaneEvent {
    /// The subscription is created with these rules. This precedes its other events.
    Rules(LaneRules),
    /// The message at this offset does not match the filter, or was gone before its headers could be read.
    MayBeFiltered { sub: SubNo, offset: u64 },
    /// The unfinished and dead messages after a commit or a recovery, by offset. It precedes that commit's deliveries.
    Applied(Vec<LaneMessage>),
    /// The same, when every record had been applied and dispatch had nothing to do.
    Idle(Vec<LaneMessage>),
}

#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct LaneRules {
    pub sub: SubNo,
    pub is_ordered: bool,
    pub blocks_on_dead: bool,
    /// Some clients take visibility timeouts, and so may get several messages of an ordered key at once.
    pub has_batches: bool,
    pub key_leases_max: Option<usize>,
}

/// The meaning of a message's key and headers under the subscription's rules, worked out without the broker.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct LaneLabel {
    /// `None` if it has no key, or if the rules ignore keys.
    pub key: Option<u8>,
    /// The same for all messages if the rules ignore priorities.
    pub priority: u8,
    pub is_excluded: bool,
}

#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct LaneMessage {
    pub offset: u64,
    pub label: LaneLabel,
    pub state: LaneState,
    /// It has a retry or a delay.
    pub has_due_time: bool,
    pub deliveries: u32,
    pub redrives: u32,
    pub is_unsorted: bool,
    /// It has expired or must be isolated, so that priority and fairness do not apply to it.
    pub is_set_apart: bool,
    /// It waits for a reason other than its lane, such as its due time or a lack of credit.
    pub has_other_reason: bool,
}

#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum LaneState {
    #[default]
    Waiting,
    Leased,
    Dead,
}
