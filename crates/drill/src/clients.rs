//! Producers and consumers that keep running whatever happens to the broker, and record every operation.
//!
//! How a consumer handles a message depends only on its digest and its attempt and delivery numbers, so it is
//! repeatable.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use millpond_client::{
    Client, Delivery, Error, ErrorClass, Message, MessageView, Nack, Offset, Producer, Receipt,
    Reject, Sequence, StreamSubscription, Subscription,
};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use crate::history::{self, ProducerIdentity, PublishAck, Seen, Sent, SettleKind, SubNo, TopicNo};
use crate::recorder::{Persistent, Recorder, settling};

/// The subscription's max attempts, and the backoff between them.
pub const ATTEMPTS_MAX: u32 = 3;
pub const WAITS_MS: [u64; 2] = [20, 40];
/// The maximum number of messages in flight per producer.
const IN_FLIGHT_MAX: usize = 256;
/// A stream consumer commits after this many messages.
pub const COMMIT_EVERY: u64 = 16;
/// One in this many messages is large.
const LARGE_EVERY: u64 = 48;

/// A producer's identity in the history, and its publishing rate.
#[derive(Clone, Debug)]
pub struct Publisher {
    pub key: u64,
    pub topic: TopicNo,
    pub persistent: Persistent,
    pub burst: u64,
    pub pause: Duration,
    /// While this is set, it sends nothing new.
    pub is_paused: Arc<AtomicBool>,
}

impl Publisher {
    pub fn id(&self) -> String {
        format!("producer-{}", self.key)
    }

    fn identity(&self) -> ProducerIdentity {
        ProducerIdentity { key: self.key, epoch: 0 }
    }

    pub fn sent(&self, sequence: u64) -> Sent {
        Sent { sequence, digest: self.key << 32 | sequence, delay_ms: 0, ttl_ms: 0 }
    }

    /// Publishes from the sequence after `accepted` until `stop` is set, then waits for all acks.
    pub async fn run(
        self,
        mut producer: Producer,
        accepted: u64,
        recorder: Arc<Recorder>,
        stop: watch::Receiver<bool>,
    ) {
        let (receipts, taken) = mpsc::channel(IN_FLIGHT_MAX);
        let acks = self.clone().record_acks(taken, recorder.clone());
        let sending = async {
            let receipts = receipts;
            let mut sequence = accepted;
            while !*stop.borrow() {
                let is_paused = self.is_paused.load(Ordering::Relaxed);
                for _ in 0..if is_paused { 0 } else { self.burst } {
                    sequence += 1;
                    if self.send(&mut producer, &recorder, sequence, &receipts).await.is_break() {
                        return;
                    }
                }
                sleep(self.pause).await;
            }
        };
        tokio::join!(sending, acks);
    }

