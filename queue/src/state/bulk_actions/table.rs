//! The running bulk actions and the latest finished ones, by number.

use std::collections::BTreeMap;

use millpond_protocol::{SubscriptionId, Timestamp};

use super::action::{BulkAction, MoveDetails, Pool};
use super::legacy::Redrive;

/// The number of finished bulk actions of a pool whose status is kept.
pub const FINISHED_BULK_ACTIONS_MAX: usize = 64;
/// Maximum number of bulk actions of a pool that run at once.
pub const RUNNING_BULK_ACTIONS_MAX: usize = 64;

#[derive(Debug, Default)]
pub struct BulkActions {
    pub all: BTreeMap<u64, BulkAction>,
    /// Empty from `Level::Causes` on.
    pub legacy: BTreeMap<u64, Redrive>,
    /// The number of the latest bulk action.
    pub next: u64,
}

/// A bulk action as snapshots store it from `Level::Causes` on: with its number, `counted` and `task`.
pub type StoredBulkAction = (u64, BulkAction, u64, Option<MoveDetails>);

impl BulkActions {
    pub fn restore(&mut self, stored: Vec<StoredBulkAction>, times: BTreeMap<u64, Timestamp>) {
        let whole = |(key, action, counted, task)| {
            (key, BulkAction { counted, task, resumes_at: times.get(&key).copied(), ..action })
        };
        self.all = stored.into_iter().map(whole).collect();
    }

    pub fn stored(&self) -> impl Iterator<Item = StoredBulkAction> {
        self.all
            .iter()
            .map(|(key, action)| (*key, action.clone(), action.counted, action.task.clone()))
    }

    /// Returns the `resumes_at` of the bulk actions that have one. If there are any, snapshots store them after the
    /// bulk actions.
    pub fn resumption_times(&self) -> BTreeMap<u64, Timestamp> {
        let all = self.all.iter();
        all.filter_map(|(key, action)| Some((*key, action.resumes_at?))).collect()
    }

    pub fn running(&self) -> impl Iterator<Item = (u64, &BulkAction)> {
        let all = self.all.iter().map(|(key, action)| (*key, action));
        all.filter(|(_, action)| action.is_running())
    }

    /// Returns the move tasks of a subscription, newest first. Only the first may be running.
    pub fn moves(&self, id: SubscriptionId) -> impl Iterator<Item = (u64, &BulkAction)> {
        let all = self.all.iter().rev().map(|(key, action)| (*key, action));
        all.filter(move |(_, action)| action.pool() == Pool::Moves(id))
    }
}
