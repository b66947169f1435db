//! The simulated operator, who cancels, reschedules, runs and dead-letters messages, by offset and as jobs. It also
//! asks for the steps of the jobs, in place of the broker's own task for that.

use std::time::Duration;

use millpond_broker::shard::io::Output;
use millpond_protocol::call::{BulkEdit, Edit, EditAction, EditMessages, PendingState, Selection};
use millpond_protocol::filter::Filter;
use millpond_protocol::{Offset, SubscriptionMode};

use crate::client::ClientContext;
use crate::network::{ConnId, ToBroker, ToClient};
use crate::plan::Plan;
use crate::requests::Request;
use crate::rng::Rng;

/// Percentage of worlds that have an operator.
const OPERATOR_PERCENT: u64 = 15;
/// Typical delay between ticks, in microseconds.
const TICK_US: u64 = 5_000;
/// The number of jobs that it starts at most. The broker remembers more finished ones than this.
const JOBS_MAX: u64 = 10;
/// The longest time by which it postpones a message, in milliseconds.
const POSTPONE_MS_MAX: u64 = 2_000;
/// The time that its jobs and postponed messages may add to the drain phase, in microseconds.
pub const DRAIN_US: u64 = 30_000_000;

#[derive(Debug, Default)]
pub struct Operator {
    conn: Option<ConnId>,
    is_waiting: bool,
    jobs: u64,
}

impl Operator {
    /// Adds an operator to a few plans. It draws from a generator of its own, so that it does not affect the other
    /// worlds.
    pub fn add_to(plan: &mut Plan, rng: &Rng) {
        let rng = &mut Rng::new(!rng.clone().next());
        plan.has_operator = rng.percent(OPERATOR_PERCENT);
        if plan.has_operator {
            for publisher in plan.producers.iter_mut().chain(&mut plan.appenders) {
                publisher.delay_percent = *rng.pick(&[0, 10, 50]);
            }
        }
    }

    pub fn tick(&mut self, cx: &mut ClientContext<'_>) {
        if cx.is_up
            && !self.is_waiting
            && let Some(up) = self.choose_request(cx)
        {
            // A request for a step gets no response if no job is running.
            self.is_waiting = !matches!(up, ToBroker::StepJob);
            match self.conn {
                Some(conn) => cx.send(conn, 0, up),
                None => self.conn = Some(cx.open(up)),
            }
        }
        let wait = cx.rng.wait(TICK_US);
        cx.tick_after(wait.max(1));
    }

    pub fn receive(&mut self, conn: ConnId, down: &ToClient) {
        if self.conn == Some(conn) && matches!(down, ToClient::Output(Output::Response { .. })) {
            self.is_waiting = false;
        }
    }

    pub fn lost(&mut self, conn: ConnId) {
        if self.conn == Some(conn) {
            self.conn = None;
            self.is_waiting = false;
        }
    }

    fn choose_request(&mut self, cx: &mut ClientContext<'_>) -> Option<ToBroker> {
        if !cx.roll_fault(500) {
            return (self.jobs > 0).then_some(ToBroker::StepJob);
        }
        let plan = cx.plan;
        let sub = cx.rng.pick(&plan.subs);
        let topic = plan.topics[sub.topic].name.clone();
        let is_queue = sub.config.mode == SubscriptionMode::Queue;
        let subscription = (is_queue && cx.rng.percent(75)).then(|| sub.name.clone());
        let edit = match cx.rng.below(10) {
            0 if subscription.is_some() => EditAction::DeadLetter.into(),
            0..3 => EditAction::Cancel.into(),
            3..5 => EditAction::RunNow.into(),
            _ => Edit::reschedule_in(Duration::from_millis(cx.rng.below(POSTPONE_MS_MAX))),
        };
        let mut request = if self.jobs < JOBS_MAX && cx.rng.percent(10) {
            self.jobs += 1;
            // Every message passes this filter. It makes the steps wait for the simulator, which must record their offsets.
            let any = Filter::new(["!absent"]).expect("the condition is valid");
            let mut selection = Selection::all().filter(any);
            if subscription.is_some() {
                selection.state =
                    *cx.rng.pick(&[None, Some(PendingState::Ready), Some(PendingState::Retrying)]);
            }
            let call = BulkEdit::new(&topic, subscription.as_deref(), edit, selection);
            Request::with_reply(call)
        } else {
            let publishers = plan.producers.iter().chain(&plan.appenders);
            let messages: u64 =
                publishers.filter(|one| one.topic == sub.topic).map(|one| one.messages).sum();
            // A wide edit is likely to include the message that is about to be delivered.
            let range = match (cx.rng.percent(25), cx.rng.below(messages.max(1))) {
                (true, _) => 0..messages.max(1),
                (false, first) => first..first + cx.rng.between(1, 8),
            };
            let offsets = range.map(Offset).collect();
            let call = EditMessages { topic, subscription, edit, offsets, dry_run: false };
            Request::with_reply(call)
        };
        request.operator = "operator";
        let id = cx.new_id();
        Some(ToBroker::Request { id, request })
    }
}
