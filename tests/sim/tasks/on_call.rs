//! The operator of a queue of tasks. It creates the queue, gives commands at random, and in the end resumes every task.
//!
//! In a world with groups, half of its commands are for parts and follow-ups, and in the end it deletes the idle queue.

use std::time::Duration;

use bytes::BytesMut;
use millpond_api::settings::{SubscriptionChange, TopicChange};
use millpond_broker::internal::command::{
    CreateSubscription, CreateTopic, DeleteSubscription, DeleteTopic, EraseFinished, PurgeMatches,
    PurgeTopic, Redrive, RewindSubscription, SeekSubscription, StoreCopy, UpdateSubscription,
};
use millpond_broker::shard::io::{Output, Target};
use millpond_protocol::call::{
    BulkEdit, Edit, EditAction, EditMessages, MessageOutcome, PurgeFinished, Selection,
};
use millpond_protocol::control::{MessageState, RedriveTarget};
use millpond_protocol::rules::{SubscriptionRules, TaskOrder, TopicRules};
use millpond_protocol::{Offset, Sequence, StartAt, TopicConfig};

use super::event::{JobNo, Place};
use super::plan::{TASKS, idle_target, rate, target};
use super::policy::Control;
use super::{TaskCall, TaskClient, Tasks, sender};
use crate::client::ClientContext;
use crate::network::{ConnId, ToBroker};
use crate::plan::KEEP_FOREVER_MS;
use crate::requests::Request;
use crate::rng::Rng;

/// The typical delay between the attempts to create the queue, in microseconds.
const CREATE_US: u64 = 5_000;
/// The limits that the idle queue may have.
const IDLE_LIMIT: u64 = 2;
const IDLE_MAX_AGE_MS: u64 = 2_000;

#[derive(Default)]
pub struct OnCall {
    waiting: Option<ConnId>,
    /// The running job that it has cancelled last.
    cancelled: Option<JobNo>,
}

impl TaskClient for OnCall {
    fn tick(&mut self, tasks: &mut Tasks, cx: &mut ClientContext<'_>) {
        let exists = tasks.witness.ids().is_some();
        if cx.is_up && self.waiting.is_none() {
            let request = match () {
                () if !exists => Some(create(tasks, target(), cx.rng)),
                () if cx.is_draining => {
                    let idle = tasks.witness.queue.topic_id(&idle_target().topic);
                    resume(tasks).or_else(|| idle.map(|_| delete_idle_topic()))
                }
                () if tasks.plan.has_groups && cx.rng.percent(50) => {
                    command_for_groups(tasks, cx.rng)
                }
                () => self.draw_command(tasks, cx.rng),
            };
            self.waiting = request.map(|it| cx.open(ToBroker::Tasks(TaskCall::Command(it))));
        }
        let wait = cx.rng.below(2 * if exists { tasks.plan.command_us } else { CREATE_US });
        cx.tick_after(wait + 1);
    }

    fn receive(&mut self, conn: ConnId, _: &Output, _: &mut Tasks, _: &mut ClientContext<'_>) {
        self.lost(conn);
    }

    fn lost(&mut self, conn: ConnId) {
        self.waiting.take_if(|waiting| *waiting == conn);
    }
}

impl OnCall {
    fn draw_command(&mut self, tasks: &Tasks, rng: &mut Rng) -> Option<Box<Request>> {
        if let Some(job) = self.cancelled.take().filter(|_| rng.percent(50)) {
            return Some(edit(EditAction::RunAgain, job));
        }
        let task = rng.below(TASKS.len() as u64) as usize;
        let control = |control: Control| Request::new(control.call(task));
        let recent = (tasks.witness.jobs.len() as u64).saturating_sub(rng.between(1, 12));
        let to = StartAt::Offset(Offset(recent));
        Some(match rng.below(40) {
            0 => control(Control::Pause),
            1 => control(Control::Resume),
            2..7 => resume(tasks)?,
            7..9 => control(Control::Rate(rate(rng))),
            9..11 => control(Control::MaxInFlight(rng.between(1, 3) as u32)),
            11..14 => control(Control::Reset),
            14 => edit(EditAction::Cancel, recent as JobNo),
            15 => edit(EditAction::RunNow, pick(tasks, MessageState::Scheduled, rng)?),
            16 => redrive(RedriveTarget::Subscription),
            17..19 => edit(EditAction::RunAgain, pick(tasks, MessageState::Acked, rng)?),
            19..23 => {
                self.cancelled = pick(tasks, MessageState::Leased, rng);
                edit(Edit::cancel_running(), self.cancelled?)
            }
            23..25 => redrive(RedriveTarget::Topic),
            25..30 => resend(tasks, pick(tasks, MessageState::Dead, rng)?, rng)?,
            30 if rng.percent(50) => Request::new(SeekSubscription { at: target(), to }),
            31 => Request::new(RewindSubscription::replay(target(), to)),
            _ => reorder(rng),
        })
    }
}

