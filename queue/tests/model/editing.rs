//! The operations of an operator who edits messages and runs bulk actions, the properties for them, and the cases that have
//! broken those.

use millpond_protocol::call::{BulkActionState, EditResult, PendingState, Selection};
use millpond_protocol::control::{DeadReason, RedriveTarget};
use millpond_protocol::policy::SubscriptionMode;
use millpond_protocol::{Offset, Timestamp};
use millpond_queue::{
    Applied, BulkActionPlan, BulkActionRate, Change, Collection, EditRecord, Record,
};
use proptest::prelude::*;

use crate::ops::{Kind, Op, pick};
use crate::state::State;
use crate::taking::short_config;
use crate::world::World;
use crate::{Profile, ops, run};

const EDITING: Profile = &[
    (14, Kind::Edit),
    (12, Kind::BulkActionStep),
    (6, Kind::StartBulkAction),
    (1, Kind::CancelBulkAction),
    (8, Kind::Append),
    (6, Kind::Delay),
    (8, Kind::Turn),
    (8, Kind::Settle),
    (4, Kind::Dispatch),
    (4, Kind::Credit),
    (3, Kind::Advance),
    (3, Kind::Wake),
    (3, Kind::Restart),
    (2, Kind::Ack),
    (2, Kind::Late),
    (2, Kind::Attach),
    (2, Kind::ApplyPending),
    (2, Kind::Snapshot),
    (2, Kind::Seek),
    (2, Kind::SubCreate),
    (2, Kind::Take),
    (2, Kind::LateReceipt),
    (1, Kind::SessionOpen),
    (1, Kind::Rules),
    (1, Kind::Redrive),
    (1, Kind::Reclaim),
    (1, Kind::SubDelete),
    (1, Kind::TopicUpdate),
    (1, Kind::TopicPurge),
];

pub fn editing() -> impl Strategy<Value = Vec<Op>> {
    ops(EDITING, 70)
}

impl World {
    pub fn step_editing(&mut self, kind: Kind, a: u8, b: u8, c: u8) {
        match kind {
            Kind::Edit => self.edit(a, b, c),
            Kind::StartBulkAction => self.start_bulk_action(a, b, c),
            Kind::BulkActionStep => {
                let Some(bulk_action) = pick(&self.running_bulk_actions(), a) else {
                    return;
                };
                // A step that waits among the proposals can be overtaken, proposed again, or lost in a restart.
                let step = self.next_step(bulk_action, 1 + usize::from(b % 4));
                if b >= 64 {
                    self.overtake(bulk_action, b);
                }
                if !c.is_multiple_of(3) {
                    self.commit(&step);
                }
                if c % 3 < 2 {
                    self.model.pending.push(step);
                    self.apply_pending(usize::from(c / 128));
                }
            }
            _ => {
                let numbers: Vec<_> = self.model.bulk_actions.keys().copied().collect();
                if let Some(bulk_action) = pick(&numbers, a) {
                    self.commit(&EditRecord::CancelBulkAction { bulk_action }.into());
                }
            }
        }
    }

    /// Runs every bulk action to its end.
    pub fn finish_bulk_actions(&mut self) {
        for bulk_action in self.running_bulk_actions() {
            while self.model.bulk_actions[&bulk_action].state() == BulkActionState::Running {
                let step = self.next_step(bulk_action, 1_000);
                self.commit(&step);
            }
        }
    }

    pub fn check_bulk_actions(&self) {
        for (key, bulk_action) in &self.model.bulk_actions {
            let found = self.core.bulk_action_status(*key).expect("I15: the bulk action is kept");
            assert_eq!(
                (found.state, found.changed, found.skipped),
                bulk_action.progress(),
                "{bulk_action:?}"
            );
        }
        let running = self.core.running_bulk_actions();
        let edits = running.filter(|key| self.model.bulk_actions.contains_key(key));
        assert!(edits.eq(self.running_bulk_actions()));
    }

    /// Adopts the core's choice of each jittered due time, on which the result of an edit depends.
    pub fn adopt_due_times(&mut self) {
        for sub in self.model.subs.values_mut() {
            for (at, item) in (0..).zip(&mut sub.items) {
                if let State::Scheduled { from, to } = item.state {
                    let status = self.core.message_status(sub.id, Offset(at), self.now);
                    let due = status.unwrap().due.unwrap();
                    assert!((from..=to).contains(&due), "{due:?}: {item:?}");
                    item.state = State::Scheduled { from: due, to: due };
                }
            }
        }
    }

