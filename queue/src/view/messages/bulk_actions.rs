//! The progress of bulk actions, also in the forms that redrives and SQS move tasks have.

use millpond_protocol::call::{BulkActionStatus, ListBulkActions, ListRedrives, RedriveStatus};

use crate::queue::Queue;
use crate::state::bulk_actions::action::BulkAction;
use crate::state::bulk_actions::table::FINISHED_BULK_ACTIONS_MAX;

impl Queue {
    /// Returns the bulk actions that match the filter, oldest first.
    #[must_use]
    pub fn list_bulk_actions(&self, filter: &ListBulkActions) -> Vec<BulkActionStatus> {
        let is_wanted = |(_, BulkAction { plan, .. }): &(&u64, &BulkAction)| {
            filter.topic.as_ref().is_none_or(|topic| *topic == plan.topic)
                && (filter.subscription.is_none() || filter.subscription == plan.subscription)
        };
        let all = self.bulk_actions.all.iter();
        // Every SQS queue remembers its own move tasks, which together could be too many for one reply.
        let (ended_moves, others): (Vec<_>, Vec<_>) = all
            .filter(is_wanted)
            .partition(|(_, action)| action.task.is_some() && !action.is_running());
        let listed = ended_moves.into_iter().rev().take(FINISHED_BULK_ACTIONS_MAX).chain(others);
        let mut statuses = Vec::from_iter(listed.map(|(key, action)| action.status(*key)));
        statuses.sort_by_key(|status| status.job);
        statuses
    }

    /// Returns the redrives that match the filter, oldest first.
    #[must_use]
    pub fn list_redrives(&self, filter: &ListRedrives) -> Vec<RedriveStatus> {
        let topic = filter.topic.clone();
        let subscription = filter.subscription.clone();
        let bulk_actions = self.list_bulk_actions(&ListBulkActions { topic, subscription });
        bulk_actions.into_iter().filter_map(as_redrive).collect()
    }
}

fn as_redrive(status: BulkActionStatus) -> Option<RedriveStatus> {
    let mut redrive = RedriveStatus::default();
    let view = status.redrive_view();
    (redrive.job, redrive.target) = (status.job, status.edit.action.redrive_target()?);
    (redrive.topic, redrive.subscription) = (status.topic, status.subscription?);
    redrive.rate_per_s = status.rate_per_s;
    redrive.rate_per_hour = status.rate_per_hour;
    redrive.rate_per_day = status.rate_per_day;
    redrive.total = view.total;
    redrive.done = view.done;
    redrive.finished = view.finished;
    redrive.cancelled = view.cancelled;
    Some(redrive)
}
