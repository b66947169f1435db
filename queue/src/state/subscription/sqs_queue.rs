//! The state that a subscription has as an SQS queue: its labels and its move tasks. Snapshots store it as it is.

use std::collections::BTreeMap;
use std::sync::Arc;

use millpond_protocol::{Timestamp, TopicId};
use serde::{Deserialize, Serialize};

use crate::state::bulk_actions::action::BulkAction;

/// Text that an API stores with a subscription, by key. The queue's rules never depend on it.
pub type Labels = BTreeMap<String, String>;

/// The prefix of a label that names a setting which is stored but has no effect. The broker's status warns of it.
pub const UNENFORCED_PREFIX: &str = "unenforced:";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SqsQueue {
    pub labels: Arc<Labels>,
    /// When the settings last changed; `None` if they have not since the subscription was created.
    pub changed_at: Option<Timestamp>,
    /// The latest move tasks, oldest first. Only the last one may be running. From `Level::Causes` on they are bulk
    /// actions, and this is empty.
    pub moves: Vec<MoveTask>,
}

/// A task that moves the waiting messages of a subscription elsewhere, in small steps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveTask {
    pub view: MoveView,
    /// `None` returns each dead letter to where it failed.
    pub destination: Option<TopicId>,
    /// The next offset to examine, and the end of the task's range.
    pub next: u64,
    pub end: u64,
}

/// A move task and its progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveView {
    /// Unique among all tasks of the broker.
    pub id: u64,
    /// The name of the destination topic, if one was given.
    pub destination: Option<String>,
    pub rate_per_s: Option<u32>,
    pub started_at: Timestamp,
    /// The number of messages that were waiting at the start.
    pub total: u64,
    pub moved: u64,
    pub state: MoveState,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveState {
    Running,
    Completed,
    Cancelled,
    /// The task stopped at a message that has nowhere to go. That message and later ones stay where they are.
    Failed(String),
}

impl MoveView {
    /// Returns a bulk action as the SQS API shows it, if it is a move task.
    pub(crate) fn of(action: &BulkAction) -> Option<Self> {
        let task = action.task.as_ref()?;
        Some(Self {
            id: task.started_at.0,
            destination: task.destination.as_ref().map(|(_, name)| name.clone()),
            rate_per_s: action.plan.rate.fields().0,
            started_at: task.started_at,
            total: action.counted,
            moved: action.changed,
            state: match &task.failure {
                Some(reason) => MoveState::Failed(reason.clone()),
                None if action.is_cancelled => MoveState::Cancelled,
                None if action.is_running() => MoveState::Running,
                None => MoveState::Completed,
            },
        })
    }
}

impl SqsQueue {
    pub fn running_move(&mut self) -> Option<&mut MoveTask> {
        let last = self.moves.last_mut();
        last.filter(|task| task.view.state == MoveState::Running)
    }
}

/// Returns the total size of the keys and values.
pub fn label_bytes(labels: &Labels) -> usize {
    labels.iter().map(|(key, value)| key.len() + value.len()).sum()
}
