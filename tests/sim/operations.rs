//! The broker's side of the requests that need no session. It does the work of the service layer: a take whose client
//! has gone is cancelled, and its messages are given back. Requests and results are recorded in the history.

use bytes::Bytes;
use millpond_broker::shard::io::{
    AckAndPublish, Done, Holder, Input, Leased, Operation, Output, Stored, StreamId, TakeOptions,
};
use millpond_protocol::ack_and_publish::AckAndPublishResult;
use millpond_protocol::control::{LeaseName, RejectKind};
use millpond_protocol::{ErrorClass, Offset, SubscriptionId};
use millpond_queue::{LeaseKind, Requester, Settlement};

use crate::history::{
    Delivery, Event, ProducerIdentity, PublishAck, Receipt, ReceiptUse, Sent, Take,
};
use crate::network::{ConnId, ToClient};
use crate::observe::{Bodies, SimShard};
use crate::requests::ShardInput;
use crate::sessions::InputNote;
use crate::world::World;

/// A request that has exactly one result, except for `Cancel`.
#[derive(Debug)]
pub enum Call {
    Append {
        producer: ProducerIdentity,
        messages: Bytes,
        summary: Vec<Sent>,
    },
    Take(TakeOptions),
    /// Ends the wait of the connection's take, as a graceful shutdown does.
    Cancel,
    Settle(SubscriptionId, Vec<Receipt>),
    AckAndPublish(Box<SentAckAndPublish>),
}

/// A request that acks a native take, and publishes to the same topic.
#[derive(Clone, Debug)]
pub struct SentAckAndPublish {
    pub subscription: SubscriptionId,
    pub ack: Receipt,
    pub producer: ProducerIdentity,
    pub messages: Bytes,
    pub summary: Vec<Sent>,
}

/// The details of a call that the history needs.
#[derive(Debug)]
pub enum CallNote {
    Append(ProducerIdentity, Vec<Sent>),
    Take(TakeOptions),
    Cancel,
    Settle(Vec<Receipt>),
    AckAndPublish(Box<SentAckAndPublish>),
}

/// A call that the shard has received and not yet responded to.
#[derive(Debug)]
pub struct OpenCall {
    pub note: CallNote,
    asked_at: u64,
    is_cancelled: bool,
}

impl OpenCall {
    /// Returns the broker time at which a take's wait ends, unless it was cancelled.
    pub fn waits_until(&self) -> Option<u64> {
        match self.note {
            CallNote::Take(options) if !self.is_cancelled => {
                Some(self.asked_at + options.wait_ms * 1_000)
            }
            _ => None,
        }
    }
}

impl World {
    /// Passes a call to the shard.
    pub(crate) fn call(&mut self, stream: StreamId, call: Call) {
        let target = self.plan.target(0);
        let (input, note) = match call {
            Call::Append { producer, messages, summary } => {
                let input = Input::Append {
                    stream,
                    topic: target.topic,
                    count: summary.len() as u32,
                    messages,
                    keep: (),
                };
                (input, CallNote::Append(producer, summary))
            }
            Call::Take(options) => {
                if let Some(conn) = self.conns.get_mut(&ConnId::of(stream).0) {
                    conn.is_taking = true;
                }
                let note = InputNote::Call(stream, CallNote::Take(options));
                return self.enqueue_any(ShardInput::Take(stream, target, options), note);
            }
            Call::Cancel => (Input::CancelTake { stream }, CallNote::Cancel),
            Call::Settle(id, receipts) => {
                if let [ack] = receipts[..]
                    && ack.how == ReceiptUse::Ack
                {
                    let input = ShardInput::AckWithResult(stream, target, id, lease_of(&ack));
                    let note = InputNote::Call(stream, CallNote::Settle(receipts));
                    return self.enqueue_any(input, note);
                }
                let settle =
                    if receipts.first().is_some_and(|first| first.how == ReceiptUse::GiveBack) {
                        Operation::GiveBack(target, id, receipts.iter().map(lease_of).collect())
                    } else {
                        let items = receipts.iter().map(|r| (id, lease_of(r), settlement(r.how)));
                        Operation::Settle(Requester::default(), target, items.collect())
                    };
                (
                    Input::Operation { stream, operation: Box::new(settle) },
                    CallNote::Settle(receipts),
                )
            }
            Call::AckAndPublish(sent) => {
                let publishing_ack = AckAndPublish {
                    topics: vec![(target.topic.clone(), sent.summary.len() as u32)],
                    target,
                    holder: Holder::Take(sent.subscription),
                    lease: lease_of(&sent.ack),
                    messages: sent.messages.clone(),
                    report: None,
                    roles: Vec::new(),
                };
                let input = ShardInput::AckAndPublish(stream, Box::new(publishing_ack));
                let note = InputNote::Call(stream, CallNote::AckAndPublish(sent));
                return self.enqueue_any(input, note);
            }
        };
        self.enqueue(input, InputNote::Call(stream, note));
    }

