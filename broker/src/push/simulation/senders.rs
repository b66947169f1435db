//! The two consumers that call a receiver: the pusher's decisions without its I/O, and a worker of a task.

use std::collections::BTreeMap;
use std::time::Duration;

use millpond_protocol::push::PUSH_BREAKER_CODES;
use millpond_protocol::rules::SubscriptionRules;
use millpond_queue::{Settlement, TakenMessage, TaskPolicy, backoff_wait_ms};
use tokio::time::Instant;

use super::super::control::{Controller, Report, Ticket};
use super::super::response::{Reply, classify_reply};
use super::receiver::{Fault, Keys, RETRY_AFTER_S, Receiver, SLOTS, TIMEOUT_S};
use super::world::World;
use crate::outbound::push::{Failure, FailureKind};
use crate::outbound::retry_after;
use crate::push::excuses;

/// The code of `outage_for`.
const OUTAGE_CODE: u32 = 69;

/// Times are in seconds from the start.
pub trait Sender: Sized {
    fn new(receiver: &Receiver) -> (Self, World);

    /// Returns the number of requests that may start now, and when its pace next allows one.
    fn room(&self, running: usize, now: f64) -> (usize, f64);

    /// Starts a request, or returns the settlement that gives its message back.
    fn start(&mut self, offset: u64, running: usize, now: f64) -> Option<Settlement>;

    fn finish(&mut self, message: &TakenMessage, fault: Option<Fault>, now: f64) -> Settlement;
}

pub struct Push {
    rules: SubscriptionRules,
    controller: Controller,
    tenants: Option<u64>,
    tickets: BTreeMap<u64, Ticket>,
    zero: Instant,
}

/// Its handler raises an error of `outage_for` at every fault but a 500.
pub struct Task;

impl Push {
    fn instant(&self, at: f64) -> Instant {
        self.zero + Duration::from_secs_f64(at)
    }
}

impl Sender for Push {
    fn new(receiver: &Receiver) -> (Self, World) {
        let rules = SubscriptionRules::new().push_url("https://a.example/hook");
        let rules = rules.breaker_codes(PUSH_BREAKER_CODES);
        let zero = Instant::now();
        let push = Self {
            controller: Controller::new(excuses::limits(&rules), receiver.seed, zero),
            rules: rules.clone(),
            tenants: match receiver.keys {
                Keys::Fair(count) => Some(count),
                Keys::None | Keys::Ordered | Keys::FewOrdered(_) => None,
            },
            tickets: BTreeMap::new(),
            zero,
        };
        (push, World::new(receiver, rules))
    }

    fn room(&self, running: usize, now: f64) -> (usize, f64) {
        let controller = &self.controller;
        let now = self.instant(now);
        let free = controller.concurrency().saturating_sub(running);
        let next_start = (controller.next_start() - self.zero).as_secs_f64();
        (free.min(controller.starts_until(now, now)), next_start)
    }

    fn start(&mut self, offset: u64, running: usize, now: f64) -> Option<Settlement> {
        let tenant = self.tenants.map(|count| offset % count);
        let now = self.instant(now);
        if let Some(turn) = tenant.and_then(|key| self.controller.tenant_turn(key, 0, now)) {
            return Some(excuses::key_held(turn - now));
        }
        let ticket = self.controller.start(offset, tenant, running, now);
        self.tickets.insert(offset, ticket);
        None
    }

    fn finish(&mut self, message: &TakenMessage, fault: Option<Fault>, now: f64) -> Settlement {
        let response =
            |status| Reply::Response { status, retry_after: None, reason: String::new() };
        let reply = match fault {
            None => response(200),
            Some(Fault::Prompt(status) | Fault::Late(status)) => response(status),
            Some(Fault::RetryAfter(status)) => {
                let retry_after = Some(Duration::from_secs_f64(RETRY_AFTER_S));
                Reply::Response { status, retry_after, reason: String::new() }
            }
            Some(Fault::Hang) => Reply::TimedOut(Duration::from_secs_f64(TIMEOUT_S)),
            Some(Fault::Unreachable) => {
                Reply::Failed(Failure { kind: FailureKind::Connect, text: String::new() })
            }
        };
        let verdict = classify_reply(reply, &[], |asked| {
            let backoff_ms = backoff_wait_ms(&Default::default(), message.attempt, 0);
            retry_after::delay_ms(asked, backoff_ms, None)
        });
        let ticket = self.tickets.remove(&message.lease.offset.0);
        let report = Report {
            ticket: ticket.expect("the request has started"),
            signal: verdict.signal,
            retry_after: verdict.retry_after,
            others: self.tickets.len(),
            is_retry: message.attempt > 1,
        };
        let decision = self.controller.finish(report, self.instant(now));
        let excuse = excuses::choose(&verdict, decision, &self.rules);
        excuses::settlement(verdict, excuse, decision)
    }
}

impl Sender for Task {
    fn new(receiver: &Receiver) -> (Self, World) {
        let mut world = World::new(receiver, SubscriptionRules::new());
        world.state_task(TaskPolicy {
            max_attempts: Some(receiver.max_attempts),
            breaker_codes: vec![OUTAGE_CODE],
            ..TaskPolicy::default()
        });
        (Self, world)
    }

    fn room(&self, running: usize, _: f64) -> (usize, f64) {
        (SLOTS - running, 0.0)
    }

    fn start(&mut self, _: u64, _: usize, _: f64) -> Option<Settlement> {
        None
    }

    fn finish(&mut self, _: &TakenMessage, fault: Option<Fault>, _: f64) -> Settlement {
        let code = match fault {
            None => return Settlement::Ack,
            Some(Fault::Prompt(500) | Fault::Late(500)) => 1,
            Some(_) => OUTAGE_CODE,
        };
        Settlement::Nack { delay_ms: None, code, reason: String::new() }
    }
}
