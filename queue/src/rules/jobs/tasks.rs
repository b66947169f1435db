//! Decides whether a subscription can be a queue of tasks, and whether it has room for more tasks.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use millpond_protocol::{ErrorCode, SubscriptionId, Timestamp, WireError};

use crate::level::Level;
use crate::queue::Queue;
use crate::state::subscription::Subscription;
use crate::state::subscription::tasks::{
    Statement, TASK_ROWS_MAX, TASKS_MAX, TASKS_OF_QUEUE_MAX, Tasks,
};

impl Queue {
    /// Returns whether a subscription is a queue of tasks.
    #[must_use]
    pub fn has_tasks(&self, id: SubscriptionId) -> bool {
        self.subscriptions.task_queues().contains(&id)
    }

    /// Checks that a subscription is a queue of tasks, or can become one.
    pub(crate) fn check_task_queue(&self, id: SubscriptionId) -> Result<(), WireError> {
        let (code, text) = match self.subscriptions.get(&id) {
            None => {
                (ErrorCode::UnknownSubscription, "the subscription does not exist; create it first")
            }
            Some(sub) if !sub.is_queue() => (
                ErrorCode::WrongMode,
                "a stream subscription has no tasks; use a queue subscription",
            ),
            Some(_) => return Ok(()),
        };
        Err(WireError::new(code, text))
    }

    /// Checks that the tasks of a worker have rows, or can get them.
    pub(crate) fn check_room_for_tasks(
        &self,
        id: SubscriptionId,
        statement: &Statement,
        now: Timestamp,
    ) -> Result<(), WireError> {
        let tasks = self.subscriptions.get(&id).and_then(Subscription::tasks);
        let in_queue = TASKS_OF_QUEUE_MAX.saturating_sub(tasks.map_or(0, Tasks::name_count));
        let added = in_queue.min(self.free_task_rows());
        let rows = tasks.into_iter().flat_map(|tasks| tasks.rows().skip(1));
        let reused =
            rows.filter(|(_, it)| it.is_unused(now) && !statement.policies.contains_key(&it.name));
        let names = statement.policies.keys();
        let mut new = names.filter(|name| tasks.is_none_or(|it| it.id(name).is_none()));
        let first_without_room = new.nth(added + reused.count());
        first_without_room.map_or(Ok(()), |name| Err(no_room(name, self.task_rows_max())))
    }

    pub(crate) fn task_rows_max(&self) -> usize {
        if self.has_level(Level::Failures) { TASK_ROWS_MAX } else { TASKS_MAX }
    }

    pub(crate) fn free_task_rows(&self) -> usize {
        let rows = self.sum_of_task_queues(Tasks::name_count);
        self.task_rows_max().saturating_sub(rows)
    }

    pub(crate) fn sum_of_task_queues(&self, count: impl Fn(&Tasks) -> usize) -> usize {
        let queues = self.subscriptions.task_queues().iter();
        let queues = queues.filter_map(|id| self.subscriptions.get(id)?.tasks());
        queues.map(count).sum()
    }
}

pub(crate) fn no_room(name: &str, rows_max: usize) -> WireError {
    let text = format!(
        "there is no room for the task {name:?}: a queue may have {TASKS_OF_QUEUE_MAX} tasks, and a broker {rows_max}; \
         remove the jobs, dead letters and controls of this queue's unused tasks, or delete an unused queue"
    );
    WireError::new(ErrorCode::LimitReached, text)
}