    /// Records that the shard is receiving a call at broker time `at`.
    pub(crate) fn record_call(&mut self, stream: StreamId, note: CallNote, at: u64) {
        if let CallNote::AckAndPublish(sent) = &note {
            let messages = sent.summary.clone();
            self.record(Event::SendTaken { messages, at });
        }
        self.record(match &note {
            CallNote::AckAndPublish(sent) => {
                Event::ReceiptsSent { id: stream.0, sub: 0, items: vec![sent.ack], at }
            }
            CallNote::Append(_, messages) => Event::SendTaken { messages: messages.clone(), at },
            CallNote::Take(_) => Event::TakeAsked { sub: 0 },
            CallNote::Settle(items) => {
                Event::ReceiptsSent { id: stream.0, sub: 0, items: items.clone(), at }
            }
            CallNote::Cancel => {
                if let Some(take) = self.machine.calls.get_mut(&stream) {
                    take.is_cancelled = true;
                    self.stats.counts.takes_cancelled += 1;
                }
                return;
            }
        });
        let open = OpenCall { note, asked_at: at, is_cancelled: false };
        self.machine.calls.insert(stream, open);
    }

    /// Counts the taken messages in the outbox whose lease shares the commit that made them deliverable.
    pub(crate) fn count_shared_commits(&mut self) {
        let out = &self.machine.out;
        let mut freed_keys = Vec::new();
        for (stream, output) in &out.replies {
            let (Some(call), Output::Done(result)) = (self.machine.calls.get(stream), output)
            else {
                continue;
            };
            match (&call.note, &**result) {
                (CallNote::Settle(items), Ok(Done::Settled(results))) => {
                    let acks = items.iter().zip(results).filter(|(item, result)| {
                        result.is_ok() && matches!(item.how, ReceiptUse::Ack | ReceiptUse::Delete)
                    });
                    freed_keys.extend(acks.filter_map(|(ack, _)| self.ordered_key(ack.offset)));
                }
                (
                    CallNote::AckAndPublish(sent),
                    Ok(Done::Step(AckAndPublishResult::Done { is_resent: false, .. })),
                ) => {
                    freed_keys.extend(self.ordered_key(sent.ack.offset));
                }
                (_, Ok(Done::Taken(Some(leased)))) => {
                    for (message, _) in &leased.messages {
                        let offset = message.lease.offset;
                        let mut batches = out.fresh.iter().filter(|it| it.topic == leased.topic);
                        let is_new = batches.any(|batch| batch.base <= offset);
                        let key = self.ordered_key(offset.0);
                        let is_next = key.is_some_and(|key| freed_keys.contains(&key));
                        self.stats.counts.taken_with_publish += u64::from(is_new);
                        self.stats.counts.taken_with_ack += u64::from(is_next);
                    }
                }
                _ => {}
            }
        }
    }

    /// Records the result of a call and sends it, or gives its messages back if the client has gone.
    pub(crate) fn finish_call(&mut self, shard: &mut SimShard, stream: StreamId, output: Output) {
        let Output::Done(result) = &output else {
            panic!("{output:?} is not the result of a call");
        };
        let conn = self.conns.get_mut(&ConnId::of(stream).0);
        let is_connected = conn.is_some_and(|conn| {
            conn.is_taking = false;
            // The service notices a closed connection at the latest while it reads the bodies.
            conn.broker_open && conn.client_open
        });
        match (self.machine.calls.remove(&stream), &**result) {
            (Some(call), Ok(done)) => {
                self.note_jobs(shard, &call, done);
                // If power was lost while reading the bodies, nothing is sent.
                let Some(event) = self.event_of(shard, stream, call, done) else {
                    return;
                };
                self.record(event);
                if let (Done::Taken(Some(leased)), false) = (done, is_connected) {
                    self.give_back(stream, leased);
                }
            }
            (call, Err(error)) => {
                self.trace_line(|| format!("refused: {error}"));
                let is_ack = call.is_some_and(|it| matches!(it.note, CallNote::AckAndPublish(_)));
                if is_ack && error.code.class() == ErrorClass::Backpressure {
                    self.record(Event::AckBlocked { id: stream.0 });
                }
            }
            (None, Ok(_)) => {}
        }
        if is_connected {
            self.send_to_client(stream, ToClient::Output(output));
        }
    }

