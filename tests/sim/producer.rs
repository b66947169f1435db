//! A simulated producer. Like the real client, it pipelines batches, keeps messages until they are acknowledged, and
//! resends them after reconnecting. Occasionally it crashes and loses all of its state.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use millpond_broker::shard::io::Output;
use millpond_protocol::control::{OpenProducer, ProducerResume};
use millpond_protocol::{Epoch, ErrorClass, ErrorCode, Message, ProducerKey, Sequence, TopicId};

use crate::client::ClientContext;
use crate::history::{Event, ProducerIdentity, Sent};
use crate::network::{ConnId, HANDLE, ToBroker, ToClient};
use crate::plan::ProducerPlan;
use crate::rng::digest;

/// Maximum number of messages in a batch.
const BATCH_MAX: u64 = 7;
/// Scales the random delay before reconnecting during the fault phase, in microseconds.
const RECONNECT_US: u64 = 20_000;

#[derive(Debug)]
pub struct Producer {
    plan: ProducerPlan,
    /// Included in every payload to make it unique across producers.
    number: u64,
    conn: Option<ConnId>,
    handle: Option<Handle>,
    /// The key and epoch from the last successful open.
    resume: Option<ProducerResume>,
    /// The highest sequence number known to be accepted.
    last_known: u64,
    /// The sequence number of the last message created.
    last_created: u64,
    unacked: VecDeque<Unacked>,
    /// Number of messages at the front of `unacked` that were sent on this connection.
    sent: usize,
    /// The sizes of the batches in flight on this connection.
    in_flight: VecDeque<usize>,
    /// A batch was refused. Sending pauses until all batches in flight have a response, then restarts from the first
    /// unacknowledged message.
    is_resyncing: bool,
    created: u64,
}

#[derive(Copy, Clone, Debug)]
struct Handle {
    topic: TopicId,
    key: ProducerKey,
    epoch: Epoch,
}

#[derive(Debug)]
struct Unacked {
    previous: u64,
    summary: Sent,
    bytes: Bytes,
}

impl Producer {
    pub fn new(plan: ProducerPlan, number: u64) -> Self {
        Self {
            plan,
            number,
            conn: None,
            handle: None,
            resume: None,
            last_known: 0,
            last_created: 0,
            unacked: VecDeque::new(),
            sent: 0,
            in_flight: VecDeque::new(),
            is_resyncing: false,
            created: 0,
        }
    }

    pub fn is_done(&self) -> bool {
        self.created == self.plan.messages && self.unacked.is_empty()
    }

    pub fn describe(&self) -> String {
        format!(
            "producer {} created {} of {}, {} unacknowledged, open: {}",
            self.number,
            self.created,
            self.plan.messages,
            self.unacked.len(),
            self.handle.is_some()
        )
    }

    pub fn tick(&mut self, cx: &mut ClientContext<'_>) {
        match (self.conn, self.handle) {
            (None, _) if cx.is_up && !self.is_done() => self.open(cx),
            (Some(conn), Some(handle)) => self.work(conn, handle, cx),
            _ => {}
        }
        let wait = cx.rng.wait(cx.plan.delays.produce_us);
        cx.tick_after(wait.max(1));
    }

    /// Handles the loss of `conn`, if it is still the current connection.
    pub fn lost(&mut self, conn: ConnId) {
        if self.conn == Some(conn) {
            self.broken();
        }
    }

    fn broken(&mut self) {
        self.conn = None;
        self.handle = None;
        self.in_flight.clear();
        self.is_resyncing = false;
        self.sent = 0;
    }

