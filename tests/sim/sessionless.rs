//! The simulated clients that keep no session, like those of the HTTP APIs. Each request has a connection of its own,
//! and only ack-and-publish requests are repeated. They all use the plan's first topic and subscription.

use bytes::BytesMut;
use millpond_broker::shard::io::{Done, Leased, Output, TakeOptions};
use millpond_protocol::{Message, Sequence, SubscriptionId};
use millpond_queue::LeaseKind;

use crate::client::ClientContext;
use crate::history::{Event, ProducerIdentity, Receipt, ReceiptUse, Sent};
use crate::network::{ConnId, ToBroker, ToClient};
use crate::operations::{Call, SentAckAndPublish};
use crate::plan::ProducerPlan;
use crate::rng::digest;

/// Lease durations during the fault phase, in milliseconds. The short ones end between two crashes.
const LEASES_MS: [u64; 7] = [0, 5, 20, 20, 100, 1_000, 3_000];
/// Replaces the longest of those in the takes of a world with long leases.
pub const LONG_LEASE_MS: u64 = 20_000;
/// Waits during the fault phase, in milliseconds.
const WAITS_MS: [u64; 5] = [0, 0, 10, 200, 2_000];
const DRAIN_LEASE_MS: u64 = 8_000;
const DRAIN_WAIT_MS: u64 = 500;
/// Maximum number of requests that an appender has in flight.
const APPENDS_MAX: usize = 3;
/// Percentage of appended messages that have an idempotency key.
const KEYED_PERCENT: u64 = 40;

/// Appends new messages until the planned number has been acknowledged.
#[derive(Debug)]
pub struct Appender {
    plan: ProducerPlan,
    /// The requests in flight, each with its number of messages.
    in_flight: Vec<(ConnId, u64)>,
    acknowledged: u64,
}

impl Appender {
    pub fn new(plan: ProducerPlan) -> Self {
        Self { plan, in_flight: Vec::new(), acknowledged: 0 }
    }

    pub fn is_done(&self) -> bool {
        self.acknowledged >= self.plan.messages && self.in_flight.is_empty()
    }

    pub fn tick(&mut self, cx: &mut ClientContext<'_>) {
        let in_flight: u64 = self.in_flight.iter().map(|(_, count)| count).sum();
        let is_wanted = self.acknowledged + in_flight < self.plan.messages;
        if cx.is_up && is_wanted && self.in_flight.len() < APPENDS_MAX {
            self.append(cx);
        }
        if !self.is_done() {
            // Spread the messages over the fault phase.
            let wait = cx.rng.below(4 * cx.plan.chaos_us / self.plan.messages);
            cx.tick_after(wait.clamp(1, 10 * cx.plan.delays.produce_us));
        }
    }

    fn append(&mut self, cx: &mut ClientContext<'_>) {
        let id = cx.new_id();
        let count = cx.rng.between(1, 4);
        let mut bytes = BytesMut::new();
        let mut summary = Vec::new();
        for sequence in 1..=count {
            let mut payload = format!("append {id} ").into_bytes();
            payload.resize(payload.len() + cx.rng.below(self.plan.body_bytes) as usize, b'a');
            let mut message = Message::new(payload);
            if let Some(lanes) = &cx.plan.lanes {
                lanes.label(&mut message, cx.rng);
            }
            if cx.rng.percent(self.plan.delay_percent) {
                message.delay_ms = cx.rng.between(1, 8_000);
            }
            // Keys recur within a batch, among the requests in flight, and long afterwards.
            let key = cx
                .rng
                .percent(KEYED_PERCENT)
                .then(|| (self.acknowledged / 8).saturating_sub(cx.rng.below(3)));
            if let Some(key) = key {
                message = message.with_idempotency_key(key.to_be_bytes());
            }
            let start = bytes.len();
            message.encode(Sequence(sequence), &mut bytes);
            if let Some(key) = key {
                cx.record(Event::Keyed { digest: digest(&bytes[start..]), key });
            }
            summary.push(Sent {
                sequence,
                digest: digest(&bytes[start..]),
                delay_ms: message.delay_ms,
                ttl_ms: 0,
            });
        }
        // For the oracle, each append comes from a producer of its own, with a key that the broker never assigns.
        let producer = ProducerIdentity { key: u64::MAX - id, epoch: 0 };
        cx.record(Event::Send { producer, topic: 0, messages: summary.clone() });
        let conn =
            cx.open(ToBroker::Call(Call::Append { producer, messages: bytes.freeze(), summary }));
        self.in_flight.push((conn, count));
    }

    pub fn receive(&mut self, conn: ConnId, down: &ToClient, cx: &mut ClientContext<'_>) {
        let request = self.in_flight.iter().find(|(other, _)| *other == conn);
        if let (Some((_, count)), ToClient::Output(Output::Done(result))) = (request, down) {
            self.acknowledged += if result.is_ok() { *count } else { 0 };
        }
        self.lost(conn);
        cx.drop_conn(conn);
    }