    fn running_bulk_actions(&self) -> Vec<u64> {
        let all = self.model.bulk_actions.iter();
        all.filter(|(_, bulk_action)| bulk_action.state() == BulkActionState::Running)
            .map(|(key, _)| *key)
            .collect()
    }

    /// Returns the messages that `a` and `b` select, and the change to them that `b` selects.
    fn choose_change(&self, a: u8, b: u8) -> (Collection, Change) {
        let id = self.sub(a);
        let is_stream = self.model.subs.get(&id).is_some_and(|sub| !sub.is_queue());
        let collection = if is_stream || b.is_multiple_of(3) {
            Collection::Delayed(self.topic(a / 128 * a))
        } else {
            Collection::Subscription(id)
        };
        let change = match (b / 3 % 7, &collection) {
            (0 | 1, _) => Change::RunNow,
            (2, _) => Change::Reschedule(Timestamp(1)),
            (3, _) => Change::Reschedule(self.now.plus_ms(50)),
            (4, _) => Change::Reschedule(self.now.plus_ms(8_000)),
            (5, Collection::Subscription(_)) => Change::DeadLetter { operator: "ops".to_owned() },
            (_, Collection::Subscription(_)) if a % 2 == 1 => Change::CancelRunning,
            _ => Change::Cancel,
        };
        (collection, change)
    }

    /// Edits up to four offsets near the end of the topic, and checks that a dry run predicts the results.
    fn edit(&mut self, a: u8, b: u8, c: u8) {
        let (collection, mut change) = self.choose_change(a, b);
        if a % 8 >= 6 && matches!(collection, Collection::Subscription(_)) {
            // The broker logs a lease before the record that finishes its message, and so before a second run.
            self.apply_all_pending();
            change = Change::RunAgain;
        }
        let end = self.core.offsets_of(&collection).end;
        let first = end.saturating_sub(1 + u64::from(c / 4 % 12));
        let offsets: Vec<_> = (first..=first + u64::from(c % 4)).map(Offset).collect();
        let now = self.now.next();
        let preview = self.core.preview_edit(&collection, &change, &offsets, now);
        let parks = matches!(change, Change::DeadLetter { .. });
        let record = self.core.edit_record(collection.clone(), change, &offsets, now);
        let mut preview = preview.unwrap();
        let applied = self.commit(&record.unwrap());
        // Parking a message takes the topic's next offset, which the same edit then finds finished.
        let parked = end..self.core.offsets_of(&collection).end;
        for one in preview.iter_mut().filter(|one| parks && parked.contains(&one.offset.0)) {
            one.result = EditResult::Finished;
        }
        assert_eq!(applied, Applied::Edited(preview));
    }

    /// Changes the due times of a bulk action's next messages, which may take them out of its selection.
    fn overtake(&mut self, bulk_action: u64, b: u8) {
        let bulk_action = &self.model.bulk_actions[&bulk_action];
        let collection = bulk_action.plan.collection.clone();
        if !matches!(collection, Collection::Subscription(_)) {
            return;
        }
        let change =
            if b % 8 < 4 { Change::RunNow } else { Change::Reschedule(self.now.plus_ms(8_000)) };
        let offsets: Vec<_> = (bulk_action.next..bulk_action.end).map(Offset).collect();
        let record = self.core.edit_record(collection, change, &offsets, self.now);
        self.commit(&record.unwrap());
    }

