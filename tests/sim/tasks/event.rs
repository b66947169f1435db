//! The history of a queue of tasks, in the terms of the manual. Times are broker time, in microseconds.

use millpond_protocol::call::{MessageOutcome, PartCounts, PartState, SavedValue};
use millpond_protocol::control::{DeadReason, LeaseName};
use millpond_protocol::rules::SubscriptionRules;

use super::plan::TaskNo;
use super::policy::{Control, Policy};

/// A job's offset.
pub type JobNo = usize;

/// The options of one send.
#[derive(Copy, Clone, Debug, Default)]
pub struct SendOptions {
    pub task: TaskNo,
    /// The key for order and fair sharing.
    pub key: Option<u8>,
    pub coalesce_key: Option<u8>,
    pub priority: u8,
    pub attempts: Option<u32>,
    pub backoff_ms: Option<u64>,
    pub delay_ms: u64,
    pub debounce_ms: Option<u64>,
}

/// A job of the queue of tasks, or by its number a part in the idle queue.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    Job(JobNo),
    Idle(usize),
}

/// The role of one message of a request in its groups.
#[derive(Copy, Clone, Debug, Default)]
pub struct Role {
    /// Makes it a follow-up.
    pub wait: Option<Wait>,
    /// The position of its follow-up in the request.
    pub part_of: Option<usize>,
    pub joins: bool,
    pub part_key: Option<u8>,
    pub is_idle: bool,
}

#[derive(Copy, Clone, Debug)]
pub struct Wait {
    pub timeout_ms: u64,
    pub partial: bool,
}

/// A committed request that starts or grows groups.
#[derive(Clone, Debug)]
pub struct GroupRequest {
    /// The number of its first send.
    pub first: usize,
    pub acked: Option<JobNo>,
    /// Each message as its sender has asked for it, and where it was stored.
    pub members: Vec<(Role, Option<Place>)>,
}

#[derive(Clone, Debug)]
pub enum Event {
    /// The broker has started, or a leader epoch has begun.
    Restarted,
    /// The feature level has reached the newest one.
    Upgraded,
    /// The events since the last such event have shared a commit.
    Committed {
        is_sorted: bool,
    },
    Configured(Box<SubscriptionRules>),
    Stated(TaskNo, Policy),
    Controlled(TaskNo, Control),
    /// A seek or a replay has been applied.
    Replayed,
    /// A send has made a new job, or is a repeat of an existing one.
    Sent(JobNo, SendOptions),
    /// A dead letter has been resent, or redriven to its topic.
    Copied {
        original: JobNo,
    },
    /// An operator has asked to run a job now, or at another time.
    Hastened(JobNo),
    /// An operator has made a job a dead letter.
    GivenUp(JobNo),
    /// A job's dead letter has gone, and the job stays finished.
    Discarded(JobNo),
    Grouped(GroupRequest),
    /// The explanation of a part has changed.
    Explained(Place, PartFacts),
    /// The copy of a dead letter has been stored, and is to take its roles.
    Moved {
        from: JobNo,
        to: JobNo,
    },
    /// A cancel or a retry has named a follow-up, and left that as it was. `is_accepted` is unknown for a bulk action.
    PartsEdited {
        follow_up: JobNo,
        is_cancel: bool,
        is_accepted: bool,
    },
    /// A seek, a purge or a deletion has been applied, or a step of one.
    Reset,
    /// The counts of a follow-up have changed. It lists the parts with these indexes.
    Counted(JobNo, PartCounts, Vec<u64>),
    /// A follow-up has no counts any more. `is_kept` says whether it is unfinished, dead or in the history.
    Forgotten {
        follow_up: JobNo,
        is_kept: bool,
    },
    Saved {
        lease: LeaseName,
        value: SavedValue,
        is_accepted: bool,
    },
    Started {
        lease: LeaseName,
        attempt: u32,
        /// The time at which the job had become due, if it was waiting for a retry.
        due: Option<u64>,
        worker: String,
        until: u64,
        values: Vec<SavedValue>,
    },
    Renewed {
        lease: LeaseName,
        until: u64,
    },
    /// A worker has given up a lease, whether or not that was still valid.
    Settled(LeaseName),
    Succeeded(JobNo),
    Failed(LeaseName, Failure),
    /// A lease has been released, or has run out without a failure.
    Released {
        lease: LeaseName,
        /// The job has asked for a delay.
        is_own: bool,
    },
    Died(JobNo, DeadReason),
    Replaced {
        job: JobNo,
        by: JobNo,
    },
    /// A job has finished in another way. `is_asked` says whether an operator's command has asked for that.
    Removed {
        job: JobNo,
        outcome: Option<MessageOutcome>,
        is_asked: bool,
    },
    /// A finished job is unfinished again.
    Returned {
        job: JobNo,
        is_asked: bool,
        is_redrive: bool,
    },
}

/// A part, by its own explanation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartFacts {
    pub state: PartState,
    /// It is unfinished, even if it has succeeded before.
    pub is_open: bool,
    pub has_letter: bool,
    /// The result of its latest success.
    pub result: Option<String>,
}

impl PartFacts {
    pub const NEW: Self =
        Self { state: PartState::Unfinished, is_open: true, has_letter: false, result: None };

    /// Returns whether it has failed, and has no dead letter to retry.
    pub fn is_lost(&self) -> bool {
        matches!(self.state, PartState::Dead | PartState::Removed) && !self.has_letter
    }
}

#[derive(Copy, Clone, Debug)]
pub struct Failure {
    pub error: Error,
    /// The delay that the job has asked for.
    pub delay_ms: Option<u64>,
    /// The number of attempts that the job shows as used afterwards.
    pub attempts_used: u32,
    /// Its task showed an outage, before the failure or after it.
    pub is_task_held: bool,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Error {
    Ordinary,
    Outage,
    Timeout,
    Rejected,
}

impl Place {
    pub fn job(self) -> Option<JobNo> {
        match self {
            Self::Job(job) => Some(job),
            Self::Idle(_) => None,
        }
    }
}

pub fn job_of(lease: LeaseName) -> JobNo {
    lease.offset.0 as JobNo
}
