//! Plain redrives below `Level::Causes`, which had a cursor and rules of their own.

use std::sync::Arc;

use millpond_protocol::{ErrorCode, Offset};

use crate::apply::bulk_actions::RedriveRequest;
use crate::apply::unknown_topic;
use crate::effect::{Applied, Effect};
use crate::level::Level;
use crate::queue::{Queue, RecordMeta};
use crate::record::LetterCounts;
use crate::state::bulk_actions::action::BulkActionPace;
use crate::state::bulk_actions::legacy::Redrive;
use crate::state::bulk_actions::table::{FINISHED_BULK_ACTIONS_MAX, RUNNING_BULK_ACTIONS_MAX};
use crate::state::dead_letter::DeadLetterMatcher;
use crate::state::dirty;
use crate::state::volatile::timers::Timer;

impl Queue {
    /// Turns the redrives into bulk actions, under the same numbers. They go on as after a startup.
    pub(in crate::apply) fn legacy_upgrade_redrives(&mut self) {
        for (key, redrive) in std::mem::take(&mut self.bulk_actions.legacy) {
            let mut action = redrive.to_bulk_action();
            if action.is_running() {
                action.pace = BulkActionPace::resumed(action.plan.rate, self.last);
                self.scheduler.timers.arm(Timer::BulkAction(key), action.pace.not_before);
            }
            self.bulk_actions.all.insert(key, action);
        }
        self.dirty.mark(dirty::LEGACY_REDRIVES);
        self.dirty.mark(dirty::BULK_ACTIONS);
    }

    pub(in crate::apply) fn legacy_redrive(
        &mut self,
        request: RedriveRequest<'_>,
        counts: Option<LetterCounts>,
    ) -> Applied {
        let RedriveRequest { topic, source_topic, subscription, filter, rate_per_s, target } =
            request;
        let Some(dead) = self.topics.get(&topic) else {
            return unknown_topic();
        };
        if self.running_redrives() >= RUNNING_BULK_ACTIONS_MAX {
            let message = format!(
                "the limit of {RUNNING_BULK_ACTIONS_MAX} concurrent redrives is reached; wait for one or cancel one"
            );
            return Applied::error(ErrorCode::LimitReached, message);
        }
        let matcher = DeadLetterMatcher::new(source_topic, subscription, filter);
        let LetterCounts { matching, redrivable } =
            counts.unwrap_or_else(|| self.count_letters(dead, &matcher));
        // The part of its total that a redrive does not return is reported as skipped.
        let total = if self.has_level(Level::Accounting) { matching } else { redrivable };
        let mut redrive = Redrive {
            topic,
            source_topic: Arc::from(source_topic),
            subscription: Arc::from(subscription),
            filter: filter.clone(),
            rate_per_s: rate_per_s.filter(|rate| *rate > 0),
            target,
            next: dead.first,
            end: dead.next,
            total: total.min(filter.limit.unwrap_or(u64::MAX)),
            done: 0,
            finished: false,
            cancelled: false,
        };
        redrive.finished = redrive.total == 0 || redrivable == 0;
        self.bulk_actions.next += 1;
        let key = self.bulk_actions.next;
        let view = redrive.view(key);
        self.bulk_actions.legacy.insert(key, redrive);
        self.forget_redrives();
        self.dirty.mark(dirty::LEGACY_REDRIVES);
        Applied::Redrive(view)
    }

    pub(in crate::apply) fn legacy_redrive_step(
        &mut self,
        at: RecordMeta,
        key: u64,
        letters: &[Offset],
        next: Offset,
        out: &mut Vec<Effect>,
    ) -> Applied {
        let Some(redrive) = self.bulk_actions.legacy.get(&key) else {
            return unknown_redrive();
        };
        self.dirty.mark(dirty::LEGACY_REDRIVES);
        if redrive.finished {
            return Applied::Redrive(redrive.view(key));
        }
        let redrive = redrive.clone();
        let matcher =
            DeadLetterMatcher::new(&redrive.source_topic, &redrive.subscription, &redrive.filter);
        let mut done = 0;
        for letter in letters {
            // The dead letter may have been handled or removed since the step was proposed.
            let belongs = self.topics.get(&redrive.topic).is_some_and(|dead| {
                let found = dead.dead_letters.get(letter.0);
                found.is_some_and(|found| {
                    matcher.matches(letter.0, &found)
                        && self.is_redrivable(dead, letter.0)
                        && self.can_return(redrive.topic, letter.0, &found, redrive.target)
                })
            });
            if belongs {
                self.return_letter(at, redrive.topic, letter.0, redrive.target, out);
                done += 1;
            }
        }
        self.stats.counters.redriven += done;
        let Some(redrive) = self.bulk_actions.legacy.get_mut(&key) else {
            return unknown_redrive();
        };
        redrive.done += done;
        redrive.next = next.0.max(redrive.next);
        redrive.finished = redrive.next >= redrive.end || redrive.done >= redrive.total;
        let view = redrive.view(key);
        self.forget_redrives();
        Applied::Redrive(view)
    }

    pub(in crate::apply) fn legacy_redrive_cancel(&mut self, key: u64) -> Applied {
        let Some(redrive) = self.bulk_actions.legacy.get_mut(&key) else {
            return unknown_redrive();
        };
        if !redrive.finished {
            redrive.finished = true;
            redrive.cancelled = true;
        }
        self.dirty.mark(dirty::LEGACY_REDRIVES);
        Applied::Redrive(redrive.view(key))
    }

    fn running_redrives(&self) -> usize {
        self.bulk_actions.legacy.values().filter(|redrive| !redrive.finished).count()
    }

    /// Removes the oldest finished redrives beyond `FINISHED_BULK_ACTIONS_MAX`.
    fn forget_redrives(&mut self) {
        let finished =
            self.bulk_actions.legacy.iter().rev().filter(|(_, redrive)| redrive.finished);
        for key in Vec::from_iter(finished.skip(FINISHED_BULK_ACTIONS_MAX).map(|(key, _)| *key)) {
            self.bulk_actions.legacy.remove(&key);
        }
    }
}

fn unknown_redrive() -> Applied {
    Applied::error(
        ErrorCode::OffsetOutOfRange,
        "no redrive has this number; list the redrives to find it",
    )
}