    pub fn lost(&mut self, conn: ConnId) {
        self.in_flight.retain(|(other, _)| *other != conn);
    }
}

/// Takes messages, one request at a time, and settles them early, around their deadlines, late or never.
#[derive(Debug)]
pub struct Taker {
    kind: LeaseKind,
    take: Option<(ConnId, TakeOptions)>,
    held: Vec<HeldMessage>,
    /// The last ack-and-publish, which may be sent again.
    publishing_ack: Option<Box<SentAckAndPublish>>,
    /// Every ack-and-publish that was sent.
    publishing_acks: Vec<SentAckAndPublish>,
    next_tick: u64,
    /// A take in the drain phase has found nothing, which shows that waits end.
    has_found_nothing: bool,
}

#[derive(Copy, Clone, Debug)]
struct HeldMessage {
    subscription: SubscriptionId,
    offset: u64,
    delivery: u32,
    /// When the client next acts on it.
    due: u64,
}

impl Taker {
    pub fn new(kind: LeaseKind) -> Self {
        Self {
            kind,
            take: None,
            held: Vec::new(),
            publishing_ack: None,
            publishing_acks: Vec::new(),
            next_tick: 0,
            has_found_nothing: false,
        }
    }

    pub fn is_done(&self) -> bool {
        self.has_found_nothing
    }

    /// Settles the messages that are due. Only the regular ticks also start or end a take.
    pub fn tick(&mut self, cx: &mut ClientContext<'_>) {
        if cx.is_up {
            self.settle_due(cx);
            if let Some(publishing_ack) = self.publishing_ack.take_if(|_| cx.roll_fault(100)) {
                send_ack_and_publish(publishing_ack, cx);
            }
        }
        if cx.now < self.next_tick {
            return;
        }
        match self.take {
            None if cx.is_up => self.start_take(cx),
            Some((conn, _)) if cx.roll_fault(30) => cx.send(conn, 0, ToBroker::Call(Call::Cancel)),
            Some((conn, _)) if cx.roll_fault(30) => self.abandon(conn, cx),
            _ => {}
        }
        let wait = cx.rng.wait(cx.plan.delays.consume_us.max(10_000)).max(1);
        self.next_tick = cx.now + wait;
        cx.tick_after(wait);
    }

    fn start_take(&mut self, cx: &mut ClientContext<'_>) {
        let (wait_ms, lease_ms) = if cx.is_draining {
            (DRAIN_WAIT_MS, DRAIN_LEASE_MS)
        } else {
            (*cx.rng.pick(&WAITS_MS), *cx.rng.pick(&LEASES_MS))
        };
        let is_long = cx.plan.has_long_leases && LEASES_MS.last() == Some(&lease_ms);
        let lease_ms = if is_long { LONG_LEASE_MS } else { lease_ms };
        let options = TakeOptions {
            count: *cx.rng.pick(&[1, 3, 10]),
            bytes: u64::MAX,
            wait_ms,
            lease_ms: Some(lease_ms),
            kind: self.kind,
        };
        let conn = cx.open(ToBroker::Call(Call::Take(options)));
        self.take = Some((conn, options));
        // The broker then notices the closed connection at about the time when it commits the take.
        if cx.roll_fault(100) {
            self.abandon(conn, cx);
        }
    }

    fn abandon(&mut self, conn: ConnId, cx: &mut ClientContext<'_>) {
        cx.drop_conn(conn);
        self.take = None;
    }

    pub fn receive(&mut self, conn: ConnId, down: &ToClient, cx: &mut ClientContext<'_>) {
        let take = self.take.filter(|(other, _)| *other == conn);
        if let (Some((_, options)), ToClient::Output(Output::Done(result))) = (take, down) {
            match &**result {
                Ok(Done::Taken(Some(leased))) => self.hold(leased, options, cx),
                Ok(_) => self.has_found_nothing |= options.wait_ms == DRAIN_WAIT_MS,
                Err(_) => {}
            }
        }
        self.lost(conn);
        cx.drop_conn(conn);
    }

    pub fn lost(&mut self, conn: ConnId) {
        self.take.take_if(|(other, _)| *other == conn);
    }

    fn hold(&mut self, leased: &Leased, options: TakeOptions, cx: &mut ClientContext<'_>) {
        for (message, _) in &leased.messages {
            let held = HeldMessage {
                subscription: leased.subscription,
                offset: message.lease.offset.0,
                delivery: message.lease.delivery.0,
                due: cx.now,
            };
            self.act_later(held, options.lease_ms.unwrap_or_default(), cx);
        }
        self.settle_due(cx);
    }

    /// Chooses when to act on a message whose lease lasts `lease_ms` from about now.
    fn act_later(&mut self, held: HeldMessage, lease_ms: u64, cx: &mut ClientContext<'_>) {
        let lease_us = lease_ms * 1_000;
        let delays = &cx.plan.delays;
        let lag_us = 2 * (delays.network_us + delays.round_us);
        let wait = match cx.rng.below(4) {
            _ if cx.is_draining => 0,
            0 => 0,
            1 => cx.rng.below(lease_us),
            // Race with the timeout.
            2 => lease_us.saturating_sub(cx.rng.below(lag_us)),
            _ => lease_us + cx.rng.below(100_000),
        };
        let due = cx.now + wait;
        self.held.push(HeldMessage { due, ..held });
        if wait > 0 {
            cx.tick_after(wait);
        }
    }