    fn event_of(
        &mut self,
        shard: &mut SimShard,
        stream: StreamId,
        call: OpenCall,
        done: &Done,
    ) -> Option<Event> {
        let at = shard.now().0;
        let until = call.waits_until();
        let counts = &mut self.stats.counts;
        Some(match (call.note, done) {
            (CallNote::Append(producer, sent), Done::Appended { messages, .. }) => {
                counts.appended += sent.len() as u64;
                self.accepted(producer, &sent, messages, at)
            }
            (
                CallNote::AckAndPublish(sent),
                Done::Step(AckAndPublishResult::Done { runs, is_resent }),
            ) => {
                *if *is_resent {
                    &mut counts.publishing_acks_resent
                } else {
                    &mut counts.publishing_acks
                } += 1;
                let offsets = runs.iter().flat_map(|run| (run.offset.0..).take(run.count as usize));
                let messages = sent
                    .summary
                    .iter()
                    .zip(offsets)
                    .map(|(sent, offset)| ack_of(sent, offset, *is_resent));
                let accepted = Event::Accepted {
                    producer: sent.producer,
                    topic: 0,
                    messages: messages.collect(),
                };
                // A resent request gets its first result and acknowledges nothing. A seek may have undone the first ack.
                if *is_resent {
                    return Some(accepted);
                }
                self.record(accepted);
                Event::ReceiptsSettled { id: stream.0, refused: Vec::new(), at }
            }
            (CallNote::AckAndPublish(_), Done::Step(AckAndPublishResult::LeaseLost { .. })) => {
                Event::ReceiptsSettled { id: stream.0, refused: vec![0], at }
            }
            (CallNote::Take(options), Done::Taken(Some(leased))) => {
                counts.taken += leased.messages.len() as u64;
                let messages = read(shard, leased, at);
                if self.machine.disk.is_off() {
                    return None;
                }
                Event::Taken(Take {
                    is_visibility: options.kind == LeaseKind::Visibility,
                    deadline: call.asked_at + options.lease_ms.unwrap_or_default() * 1_000,
                    messages,
                })
            }
            (CallNote::Take(_), Done::Taken(None)) => {
                counts.empty_takes += u64::from(until.is_some());
                Event::TookNothing { until, at }
            }
            (CallNote::Settle(items), Done::Settled(results)) => {
                assert_eq!(results.len(), items.len(), "each receipt has a result");
                let refused: Vec<_> = (0..items.len()).filter(|i| results[*i].is_err()).collect();
                counts.receipts_accepted += (items.len() - refused.len()) as u64;
                counts.receipts_refused += refused.len() as u64;
                let id = stream.0;
                Event::ReceiptsSettled { id, refused, at }
            }
            (note, done) => panic!("{done:?} is not a result of {note:?}"),
        })
    }

    /// Records the results of an append's keys, and returns the event for the messages that it stored.
    fn accepted(
        &mut self,
        producer: ProducerIdentity,
        sent: &[Sent],
        results: &[Stored],
        at: u64,
    ) -> Event {
        let mut messages = Vec::new();
        for (sent, &Stored { offset, is_repeat }) in sent.iter().zip(results) {
            let digest = sent.digest;
            let offset = offset.0;
            self.record(Event::KeyAcked { digest, offset, is_repeat, at });
            self.stats.counts.repeats += u64::from(is_repeat);
            messages.extend((!is_repeat).then(|| ack_of(sent, offset, false)));
        }
        Event::Accepted { producer, topic: 0, messages }
    }

    fn give_back(&mut self, stream: StreamId, leased: &Leased) {
        let receipts = leased.messages.iter().map(|(message, _)| Receipt {
            offset: message.lease.offset.0,
            delivery: message.lease.delivery.0,
            how: ReceiptUse::GiveBack,
        });
        self.stats.counts.takes_given_back += 1;
        let call = Call::Settle(leased.subscription, receipts.collect());
        self.call(ConnId::of(stream).0.stream(1), call);
    }
}

/// Reads the bodies of a take. Returns each delivery with its receive count.
fn read(shard: &SimShard, leased: &Leased, at: u64) -> Vec<(Delivery, u32)> {
    let reader = shard.log().reader();
    let mut bodies = Bodies::default();
    let messages = leased.messages.iter().map(|(message, body)| {
        let own = (leased.topic, message.lease.offset);
        let (topic, offset) = body.as_ref().map_or(own, |body| (body.topic, body.offset));
        let delivery = Delivery {
            sub: 0,
            session: 0,
            offset: message.lease.offset.0,
            delivery: message.lease.delivery.0,
            attempt: message.attempt,
            digest: bodies.digest(&reader, topic, offset),
            at,
        };
        (delivery, message.receives)
    });
    messages.collect()
}

fn ack_of(sent: &Sent, offset: u64, is_duplicate: bool) -> PublishAck {
    PublishAck { sequence: sent.sequence, digest: sent.digest, offset: Some(offset), is_duplicate }
}

fn lease_of(receipt: &Receipt) -> LeaseName {
    LeaseName {
        offset: Offset(receipt.offset),
        delivery: millpond_protocol::Delivery(receipt.delivery),
    }
}

fn settlement(how: ReceiptUse) -> Settlement {
    let code = 1;
    let reason = "simulated".to_owned();
    match how {
        ReceiptUse::Ack => Settlement::Ack,
        ReceiptUse::Nack { delay_ms } => Settlement::Nack { delay_ms, code, reason },
        ReceiptUse::Reject => Settlement::Reject { kind: RejectKind::Rejected, code, reason },
        ReceiptUse::Release { delay_ms } => Settlement::Release { delay_ms },
        ReceiptUse::Extend { ms } => Settlement::Extend { lease_ms: Some(ms) },
        ReceiptUse::Delete => Settlement::Delete,
        ReceiptUse::Hide { ms } => Settlement::Hide { ms },
        ReceiptUse::GiveBack => Settlement::GiveBack,
    }
}