fn command_for_groups(tasks: &Tasks, rng: &mut Rng) -> Option<Box<Request>> {
    let witness = &tasks.witness;
    let groups = &tasks.checker.groups;
    if witness.idle_ids().is_none() && rng.percent(30) {
        return Some(create(tasks, idle_target(), rng));
    }
    // Most of the older groups have ended, so it prefers the later ones.
    let age = rng.below(groups.all.len().max(1) as u64) / rng.between(1, 4);
    let (follow_up, group) = groups.all.iter().nth_back(age as usize)?;
    let place = if group.parts.is_empty() || rng.percent(50) {
        Place::Job(*follow_up)
    } else {
        *rng.pick(&group.parts)
    };
    let (id, offset) = witness.locate(place)?;
    let found = witness.explain_in(&witness.queue, place)?;
    let at = place.job().map_or_else(idle_target, |_| target());
    let bulk =
        |edit: Edit, selection| BulkEdit::new(&at.topic, Some(&at.subscription), edit, selection);
    let mut letter = Selection::all();
    letter.offsets.extend(found.dead_letter);
    let later = Edit::reschedule_in(Duration::from_millis(rng.below(1_000)));
    Some(match (found.state?, rng.below(100)) {
        (_, 0) if rng.percent(50) => Request::new(PurgeTopic { name: at.topic }),
        (_, 1) => Request::new(bulk(Edit::cancel_running(), Selection::all()).limit(4)),
        (_, 2..5) => Request::new(bulk(EditAction::RunNow.into(), Selection::all())),
        (_, 5) => Request::new(bulk(EditAction::DeadLetter.into(), Selection::all()).limit(4)),
        (_, 6) if rng.percent(50) => delete_idle_topic(),
        (_, 6) => Request::new(DeleteSubscription { at: idle_target() }),
        (_, 90..) if place == Place::Job(*follow_up) => {
            let edits = [Edit::cancel_running(), EditAction::RunAgain.into()];
            edit_in(at, rng.pick(&edits).clone(), offset)
        }
        (_, 7..9) => {
            let from = StartAt::Offset(Offset(*follow_up as u64));
            Request::new(RewindSubscription::replay(target(), from))
        }
        (MessageState::Dead, 9..20) => {
            Request::new(PurgeMatches { bulk_action: bulk(EditAction::Purge.into(), letter) })
        }
        (MessageState::Dead, 20..35) if at == target() => resend(tasks, place.job()?, rng)?,
        (MessageState::Dead, 35..50) if at == target() => {
            Request::new(Redrive { bulk_action: bulk(EditAction::RedriveToTopic.into(), letter) })
        }
        (MessageState::Dead, _) => {
            Request::new(Redrive { bulk_action: bulk(EditAction::Redrive.into(), letter) })
        }
        (MessageState::Acked, 9..30) => edit_in(at, EditAction::RunAgain, offset),
        (MessageState::Acked, 30..40) => {
            let mut call = PurgeFinished::new(
                &at.topic,
                &at.subscription,
                &[found.outcome.filter(|it| *it != MessageOutcome::Purged)?],
            );
            call.offset = Some(offset);
            Request::new(EraseFinished { erasure: witness.queue.plan_erasure(id, &call).ok()? })
        }
        (MessageState::Acked | MessageState::Gone, _) => return None,
        (_, 9..20) => edit_in(at, Edit::cancel_running(), offset),
        (_, 20..30) => edit_in(at, EditAction::DeadLetter, offset),
        (_, 30..50) => edit_in(at, EditAction::RunNow, offset),
        (_, 50..60) => edit_in(at, later, offset),
        // Without a subscription, an edit is for the topic's delayed messages.
        (_, 60..70) => Request::new(EditMessages {
            topic: at.topic,
            subscription: None,
            edit: rng.pick(&[EditAction::RunNow.into(), EditAction::Cancel.into(), later]).clone(),
            offsets: vec![offset],
            dry_run: false,
        }),
        _ => return None,
    })
}

