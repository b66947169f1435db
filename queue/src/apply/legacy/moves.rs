//! Move tasks below `Level::Causes`, which are stored in their subscription instead of as bulk
//! actions.

use millpond_protocol::{Offset, SubscriptionId};

use crate::effect::{Applied, Effect};
use crate::limits::MOVE_TASKS_MAX;
use crate::queue::{Queue, RecordMeta};
use crate::state::dirty;
use crate::state::subscription::sqs_queue::{MoveState, MoveTask, MoveView};

impl Queue {
    /// Turns the move tasks into bulk actions.
    pub(in crate::apply) fn legacy_upgrade_moves(&mut self) {
        let subs = self.subscriptions.iter_mut();
        let tasks =
            subs.flat_map(|(id, sub)| sub.sqs_queue.moves.drain(..).map(|task| (*id, task)));
        for (id, task) in Vec::from_iter(tasks) {
            self.dirty.mark(dirty::sqs_queue(id, 0));
            self.add_move(id, task);
        }
    }

    pub(in crate::apply) fn legacy_add_move(&mut self, id: SubscriptionId, task: MoveTask) {
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let moves = &mut sub.sqs_queue.moves;
        if moves.len() >= MOVE_TASKS_MAX {
            moves.remove(0);
        }
        moves.push(task);
        self.dirty.mark(dirty::sqs_queue(id, 0));
    }

    pub(in crate::apply) fn legacy_cancel_move(
        &mut self,
        id: SubscriptionId,
        task: u64,
    ) -> Option<MoveView> {
        let task = self.running_move(id, task)?;
        task.view.state = MoveState::Cancelled;
        let view = task.view.clone();
        self.dirty.mark(dirty::sqs_queue(id, 0));
        Some(view)
    }

    pub(in crate::apply) fn legacy_move_step(
        &mut self,
        at: RecordMeta,
        id: SubscriptionId,
        task: u64,
        offsets: &[Offset],
        next: Offset,
        out: &mut Vec<Effect>,
    ) -> Applied {
        let Some(destination) = self.running_move(id, task).map(|task| task.destination) else {
            return Applied::Done;
        };
        let mut moved = 0;
        let mut failure = None;
        for offset in offsets {
            match self.move_one(at, id, offset.0, destination, out) {
                Ok(is_moved) => moved += u64::from(is_moved),
                Err(reason) => {
                    failure = Some(reason);
                    break;
                }
            }
        }
        self.stats.counters.redriven += moved;
        // Other messages may have been blocked by the retry entries of the moved ones.
        self.wake(id);
        if let Some(task) = self.running_move(id, task) {
            task.view.moved += moved;
            task.next = task.next.max(next.0);
            match failure {
                Some(reason) => task.view.state = MoveState::Failed(reason.to_owned()),
                None if task.next >= task.end => task.view.state = MoveState::Completed,
                None => {}
            }
        }
        self.dirty.mark(dirty::sqs_queue(id, 0));
        Applied::Done
    }

    fn running_move(&mut self, id: SubscriptionId, task: u64) -> Option<&mut MoveTask> {
        let running = self.subscriptions.get_mut(&id)?.sqs_queue.running_move();
        running.filter(|running| running.view.id == task)
    }
}
