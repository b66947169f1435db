//! The application that sends jobs. It repeats only the requests that start groups, so any other job whose response is
//! lost may or may not exist.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::BytesMut;
use millpond_broker::shard::io::{Done, Output, Stored};
use millpond_protocol::{Message, Sequence};

use super::event::{JobNo, SendOptions};
use super::plan::{PLAIN_TASK, TASKS, TasksPlan};
use super::trees::Trees;
use super::{TaskCall, TaskClient, Tasks};
use crate::client::ClientContext;
use crate::network::{ConnId, ToBroker};
use crate::rng::Rng;

/// Payloads are large enough to cause snapshots.
const PAYLOAD_BYTES: usize = 500;

#[derive(Default)]
pub struct Sender {
    /// The numbers of the sends in each request.
    in_flight: BTreeMap<ConnId, Range<usize>>,
    starting: BTreeMap<ConnId, Trees>,
    /// The requests to send again at the next tick.
    to_repeat: Vec<Trees>,
}

impl TaskClient for Sender {
    fn tick(&mut self, tasks: &mut Tasks, cx: &mut ClientContext<'_>) {
        if cx.is_draining {
            return;
        }
        let mut count = *cx.rng.pick(&[1, 1, 1, 2, 6]);
        let is_open = cx.is_up && tasks.witness.ids().is_some();
        if is_open && tasks.plan.has_groups && self.start_groups(tasks, cx) {
            count = 3;
        } else if is_open {
            let first = tasks.witness.sends.len();
            let mut messages = BytesMut::new();
            for nth in 0..count {
                let options = draw_options(&tasks.plan, cx.rng);
                message(first + nth, options).encode(Sequence(nth as u64 + 1), &mut messages);
                tasks.witness.sends.push(options);
            }
            let conn = cx.open(ToBroker::Tasks(TaskCall::Send(count as u32, messages.freeze())));
            self.in_flight.insert(conn, first..first + count);
        }
        let wait = cx.rng.below(2 * count as u64 * cx.plan.chaos_us / tasks.plan.sends);
        cx.tick_after(wait + 1);
    }

    fn receive(
        &mut self,
        conn: ConnId,
        output: &Output,
        tasks: &mut Tasks,
        cx: &mut ClientContext<'_>,
    ) {
        if let Some(trees) = self.starting.remove(&conn) {
            let mut is_started = false;
            if let Output::Done(result) = output
                && let Ok(Done::Appended { messages, .. }) = &**result
            {
                is_started = true;
                tasks.check_stored(trees.first, messages[0]);
            }
            // It also repeats some that have succeeded, as a sender does whose own process has restarted.
            if cx.rng.percent(if is_started { 15 } else { 50 }) {
                self.to_repeat.push(trees);
            }
        }
        if let (Some(sends), Output::Done(result)) = (self.in_flight.remove(&conn), output)
            && let Ok(Done::Appended { messages, .. }) = &**result
        {
            for (send, stored) in sends.zip(messages) {
                tasks.check_stored(send, *stored);
            }
        }
    }

    fn lost(&mut self, conn: ConnId) {
        self.in_flight.remove(&conn);
        self.to_repeat.extend(self.starting.remove(&conn));
    }
}

impl Sender {
    /// Repeats the earlier requests. Returns whether it has also made a new one.
    fn start_groups(&mut self, tasks: &mut Tasks, cx: &mut ClientContext<'_>) -> bool {
        let new = cx.rng.percent(60).then(|| Trees::start(tasks, cx.rng)).flatten();
        let is_new = new.is_some();
        for trees in self.to_repeat.drain(..).chain(new) {
            let call = TaskCall::StartGroup(Box::new(trees.encoded.clone()));
            self.starting.insert(cx.open(ToBroker::Tasks(call)), trees);
        }
        is_new
    }
}

impl Tasks {
    fn check_stored(&mut self, send: usize, stored: Stored) {
        if self.witness.stored.get(&send) != Some(&(stored.offset.0 as JobNo)) {
            self.not_durable(format!("send {send} returned {stored:?}, which is not in the log"));
        }
    }
}

pub fn draw_options(plan: &TasksPlan, rng: &mut Rng) -> SendOptions {
    let task = rng.below(TASKS.len() as u64) as usize;
    let key = rng.below(3) as u8;
    let is_coalesced = task != PLAIN_TASK && rng.percent(plan.coalesce_percent);
    let wait = rng.below(10);
    let wait_ms = rng.between(1, 500);
    SendOptions {
        task,
        key: Some(key),
        coalesce_key: is_coalesced.then_some(key % 2),
        priority: *rng.pick(&[4, 4, 4, 1, 8]),
        attempts: rng.percent(25).then(|| rng.between(1, 4) as u32),
        backoff_ms: rng.percent(10).then_some(300),
        delay_ms: if wait == 0 { wait_ms } else { 0 },
        debounce_ms: (wait == 1 && is_coalesced).then_some(wait_ms),
    }
}

/// The header with the number of a coalesced send. The broker leaves it out when it compares two sends.
pub const NUMBER_HEADER: &str = "baggage";

/// Returns the message of the send with this number. Most coalesced sends have one payload, so that they can be repeats.
pub fn message(number: usize, options: SendOptions) -> Message {
    let is_alike = options.coalesce_key.is_some() && !number.is_multiple_of(8);
    let number = (number as u64).to_le_bytes().to_vec();
    let mut payload = if is_alike { Vec::new() } else { number.clone() };
    payload.resize(PAYLOAD_BYTES, b'j');
    let task = TASKS[options.task];
    let mut message =
        Message::new(payload).header("millpond-task", task).with_priority(options.priority);
    if is_alike {
        message = message.header(NUMBER_HEADER, number);
    }
    if let Some(key) = options.key {
        message = message.key([b'a' + key]);
    }
    message.delay_ms = options.delay_ms;
    message.max_attempts = options.attempts.unwrap_or(0) as u16;
    message.backoff_initial_ms = options.backoff_ms.unwrap_or(0) as u32;
    if let Some(key) = options.coalesce_key {
        message = message.with_coalesce_key(format!("{task}:{key}"));
    }
    match options.debounce_ms {
        Some(ms) => message.with_debounce(Duration::from_millis(ms)),
        None => message,
    }
}