fn delete_idle_topic() -> Box<Request> {
    Request::new(DeleteTopic { name: idle_target().topic, force: true })
}

/// Returns the next command that creates a queue.
fn create(tasks: &Tasks, at: Target, rng: &mut Rng) -> Box<Request> {
    let plan = &tasks.plan;
    if tasks.witness.queue.topic_id(&at.topic).is_some() {
        let mut config = plan.config.clone();
        let mut rules = plan.rules.clone();
        if at != target() {
            rules = SubscriptionRules::new().drop_expired(rng.percent(50));
            config.max_age_ms = rng.percent(50).then_some(IDLE_MAX_AGE_MS);
        }
        let change = SubscriptionChange::of_creation(config, rules);
        return Request::new(CreateSubscription { at, change, start: StartAt::Earliest });
    }
    let config = TopicConfig {
        retention_ms: KEEP_FOREVER_MS * u64::from(plan.has_retention),
        max_messages: (at != target() && rng.percent(50)).then_some(IDLE_LIMIT),
        ..TopicConfig::default()
    };
    let mut rules = TopicRules::new().history_ms(KEEP_FOREVER_MS);
    // The window must outlast the jumps of the clock.
    rules.idempotency_window_ms = plan.has_groups.then_some(KEEP_FOREVER_MS);
    let change = TopicChange::of_creation(config, rules);
    Request::new(CreateTopic { name: at.topic, change })
}

fn resume(tasks: &Tasks) -> Option<Box<Request>> {
    Some(Request::new(Control::Resume.call(tasks.checker.paused_task()?)))
}

/// Returns a random job that is in this state.
fn pick(tasks: &Tasks, wanted: MessageState, rng: &mut Rng) -> Option<JobNo> {
    let states = tasks.witness.states();
    let jobs = Vec::from_iter((0..states.len()).filter(|job| states[*job] == wanted));
    (!jobs.is_empty()).then(|| *rng.pick(&jobs))
}

fn edit(edit: impl Into<Edit>, job: JobNo) -> Box<Request> {
    edit_in(target(), edit, Offset(job as u64))
}

fn edit_in(at: Target, edit: impl Into<Edit>, offset: Offset) -> Box<Request> {
    Request::new(EditMessages {
        topic: at.topic,
        subscription: Some(at.subscription),
        edit: edit.into(),
        offsets: vec![offset],
        dry_run: false,
    })
}

fn redrive(to: RedriveTarget) -> Box<Request> {
    let at = target();
    let action = EditAction::redrive_to(to);
    let job = BulkEdit::new(&at.topic, Some(&at.subscription), action, Selection::all());
    Request::new(Redrive { bulk_action: job })
}

/// Builds the copy of a dead letter, as the service layer does.
fn resend(tasks: &Tasks, job: JobNo, rng: &mut Rng) -> Option<Box<Request>> {
    let witness = &tasks.witness;
    let at = target();
    let send = witness.jobs[job].send;
    let mut copy = sender::message(send, witness.sends[send]);
    let mut bytes = BytesMut::new();
    copy.delay_ms = 0;
    copy.encode(Sequence(1), &mut bytes);
    Some(Request::new(StoreCopy {
        letter: (
            witness.queue.dead_topic(&at.topic, &at.subscription)?,
            witness.explain(job).dead_letter?,
        ),
        target: *rng.pick(&[RedriveTarget::Subscription, RedriveTarget::Topic]),
        message: bytes.freeze(),
    }))
}

/// Turns priorities or fair sharing on or off, or changes the order of tasks.
fn reorder(rng: &mut Rng) -> Box<Request> {
    let rules = SubscriptionRules::new();
    let rules = match rng.below(5) {
        0 | 1 => rules.priorities(rng.percent(40)),
        2 | 3 => rules.fair(rng.percent(40)),
        _ => rules.task_order(*rng.pick(&[TaskOrder::Auto, TaskOrder::Fair, TaskOrder::Sent])),
    };
    let change = SubscriptionChange::of_update(&Default::default(), rules);
    Request::new(UpdateSubscription { at: target(), change })
}