    pub fn receive(&mut self, conn: ConnId, down: ToClient, cx: &mut ClientContext<'_>) {
        if self.conn != Some(conn) {
            return;
        }
        match down {
            ToClient::Output(Output::ProducerOpened {
                topic,
                producer,
                epoch,
                last_sequence,
                ..
            }) => self.opened(Handle { topic, key: producer, epoch }, last_sequence, cx),
            ToClient::Output(Output::Published { rows, .. }) => {
                let count = self.in_flight.pop_front().unwrap_or(0);
                let acked: usize = rows.iter().map(|row| row.count as usize).sum();
                assert_eq!(acked, count, "the ack rows must cover every message of the batch");
                for _ in 0..count {
                    let acked = self
                        .unacked
                        .pop_front()
                        .expect("an acknowledged message is in the unacked queue");
                    self.last_known = acked.summary.sequence;
                }
                self.sent -= count;
            }
            ToClient::Output(Output::PublishRefused { error, .. }) => {
                self.refused(conn, error.code, cx)
            }
            ToClient::Output(Output::ProducerEnded { error: Some(error), .. }) => {
                self.ended(error.code, cx)
            }
            _ => {}
        }
    }

    fn open(&mut self, cx: &mut ClientContext<'_>) {
        if !cx.is_draining && cx.rng.below(RECONNECT_US) > cx.plan.delays.produce_us * 4 {
            return;
        }
        let known = Sequence(self.last_known);
        // A named producer that was fenced supplies only its last sequence number. The broker finds the rest by name.
        let by_name =
            ProducerResume { producer: ProducerKey(0), epoch: Epoch(0), last_known: known };
        let resume = match (&self.plan.name, self.resume) {
            (Some(_), None) => (self.last_known > 0).then_some(by_name),
            (_, resume) => resume.map(|resume| ProducerResume { last_known: known, ..resume }),
        };
        let open = OpenProducer {
            handle: HANDLE,
            topic: cx.plan.topics[self.plan.topic].name.clone(),
            producer_id: self.plan.name.clone(),
            resume,
        };
        self.conn = Some(cx.open(ToBroker::OpenProducer(open)));
    }

    fn opened(&mut self, handle: Handle, last: Sequence, cx: &mut ClientContext<'_>) {
        cx.record(Event::ProducerOpened {
            producer: ProducerIdentity { key: handle.key.0, epoch: handle.epoch.0 },
            last_sequence: last.0,
            last_known: self.last_known,
        });
        self.handle = Some(handle);
        self.resume = Some(ProducerResume {
            producer: handle.key,
            epoch: handle.epoch,
            last_known: Sequence(self.last_known),
        });
        if self.unacked.is_empty() {
            self.last_created = last.0;
            self.last_known = last.0;
        }
    }

    fn work(&mut self, conn: ConnId, handle: Handle, cx: &mut ClientContext<'_>) {
        let faults = &cx.plan.faults;
        let breaks = faults.break_permille;
        let dies = faults.client_crash_permille;
        if cx.roll_fault(dies) {
            cx.count_fault(|faults| &mut faults.producer_crashes);
            self.crash(conn, cx);
            // The replacement may connect before the last packets of the crashed process arrive.
            if cx.is_up && cx.rng.percent(50) {
                self.open(cx);
            }
            return;
        }
        if cx.roll_fault(breaks) {
            cx.count_fault(|faults| &mut faults.connection_breaks);
            cx.drop_conn(conn);
            self.broken();
            if cx.is_up && cx.rng.percent(50) {
                self.open(cx);
            }
            return;
        }
        if self.is_resyncing {
            if !self.in_flight.is_empty() {
                return;
            }
            self.is_resyncing = false;
            self.sent = 0;
        }
        for _ in 0..cx.rng.between(1, BATCH_MAX) {
            if self.created < self.plan.messages && self.unacked.len() < self.plan.window {
                self.create_message(cx);
            }
        }
        self.send(conn, handle, cx);
    }

    /// Simulates a crash of the producer's process, which loses all its state. A new one takes its place.
    fn crash(&mut self, conn: ConnId, cx: &mut ClientContext<'_>) {
        if self.plan.name.is_none()
            && self.in_flight.is_empty()
            && let Some(handle) = self.handle
        {
            cx.send(conn, 0, ToBroker::CloseProducer { producer: handle.key, epoch: handle.epoch });
        }
        cx.drop_conn(conn);
        self.broken();
        self.forget();
    }

