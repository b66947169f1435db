//! Proposes the steps of plain redrives and move tasks below `Level::Causes`. Each has at most one step pending.

use millpond_protocol::{Offset, SubscriptionId, Timestamp};

use crate::effect::Proposal;
use crate::limits::REDRIVE_SCAN_MAX;
use crate::queue::Queue;
use crate::record::{BulkActionRate, Record, SqsQueueRecord};
use crate::state::bulk_actions::action::BulkActionPace;
use crate::state::dead_letter::DeadLetterMatcher;
use crate::state::volatile::timers::Timer;

impl Queue {
    /// Proposes a redrive's next step. A redrive has at most one step pending.
    pub(super) fn on_redrive_timer(&mut self, key: u64, now: Timestamp, out: &mut Vec<Proposal>) {
        let Some(redrive) = self.bulk_actions.legacy.get(&key) else {
            return;
        };
        if redrive.finished || redrive.pace.proposed {
            return;
        }
        if redrive.pace.not_before > now {
            self.scheduler.timers.arm(Timer::BulkAction(key), redrive.pace.not_before);
            return;
        }
        let rate = BulkActionRate::per_second(redrive.rate_per_s);
        let max = BulkActionPace::step_max(rate);
        let max = max.min((redrive.total - redrive.done).try_into().unwrap_or(usize::MAX));
        let mut next = redrive.end;
        let mut letters = Vec::new();
        if let Some(topic) = self.topics.get(&redrive.topic) {
            let matcher = DeadLetterMatcher::new(
                &redrive.source_topic,
                &redrive.subscription,
                &redrive.filter,
            );
            let remaining = topic.dead_letters.range(redrive.next..redrive.end);
            for (scanned, (offset, letter)) in remaining.enumerate() {
                if letters.len() == max || scanned == REDRIVE_SCAN_MAX {
                    next = offset;
                    break;
                }
                if matcher.matches(offset, &letter) && self.is_redrivable(topic, offset) {
                    letters.push(Offset(offset));
                }
            }
        }
        let Some(redrive) = self.bulk_actions.legacy.get_mut(&key) else {
            return;
        };
        redrive.pace.begin(now);
        redrive.pace.charge(letters.len(), rate);
        out.push(Proposal::Log(Record::RedriveStep {
            bulk_action: key,
            letters,
            next: Offset(next),
        }));
    }

    pub(super) fn on_move_timer(
        &mut self,
        id: SubscriptionId,
        now: Timestamp,
        out: &mut Vec<Proposal>,
    ) {
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let running = sub.sqs_queue.running_move();
        let Some(task) = running.filter(|task| !task.pace.proposed) else {
            return;
        };
        if task.pace.not_before > now {
            return self.scheduler.timers.arm(Timer::Move(id), task.pace.not_before);
        }
        let rate = BulkActionRate::per_second(task.view.rate_per_s);
        let max = BulkActionPace::step_max(rate);
        let mut offsets = Vec::new();
        let mut at = task.next;
        let end = task.end;
        for _ in 0..REDRIVE_SCAN_MAX {
            at = sub.next_unfinished(at);
            if at >= end || offsets.len() == max {
                break;
            }
            match sub.leases.get(at) {
                Some(run) => at = run.end,
                None => {
                    offsets.push(Offset(at));
                    at += 1;
                }
            }
        }
        let task = sub.sqs_queue.running_move().expect("it was found above");
        task.pace.begin(now);
        task.pace.charge(offsets.len(), rate);
        let step = SqsQueueRecord::MoveStep {
            subscription: id,
            task: task.view.id,
            offsets,
            next: Offset(at),
        };
        out.push(Proposal::Log(Record::SqsQueue(Box::new(step))));
    }
}
