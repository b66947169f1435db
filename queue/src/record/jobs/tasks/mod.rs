//! The records of a queue of tasks. They need `Level::Tasks`.

mod level_4;

use millpond_protocol::control::LeaseName;
use millpond_protocol::rules::TaskRules;
use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId};
use serde::{Deserialize, Serialize};

pub use self::level_4::{TaskLimits, TaskPolicy, TaskRate};
use crate::record::{KeyHash, SortedMessage, tagged_fields};

/// A change to the tasks of one subscription.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskRecord {
    pub subscription: SubscriptionId,
    pub change: TaskChange,
}

/// Variants are only ever appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskChange {
    /// Level 4's form of [`Self::StateRules`].
    State { default_attempts: Option<u32>, policies: Vec<(String, TaskPolicy)> },
    /// Forgets all stated policies, because the workers have been replaced by ones that apply their own.
    Withdraw,
    /// The form of [`Self::ControlRules`] for the settings of level 4.
    Control { task: String, resets: bool, paused: Option<bool>, limits: TaskLimits },
    /// Like [`LaneRecord::Sort`](crate::record::LaneRecord::Sort), with the task of each entry.
    Sort { generation: Timestamp, messages: Vec<SortedMessage>, tasks: TaskNames },
    /// Gives the tasks of dead letters that were never sorted. The offsets rise, and are all those from `from` on.
    SortDead { from: Offset, offsets: Vec<Offset>, tasks: TaskNames },
    /// Takes ready jobs out of the lanes of their keys, because their tasks are held.
    SetAside { offsets: Vec<Offset> },
    /// Precedes the release of jobs that a worker cannot run, each with the worker's reason. They get their tokens back.
    Unrunnable { leases: Vec<(LeaseName, String)> },
    /// Stores the policies that workers have stated, and leaves those of other tasks. It makes the subscription a queue
    /// of tasks, and needs `Level::Outages`.
    StateRules { default_attempts: Option<u32>, policies: Vec<(String, StoredRules)> },
    /// An operator's change, in which `None` leaves a setting as it is. It makes the subscription a queue of tasks, and
    /// needs `Level::Outages`.
    ControlRules {
        task: String,
        /// Whether the settings return to the stated ones first.
        resets: bool,
        paused: Option<bool>,
        overrides: StoredRules,
    },
    /// The leader's conclusions from the outage errors so far. It needs `Level::Outages`.
    Pace { waits: OutageWaits, holds: Vec<Hold> },
    /// Adds messages to the task index of the queue's topic, or of its dead letters. It needs `Level::Outages`.
    Index(IndexedJobs),
}

/// The messages in `from..end` that a topic has held since before its task index began.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexedJobs {
    pub(crate) topic: TopicId,
    pub(crate) from: Offset,
    pub(crate) end: Offset,
    /// The label of each that may name a task.
    pub(crate) labels: Vec<(Offset, u64)>,
}

/// How long a job waits after an outage error, unless its backoff is longer.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutageWaits {
    /// The part of the time for which it has been failing.
    pub(crate) age_percent: u16,
    pub(crate) max_ms: u64,
    /// The largest part that is taken off at random.
    pub(crate) jitter_percent: u16,
}

/// Holds a task, or one of its fair keys, if the streak of failures that began at `since` still lasts.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    pub(crate) task: u16,
    pub(crate) key: Option<KeyHash>,
    pub(crate) since: Timestamp,
    pub(crate) jobs: HeldJobs,
}

/// The jobs for which any nack or timeout is an outage error.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum HeldJobs {
    #[default]
    None,
    /// Those that have had an outage error.
    Failing,
    All,
}

/// A task's settings, which are stored as tagged fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredRules(#[serde(with = "tagged_fields")] pub TaskRules);

/// The tasks of some messages, with each name stored once.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskNames {
    pub(crate) names: Vec<String>,
    /// For each message, an index into `names`.
    pub(crate) indexes: Vec<Option<u16>>,
}

impl TaskNames {
    /// Adds the task of the next message. A step has too few messages for the index to overflow.
    pub(crate) fn push(&mut self, name: Option<&str>) {
        let index = name.map(|name| {
            let known = self.names.iter().position(|known| known == name);
            known.unwrap_or_else(|| {
                self.names.push(name.to_owned());
                self.names.len() - 1
            }) as u16
        });
        self.indexes.push(index);
    }

    /// Returns the task of each message.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Option<&str>> {
        let name = |index: &Option<u16>| Some(self.names.get(usize::from((*index)?))?.as_str());
        self.indexes.iter().map(name)
    }
}
