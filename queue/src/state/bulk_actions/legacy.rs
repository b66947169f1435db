//! The state of a plain redrive below `Level::Causes`. Raising the level turns it into a [`BulkAction`].

use std::sync::Arc;

use millpond_protocol::TopicId;
use millpond_protocol::control::{DeadFilter, RedriveTarget, RedriveView};
use serde::{Deserialize, Serialize};

use super::action::BulkAction;
use crate::record::{BulkActionPlan, BulkActionRate, Change};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redrive {
    pub topic: TopicId,
    pub source_topic: Arc<str>,
    pub subscription: Arc<str>,
    pub filter: DeadFilter,
    pub rate_per_s: Option<u32>,
    pub target: RedriveTarget,
    /// The offset of the next dead letter to examine, and the end of the redrive's range.
    pub next: u64,
    pub end: u64,
    pub total: u64,
    pub done: u64,
    pub finished: bool,
    pub cancelled: bool,
}

impl Redrive {
    pub fn view(&self, number: u64) -> RedriveView {
        RedriveView {
            job: number,
            total: self.total,
            done: self.done,
            finished: self.finished,
            cancelled: self.cancelled,
        }
    }

    /// Returns the bulk action that goes on where this one is.
    pub fn to_bulk_action(&self) -> BulkAction {
        let change = Change::Redrive(self.target);
        let rate = BulkActionRate::per_second(self.rate_per_s);
        let plan = BulkActionPlan::for_dead_letters(
            self.topic,
            &self.source_topic,
            &self.subscription,
            &self.filter,
            change,
            rate,
        );
        let mut action = BulkAction::new(plan, self.next.min(self.end)..self.end);
        action.counted = self.total;
        action.changed = self.done;
        action.is_cancelled = self.cancelled;
        if self.finished && !self.cancelled {
            action.skip_rest();
        }
        action
    }
}