    /// Sends one message and passes its receipt to `receipts`. It breaks if nothing more can be sent.
    pub async fn send(
        &self,
        producer: &mut Producer,
        recorder: &Recorder,
        sequence: u64,
        receipts: &mpsc::Sender<(Sent, Receipt)>,
    ) -> ControlFlow<()> {
        let sent = self.sent(sequence);
        let message = Message::new(message_payload(sent.digest));
        // Reserve the receipt's slot first, so that the result of every sent message gets recorded.
        let Ok(slot) = receipts.reserve().await else { return ControlFlow::Break(()) };
        recorder.sent(self.identity(), self.topic, sent, self.persistent);
        let queued = producer.enqueue_with_sequence(message, Sequence(sequence)).await;
        match queued {
            Ok(receipt) => slot.send((sent, receipt)),
            Err(error) if error.class() == ErrorClass::Backpressure => {
                recorder.refused(sent.digest)
            }
            Err(error) => {
                recorder.fault(format!("{} cannot send: {error}", self.id()));
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    }

    async fn record_acks(
        self,
        mut taken: mpsc::Receiver<(Sent, Receipt)>,
        recorder: Arc<Recorder>,
    ) {
        while let Some((sent, receipt)) = taken.recv().await {
            self.acked(sent, receipt.await, &recorder);
        }
    }

    fn acked(
        &self,
        sent: Sent,
        answer: Result<millpond_client::SendReceipt, Error>,
        recorder: &Recorder,
    ) {
        match answer {
            Ok(receipt) => {
                let placed = PublishAck {
                    sequence: sent.sequence,
                    digest: sent.digest,
                    offset: receipt.offset.map(|offset| offset.0),
                    is_duplicate: receipt.duplicate,
                };
                recorder.accepted(self.identity(), self.topic, placed);
            }
            Err(error) if error.class() == ErrorClass::Backpressure => {
                recorder.refused(sent.digest)
            }
            // A per-process producer does not resend, so it gets no ack when its broker dies.
            Err(_) if self.persistent == Persistent::No => {}
            Err(error) => recorder.fault(format!("{}, {sent:?}: {error}", self.id())),
        }
    }
}

/// Returns the payload for a digest: the digest itself, then padding derived from it.
pub fn message_payload(digest: u64) -> Bytes {
    let mixed = mix(digest);
    let length =
        if digest.is_multiple_of(LARGE_EVERY) { 20_000 + mixed % 40_000 } else { 16 + mixed % 400 };
    let mut bytes = digest.to_le_bytes().to_vec();
    bytes.resize(length as usize, mixed as u8);
    Bytes::from(bytes)
}

/// Returns the digest of a payload, or `None` if its bytes are wrong.
pub fn digest_of(payload: &[u8]) -> Option<u64> {
    let digest = u64::from_le_bytes(*payload.first_chunk()?);
    (payload == message_payload(digest)).then_some(digest)
}

/// Converts a stored message for the oracle. A corrupt one gets a digest that was never sent.
pub fn seen(offset: Offset, message: &[u8]) -> Seen {
    let view = MessageView::split(message).ok();
    let view = view.and_then(|(view, _)| view.verify().is_ok().then_some(view));
    Seen {
        offset: offset.0,
        sequence: view.map_or(0, |view| view.sequence().0),
        digest: view.and_then(|view| digest_of(view.payload())).unwrap_or(u64::MAX),
    }
}

/// Chooses how a consumer settles a delivery.
fn choose_settlement(digest: u64, attempt: u32, delivery: u32) -> SettleKind {
    match mix(digest) % 100 {
        0..10 => SettleKind::Nack { delay_ms: None },
        10..18 if attempt == 1 => SettleKind::Nack { delay_ms: None },
        18..22 if attempt == 1 => SettleKind::Nack { delay_ms: Some(30) },
        22..26 => SettleKind::Reject,
        26..32 if delivery == 1 => SettleKind::Release { delay_ms: Some(10) },
        _ => SettleKind::Ack,
    }
}

/// Returns the simulated processing time of an attempt.
fn processing_time(digest: u64, attempt: u32) -> Duration {
    match mix(digest ^ u64::from(attempt)) % 16 {
        0 => Duration::from_millis(30),
        1 => Duration::from_millis(5),
        _ => Duration::ZERO,
    }
}

/// A consumer of a queue subscription.
pub struct Consumer {
    pub sub: SubNo,
    pub session: u64,
    pub recorder: Arc<Recorder>,
}

impl Consumer {
    /// Receives and settles messages until `stop` is set.
    pub async fn run(self, mut subscription: Subscription, mut stop: watch::Receiver<bool>) {
        let mut working: FuturesUnordered<BoxFuture<'_, ()>> = FuturesUnordered::new();
        loop {
            tokio::select! {
                next = subscription.next() => match next {
                    Some(Ok(delivery)) => {
                        let digest = self.record_delivery(&delivery);
                        working.push(Box::pin(self.settle(delivery, digest)));
                    }
                    Some(Err(error)) => {
                        return self.recorder.fault(format!("consumer {} ended: {error}", self.session));
                    }
                    None => return self.recorder.fault(format!("consumer {} was closed", self.session)),
                },
                Some(()) = working.next() => {}
                _ = stop.wait_for(|stop| *stop) => break,
            }
        }
        while working.next().await.is_some() {}
        subscription.close().await;
    }

    fn record_delivery(&self, delivery: &Delivery) -> u64 {
        let digest = digest_of(delivery.payload());
        self.recorder.delivered(history::Delivery {
            sub: self.sub,
            session: self.session,
            offset: delivery.offset().0,
            delivery: delivery.delivery(),
            attempt: delivery.attempt(),
            digest,
            at: self.recorder.now_us(),
        });
        digest.unwrap_or(0)
    }

    async fn settle(&self, delivery: Delivery, digest: u64) {
        let attempt = delivery.attempt();
        let number = delivery.delivery();
        let wait = processing_time(digest, attempt);
        if wait > Duration::ZERO {
            sleep(wait).await;
        }
        let how = choose_settlement(digest, attempt, number);
        let item = settling(delivery.offset().0, number, how);
        let breaks = self.recorder.counts().breaks;
        let id = self.recorder.settling(self.sub, self.session, item);
        let output = match how {
            SettleKind::Ack | SettleKind::Extend => delivery.ack().await,
            SettleKind::Nack { delay_ms } => {
                let nack = Nack { delay: delay_ms.map(Duration::from_millis), ..Nack::new("no") };
                delivery.nack(nack).await
            }
            SettleKind::Reject => delivery.reject(Reject::new("never")).await,
            SettleKind::Release { delay_ms } => {
                delivery.release(delay_ms.map(Duration::from_millis)).await
            }
        };
        match output {
            Ok(()) => self.recorder.settled(id, false),
            // The client resends a settlement after a reconnect. The first copy may have counted and led to a new
            // lease, so this refusal proves nothing.
            Err(Error::LeaseLost { state: Some(_) }) if self.recorder.counts().breaks != breaks => {
            }
            Err(Error::LeaseLost { state: Some(_) }) => self.recorder.settled(id, true),
            // The session was lost, so the outcome is unknown.
            Err(Error::LeaseLost { state: None } | Error::Ambiguous) => {}
            Err(error) => self.recorder.fault(format!("{item:?} was not settled: {error}")),
        }
    }
}

/// A consumer of a stream subscription.
pub struct Reader {
    pub sub: SubNo,
    pub session: u64,
    pub recorder: Arc<Recorder>,
}

impl Reader {
    /// Reads and commits until `stop` is set.
    pub async fn run(self, mut stream: StreamSubscription, mut stop: watch::Receiver<bool>) {
        let mut next = None;
        let mut committed = 0;
        let mut binding = 0;
        let mut committing = FuturesUnordered::new();
        let mut stops = u64::MAX;
        loop {
            tokio::select! {
                item = stream.next() => {
                    let message = match item {
                        Some(Ok(message)) => message,
                        other => {
                            let what = other.map(|item| item.map(|_| ()));
                            return self.recorder.fault(format!("reader {} ended: {what:?}", self.session));
                        }
                    };
                    let offset = message.offset().0;
                    let present = self.recorder.counts().stops;
                    if next != Some(offset) || stops != present {
                        self.check_resume_offset(offset, next, binding);
                        self.recorder.active(self.sub, self.session, offset);
                        stops = present;
                    }
                    next = Some(offset + 1);
                    binding = committed;
                    self.recorder.delivered(history::Delivery {
                        sub: self.sub,
                        session: self.session,
                        offset,
                        delivery: 0,
                        attempt: 1,
                        digest: digest_of(message.payload()),
                        at: self.recorder.now_us(),
                    });
                    if (offset + 1).is_multiple_of(COMMIT_EVERY) {
                        let id = self.recorder.committing(self.sub, offset + 1);
                        let receipt = stream.commit(Offset(offset + 1));
                        committing.push(async move { (id, offset + 1, receipt.await) });
                    }
                }
                Some((id, upto, output)) = committing.next() => match output {
                    Ok(()) => {
                        committed = committed.max(upto);
                        self.recorder.committed(id, false);
                    }
                    Err(Error::LeaseLost { .. } | Error::Ambiguous) => {}
                    Err(error) => self.recorder.fault(format!("commit of {upto}: {error}")),
                },
                _ = stop.wait_for(|stop| *stop) => break,
            }
        }
        stream.close().await;
    }

    /// Checks that the stream resumed between the last binding commit and the next unread offset.
    ///
    /// A commit is binding only if it was confirmed before the previous message arrived. One confirmed later may have
    /// been resent on a new connection whose stream was already open.
    fn check_resume_offset(&self, offset: u64, next: Option<u64>, binding: u64) {
        let upto = next.unwrap_or(0);
        if offset > upto || offset < binding {
            self.recorder.fault(format!(
                "I7: the stream resumed at {offset}; it was read up to {upto} and committed up to {binding}"
            ));
        }
    }
}

/// Hashes a number (SplitMix64).
fn mix(number: u64) -> u64 {
    let mut mixed = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ mixed >> 31
}

/// Connects a client that trusts the broker's CA and keeps retrying through outages.
pub async fn connect(url: &str, ca: Vec<u8>, name: &str) -> Result<Client, Error> {
    // A drill kills a client by ending its runtime.
    millpond_client::internal::on_runtime(Client::builder(), tokio::runtime::Handle::current())
        .ca_pem(ca)
        .name(name)
        .send_timeout(Duration::from_secs(300))
        .circuit_breaker(u32::MAX, Duration::from_millis(1))
        .connect(url)
        .await
}