    fn settle_due(&mut self, cx: &mut ClientContext<'_>) {
        let is_due = |held: &mut HeldMessage| cx.is_draining || held.due <= cx.now;
        let due: Vec<_> = self.held.extract_if(.., is_due).collect();
        let mut items = Vec::new();
        for held in &due {
            let Some(how) = self.choose_settlement(cx) else {
                continue;
            };
            match how {
                ReceiptUse::Extend { ms } | ReceiptUse::Hide { ms } => {
                    self.act_later(*held, ms, cx)
                }
                // Sometimes use the receipt again.
                _ if cx.roll_fault(100) => self.act_later(*held, 20, cx),
                _ => {}
            }
            let receipt = Receipt { offset: held.offset, delivery: held.delivery, how };
            if how == ReceiptUse::Ack && cx.roll_fault(700) {
                self.ack_and_publish_with(held.subscription, receipt, cx)
            } else {
                items.push(receipt)
            }
        }
        if !items.is_empty() {
            let settle = Call::Settle(due[0].subscription, items);
            cx.open(ToBroker::Call(settle));
        }
    }

    /// Sends an ack-and-publish. The broker takes a second one with the same receipt and as many outputs for a resend,
    /// so that one repeats the first one's outputs.
    fn ack_and_publish_with(
        &mut self,
        subscription: SubscriptionId,
        ack: Receipt,
        cx: &mut ClientContext<'_>,
    ) {
        let new = new_ack_and_publish(subscription, ack, cx);
        let identity = |publishing_ack: &SentAckAndPublish| {
            (
                publishing_ack.subscription,
                publishing_ack.ack.offset,
                publishing_ack.ack.delivery,
                publishing_ack.summary.len(),
            )
        };
        let earlier = self
            .publishing_acks
            .iter()
            .find(|publishing_ack| identity(publishing_ack) == identity(&new));
        let publishing_ack = earlier.map_or(new, |publishing_ack| Box::new(publishing_ack.clone()));
        self.publishing_acks.push((*publishing_ack).clone());
        send_ack_and_publish(self.publishing_ack.insert(publishing_ack).clone(), cx);
    }

    /// Returns `None` to let the lease run out.
    fn choose_settlement(&self, cx: &mut ClientContext<'_>) -> Option<ReceiptUse> {
        let choice = if cx.is_draining { 0 } else { cx.rng.below(12) };
        let ms = *cx.rng.pick(&LEASES_MS);
        let delay_ms = cx.rng.percent(50).then_some(ms);
        Some(match (self.kind, choice) {
            (_, 10..) => return None,
            (LeaseKind::Visibility, 0..3) => ReceiptUse::Delete,
            (LeaseKind::Visibility, _) => ReceiptUse::Hide { ms },
            (LeaseKind::Native, 0..2) => ReceiptUse::Ack,
            (LeaseKind::Native, 2..4) => ReceiptUse::Nack { delay_ms },
            (LeaseKind::Native, 4) if ms == 0 => ReceiptUse::Reject,
            (LeaseKind::Native, 4) => ReceiptUse::Release { delay_ms },
            (LeaseKind::Native, _) => ReceiptUse::Extend { ms },
        })
    }
}

/// Returns an ack-and-publish with one or two new messages.
fn new_ack_and_publish(
    subscription: SubscriptionId,
    ack: Receipt,
    cx: &mut ClientContext<'_>,
) -> Box<SentAckAndPublish> {
    let id = cx.new_id();
    let mut bytes = BytesMut::new();
    let mut summary = Vec::new();
    for sequence in 1..=*cx.rng.pick(&[1, 1, 2]) {
        let start = bytes.len();
        Message::new(format!("step {id}")).encode(Sequence(sequence), &mut bytes);
        let digest = digest(&bytes[start..]);
        summary.push(Sent { sequence, digest, ..Sent::default() });
    }
    let producer = ProducerIdentity { key: u64::MAX - id, epoch: 0 };
    Box::new(SentAckAndPublish { subscription, ack, producer, messages: bytes.freeze(), summary })
}

fn send_ack_and_publish(publishing_ack: Box<SentAckAndPublish>, cx: &mut ClientContext<'_>) {
    let outputs = publishing_ack.summary.iter().map(|sent| sent.digest).collect();
    cx.record(Event::StepSent { offset: publishing_ack.ack.offset, outputs });
    cx.record(Event::Send {
        producer: publishing_ack.producer,
        topic: 0,
        messages: publishing_ack.summary.clone(),
    });
    cx.open(ToBroker::Call(Call::AckAndPublish(publishing_ack)));
}