    fn forget(&mut self) {
        self.unacked.clear();
        self.resume = None;
        self.last_known = 0;
        self.last_created = 0;
    }

    fn create_message(&mut self, cx: &mut ClientContext<'_>) {
        let skip = if cx.rng.percent(self.plan.skip_percent) { cx.rng.between(1, 5) } else { 0 };
        let sequence = self.last_created + 1 + skip;
        let length = cx.rng.below(self.plan.body_bytes + 1) as usize;
        let mut payload = format!("{} {} ", self.number, self.created).into_bytes();
        payload.resize(payload.len() + length, b'a' + (self.created % 26) as u8);
        let mut message = Message::new(payload);
        if let Some(lanes) = &cx.plan.lanes {
            lanes.label(&mut message, cx.rng);
        }
        if cx.rng.percent(self.plan.delay_percent) {
            message.delay_ms = cx.rng.between(1, 8_000);
        }
        if cx.rng.percent(self.plan.ttl_percent) {
            // The broker refuses a message that would expire before it is due.
            message.ttl_ms = cx.rng.between(100, 10_000).max(message.delay_ms + 1);
        }
        let mut bytes = BytesMut::new();
        message.encode(Sequence(sequence), &mut bytes);
        let summary = Sent {
            sequence,
            digest: digest(&bytes),
            delay_ms: message.delay_ms,
            ttl_ms: message.ttl_ms,
        };
        self.unacked.push_back(Unacked {
            previous: self.last_created,
            summary,
            bytes: bytes.freeze(),
        });
        self.last_created = sequence;
        self.created += 1;
    }

    fn send(&mut self, conn: ConnId, handle: Handle, cx: &mut ClientContext<'_>) {
        let count = (self.unacked.len() - self.sent).min(cx.rng.between(1, BATCH_MAX) as usize);
        if count == 0 {
            return;
        }
        let batch = self.unacked.range(self.sent..self.sent + count);
        let summary: Vec<_> = batch.clone().map(|message| message.summary).collect();
        let previous = Sequence(self.unacked[self.sent].previous);
        let mut messages = BytesMut::new();
        batch.for_each(|message| messages.extend_from_slice(&message.bytes));
        cx.record(Event::Send {
            producer: ProducerIdentity { key: handle.key.0, epoch: handle.epoch.0 },
            topic: self.plan.topic,
            messages: summary.clone(),
        });
        cx.send(
            conn,
            0,
            ToBroker::Publish {
                topic: handle.topic,
                producer: handle.key,
                epoch: handle.epoch,
                previous,
                count: count as u32,
                messages: messages.freeze(),
                summary,
            },
        );
        self.sent += count;
        self.in_flight.push_back(count);
    }

    fn refused(&mut self, conn: ConnId, code: ErrorCode, cx: &mut ClientContext<'_>) {
        self.in_flight.pop_front();
        self.is_resyncing = true;
        let is_transient = matches!(code.class(), ErrorClass::Retriable | ErrorClass::Backpressure);
        if is_transient || code == ErrorCode::SequenceGap {
            return;
        }
        // The producer was fenced by its own successor, or its state expired. This stream is now unusable.
        cx.drop_conn(conn);
        self.broken();
        if code == ErrorCode::ProducerStateExpired {
            self.forget();
        }
    }

    fn ended(&mut self, code: ErrorCode, cx: &mut ClientContext<'_>) {
        if let Some(conn) = self.conn {
            cx.drop_conn(conn);
        }
        self.broken();
        match code {
            // A delayed open under the same name fenced this producer. That cannot happen to an anonymous one.
            ErrorCode::ProducerFenced if self.plan.name.is_some() => self.resume = None,
            ErrorCode::ProducerStateExpired | ErrorCode::ProducerFenced => {
                let producer = self.resume.map_or(0, |resume| resume.producer.0);
                cx.record(Event::ProducerForgotten { producer, last_known: self.last_known });
                self.forget();
            }
            _ => {}
        }
    }
}