    fn start_bulk_action(&mut self, a: u8, b: u8, c: u8) {
        let (mut collection, mut change) = self.choose_change(a, b);
        let all = Selection::all();
        let mut selection = match (c % 8, &collection) {
            (0, Collection::Subscription(_)) => all.state(PendingState::Retrying),
            (1, Collection::Subscription(_)) => all.state(PendingState::Ready),
            (2, Collection::Subscription(_)) => all.state(PendingState::Leased),
            (3, Collection::Subscription(_)) => all.code(1),
            (4, _) => all.state(PendingState::Delayed),
            _ => all,
        };
        let letters: Vec<_> = self.model.letters().collect();
        if let Some((topic, _, letter)) = pick(&letters, a).filter(|_| b >= 128) {
            let source_topic = letter.topic_name.clone();
            let subscription = letter.sub_name.clone();
            collection = Collection::DeadLetters { topic, source_topic, subscription };
            change = match b % 4 {
                0 => Change::Purge,
                1 => Change::Redrive(RedriveTarget::Topic),
                _ => Change::Redrive(RedriveTarget::Subscription),
            };
            selection = Selection::all();
            selection.reason = c.is_multiple_of(4).then_some(DeadReason::Rejected);
        }
        if c % 5 == 3 {
            selection.offsets = [3, 0, 3, 2, 99].map(Offset).to_vec();
        }
        let plan = BulkActionPlan {
            topic: "orders".to_owned(),
            subscription: None,
            collection,
            change,
            selection,
            limit: (c >= 192).then_some(2),
            rate: BulkActionRate::Unlimited,
        };
        self.commit(&EditRecord::StartBulkAction(plan).into());
        // Dispatch ends most bulk actions in one step, so a short step is repeated before it gets to them.
        if let Some(bulk_action) = self.running_bulk_actions().pop().filter(|_| a.is_multiple_of(3))
        {
            let step = self.next_step(bulk_action, 1);
            self.commit(&step);
            self.commit(&step);
        }
    }

    /// Builds a bulk action's next step as the broker does. Checks that it names exactly the matches that it passes.
    fn next_step(&mut self, key: u64, max: usize) -> Record<'static> {
        self.model.stepped_by_hand.insert(key);
        self.adopt_due_times();
        let bulk_action = &self.model.bulk_actions[&key];
        let step = self.core.next_step(key).unwrap();
        assert_eq!(step.search.offsets, bulk_action.next..bulk_action.end);
        let selected = self.core.select(&step.search, max.min(step.offsets_max), self.now);
        let next = selected.next;
        assert!(
            bulk_action.next < next.0 && next.0 <= bulk_action.end,
            "I15: {bulk_action:?} goes on at {next}"
        );
        let offsets: Vec<_> = selected.candidates.iter().map(|found| found.offset).collect();
        let matches = (bulk_action.next..next.0)
            .filter(|at| self.model.is_candidate(&bulk_action.plan, *at, self.now));
        assert_eq!(offsets, Vec::from_iter(matches.map(Offset)), "{bulk_action:?}");
        self.core.step_record(key, &offsets, next, self.now).unwrap()
    }
}

proptest! {
    #![proptest_config(short_config())]

    #[test]
    fn edits_and_bulk_actions_match_the_model(shape: u8, ops in editing()) {
        run(SubscriptionMode::Queue, shape, &ops);
    }
}

#[test]
fn the_preview_of_a_seek_does_not_replay_a_message_that_was_cancelled_for_its_topic() {
    let ops = [
        Op(Kind::Append, 104, 108, 0),
        Op(Kind::Append, 12, 120, 68),
        Op(Kind::Edit, 0, 165, 0),
        Op(Kind::Seek, 0, 116, 0),
    ];
    run(SubscriptionMode::Queue, 0, &ops);
}

#[test]
fn a_bulk_action_does_not_select_a_delayed_message_that_has_been_reclaimed() {
    let ops = [
        Op(Kind::Delay, 0, 0, 0),
        Op(Kind::Delay, 0, 0, 0),
        Op(Kind::Append, 50, 204, 10),
        Op(Kind::Append, 74, 48, 44),
        Op(Kind::Append, 30, 0, 1),
        Op(Kind::Edit, 0, 103, 24),
        Op(Kind::StartBulkAction, 162, 33, 129),
        Op(Kind::Reclaim, 108, 144, 206),
    ];
    run(SubscriptionMode::Queue, 0, &ops);
}

#[test]
fn a_message_runs_again_after_its_size_is_forgotten() {
    let ops = [
        Op(Kind::TopicUpdate, 6, 12, 200),
        Op(Kind::Delay, 0, 0, 0),
        Op(Kind::Edit, 0, 18, 52),
        Op(Kind::Append, 66, 0, 3),
        Op(Kind::Edit, 214, 13, 20),
    ];
    run(SubscriptionMode::Queue, 0, &ops);
}

#[test]
fn a_message_runs_again_from_the_history_with_its_own_attempts() {
    let ops = [
        Op(Kind::Append, 74, 0, 140),
        Op(Kind::TopicUpdate, 8, 112, 24),
        Op(Kind::Seek, 0, 5, 0),
        Op(Kind::Edit, 102, 1, 0),
    ];
    run(SubscriptionMode::Queue, 0, &ops);
}
