//! Reports the progress of bulk actions, which `apply` returns in its responses.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use millpond_protocol::call::BulkActionStatus;
use millpond_protocol::control::RedriveView;
use millpond_protocol::{SubscriptionId, WireError};

use crate::limits::MOVE_TASKS_MAX;
use crate::queue::Queue;
use crate::rules::errors::unknown_bulk_action;
use crate::state::subscription::sqs_queue::MoveView;

impl Queue {
    /// Returns the progress of a bulk action.
    ///
    /// # Errors
    /// Fails if there is no such bulk action.
    pub fn bulk_action_status(&self, number: u64) -> Result<BulkActionStatus, WireError> {
        let legacy =
            || Some(self.bulk_actions.legacy.get(&number)?.to_bulk_action().status(number));
        let status = self.bulk_actions.all.get(&number).map(|found| found.status(number));
        status.or_else(legacy).ok_or_else(|| unknown_bulk_action(number))
    }

    /// Returns the progress of a redrive.
    #[must_use]
    pub fn redrive_view(&self, number: u64) -> Option<RedriveView> {
        let status = self.bulk_action_status(number).ok()?;
        status.edit.action.redrive_target().map(|_| status.redrive_view())
    }

    /// Returns a subscription's latest move tasks, newest first.
    #[must_use]
    pub fn moves(&self, id: SubscriptionId) -> Vec<MoveView> {
        let sub = self.subscriptions.get(&id).into_iter();
        let legacy = sub.flat_map(|sub| &sub.sqs_queue.moves).rev();
        let tasks = self.bulk_actions.moves(id).filter_map(|(_, action)| MoveView::of(action));
        tasks.chain(legacy.map(|task| task.view.clone())).take(MOVE_TASKS_MAX).collect()
    }
}
