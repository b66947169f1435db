//! The test rig: a queue with an in-memory log and a manual clock.
//!
//! Every record is encoded and decoded, and the invariants are checked after each one. At the end of a test, the log is
//! replayed both in full and from a snapshot, and must produce identical bytes.

mod coalesce;
mod consuming;
mod dead;
mod edits;
mod expiry;
mod fan_out;
mod flow;
mod groups;
mod idle;
mod lanes;
mod ledger;
mod old_levels;
mod publishing;
mod queries;
mod reclaim;
mod reports;
mod restored;
mod rules;
mod running;
mod saved_values;
mod sessions;
mod snapshot;
mod sqs_queue;
mod steps;
mod tasks;

use bytes::{Bytes, BytesMut};
use millpond_protocol::control::{LeaseName, Outcome as Settlement, RejectKind};
use millpond_protocol::hot::{AckRun, ConsumerCredit, Credit};
use millpond_protocol::{
    Delivery, Epoch, ErrorCode, LogIndex, Message, Offset, ProducerKey, Sequence, SessionId,
    SubscriptionConfig, SubscriptionId, Timestamp, TopicConfig, TopicId,
};

use crate::{
    Applied, Effect, LeaseRange, Level, Options, Proposal, PublishRecord, Queue, Record, RecordId,
    Refusal, SettleEntry, StartPosition,
};

/// One delivered message.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Got {
    session: u64,
    offset: u64,
    delivery: u32,
    attempt: u32,
}

struct Logged {
    record_id: RecordId,
    timestamp: Timestamp,
    kind: u8,
    bytes: Vec<u8>,
}

struct Rig {
    queue: Queue,
    /// The level before the first record.
    first_level: Level,
    log: Vec<Logged>,
    now: Timestamp,
    effects: Vec<Effect>,
    /// The results of takes, by taker.
    taken: Vec<(u64, Vec<crate::TakenMessage>)>,
    producers: std::collections::BTreeMap<TopicId, (ProducerKey, u64)>,
    granted: std::collections::BTreeMap<u64, u64>,
    /// Skips the invariant checks and the replay, which would take too long for this test.
    is_large: bool,
    /// Publishes are logged without admission, as version 0.1.0 did.
    is_legacy: bool,
}

impl Rig {
    fn new() -> Self {
        Self::with(Options::default())
    }

    fn large() -> Self {
        let mut rig = Self::new();
        rig.is_large = true;
        rig
    }

    fn with(options: Options) -> Self {
        Self::starting(options, Level::NEWEST)
    }

    /// Returns a rig that applies the rules of `level` until a `Level` record raises it. A level below `Level::Holds` is not
    /// served, and only builds the state for a test of the raise or of old bytes.
    fn at(level: Level) -> Self {
        Self::starting(Options::default(), level)
    }

    fn starting(options: Options, level: Level) -> Self {
        Self {
            queue: queue_at(options, level),
            first_level: level,
            log: Vec::new(),
            now: Timestamp(1_000_000_000_000),
            effects: Vec::new(),
            taken: Vec::new(),
            producers: Default::default(),
            granted: Default::default(),
            is_large: false,
            is_legacy: false,
        }
    }

    fn apply(&mut self, record: &Record<'_>) -> Applied {
        self.now = self.now.next();
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        let record_id = RecordId { index: LogIndex(self.log.len() as u64 + 1), record: 0 };
        let read = Record::decode(record.kind(), &bytes).unwrap();
        assert_eq!(&read, record, "a record decodes to itself");
        let outcome = self.queue.apply(record_id, self.now, &read, &mut self.effects);
        if !self.is_large {
            self.queue.check_invariants();
        }
        self.log.push(Logged { record_id, timestamp: self.now, kind: record.kind(), bytes });
        outcome
    }

    fn wait(&mut self, ms: u64) {
        self.now = self.now.plus_ms(ms);
    }

    fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    fn topic(&mut self, name: &str) -> TopicId {
        self.topic_with(name, TopicConfig::default())
    }

    fn topic_with(&mut self, name: &str, config: TopicConfig) -> TopicId {
        match self.apply(&Record::TopicCreate { name, config }) {
            Applied::TopicCreated(id) => id,
            other => panic!("{other:?}"),
        }
    }

    fn sub(&mut self, topic: TopicId, name: &str) -> SubscriptionId {
        self.sub_with(topic, name, plain())
    }

    fn sub_with(
        &mut self,
        topic: TopicId,
        name: &str,
        config: SubscriptionConfig,
    ) -> SubscriptionId {
        let outcome = self.apply(&Record::SubscriptionCreate {
            topic,
            name,
            config,
            start: StartPosition::Earliest,
        });
        match outcome {
            Applied::SubscriptionCreated(id) => id,
            other => panic!("{other:?}"),
        }
    }

    fn open(&mut self, subscription: SubscriptionId, session: u64) -> Applied {
        self.granted.remove(&session);
        self.apply(&Record::SessionOpen {
            subscription,
            session: SessionId(session),
            token: session + 100,
            consumer_name: &format!("consumer-{session}"),
        })
    }

    /// Opens a session with credit for `credit` messages.
    fn consumer(&mut self, subscription: SubscriptionId, session: u64, credit: u64) {
        let opened = self.open(subscription, session);
        assert!(matches!(opened, Applied::SessionOpened { .. }), "{opened:?}");
        self.grant(session, credit);
    }

    /// Grants credit for `credit` more messages.
    fn grant(&mut self, session: u64, credit: u64) {
        *self.granted.entry(session).or_default() += credit;
        self.report_started(session, 0);
    }

    /// Reports that the first `begun` deliveries of the attachment have been started.
    fn report_started(&mut self, session: u64, begun: u64) {
        let credit = ConsumerCredit {
            credit: Credit {
                max_messages: self.granted.get(&session).copied().unwrap_or(0),
                max_bytes: u64::MAX,
            },
            begun,
        };
        self.queue.credit(SessionId(session), credit, self.now);
    }

    fn publish(&mut self, topic: TopicId, count: u64) -> u64 {
        let messages: Vec<_> = (0..count).map(|_| Message::new("x")).collect();
        self.publish_messages(topic, &messages)
    }

    /// Publishes with the rig's producer for this topic, and returns the first offset.
    fn publish_messages(&mut self, topic: TopicId, messages: &[Message]) -> u64 {
        match self.try_publish(topic, messages) {
            Applied::Published { appended: Some(run), .. } => run.base.0,
            other => panic!("{other:?}"),
        }
    }

    fn try_publish(&mut self, topic: TopicId, messages: &[Message]) -> Applied {
        let (key, last) = match self.producers.get(&topic) {
            Some(producer) => *producer,
            None => (self.open_producer(topic, Some("own")).0, 0),
        };
        let sequences = last + 1..last + 1 + messages.len() as u64;
        let bytes = batch(messages, sequences);
        let outcome = self.offer(PublishRecord {
            topic,
            producer: key,
            epoch: Epoch(1),
            previous: Sequence(last),
            count: messages.len() as u32,
            messages: &bytes,
        });
        let last = match &outcome {
            Applied::Published { last_accepted, .. } => last_accepted.0,
            Applied::PublishRefused { last_accepted, .. } => last_accepted.0,
            other => panic!("{other:?}"),
        };
        self.producers.insert(topic, (key, last));
        outcome
    }

    /// Logs and applies a publish if admission lets it pass.
    fn offer(&mut self, publish: PublishRecord<'_>) -> Applied {
        if self.is_legacy {
            return self.apply(&Record::legacy_publish(publish));
        }
        if let Err(error) = self.queue.check_publish(&publish) {
            let last_accepted = self.queue.last_accepted(publish.producer);
            return Applied::PublishRefused { last_accepted, error };
        }
        let record = self.queue.admit(publish);
        self.apply(&record)
    }

    fn open_producer(&mut self, topic: TopicId, name: Option<&str>) -> (ProducerKey, Epoch, u64) {
        let outcome = self.apply(&Record::OpenProducer { topic, producer_id: name, resume: None });
        match outcome {
            Applied::ProducerOpened { producer, epoch, last_sequence, .. } => {
                (producer, epoch, last_sequence.0)
            }
            other => panic!("{other:?}"),
        }
    }

    fn dispatch(&mut self) -> Vec<Proposal> {
        let mut out = Vec::new();
        for _ in 0..10_000 {
            if !self.queue.dispatch(self.now, 100_000, &mut out) {
                return out;
            }
        }
        panic!("dispatch never runs out of work: {out:?}");
    }

    /// Dispatches and applies proposals until there are none left. Returns the deliveries in order.
    fn run(&mut self) -> Vec<Got> {
        let mut got = Vec::new();
        for _ in 0..1_000 {
            let proposals = self.dispatch();
            if proposals.is_empty() {
                return got;
            }
            for proposal in proposals {
                self.enact(&proposal, &mut got);
            }
        }
        panic!("proposals never stop");
    }

    fn enact(&mut self, proposal: &Proposal, got: &mut Vec<Got>) {
        match proposal {
            Proposal::Lease { record, session, ranges, .. } => {
                self.apply(record);
                for range in ranges {
                    got.extend((range.offset.0..).take(range.count as usize).map(|offset| Got {
                        session: session.0,
                        offset,
                        delivery: range.delivery.0,
                        attempt: range.attempt,
                    }));
                }
            }
            Proposal::Log(record) => {
                self.apply(record);
            }
            Proposal::Take { record, taker } => {
                let Applied::Taken(taken) = self.apply(record) else {
                    panic!("the take was refused");
                };
                self.taken.push((taker.id, taken));
            }
            Proposal::NothingToTake { taker } => self.taken.push((*taker, Vec::new())),
            Proposal::Stream { session, offset, count, .. } => {
                got.extend((offset.0..).take(*count as usize).map(|offset| Got {
                    session: session.0,
                    offset,
                    delivery: 0,
                    attempt: 0,
                }))
            }
        }
    }

    /// Like `run`, but returns only the delivered offsets.
    fn offsets(&mut self) -> Vec<u64> {
        self.run().iter().map(|got| got.offset).collect()
    }

    /// Runs the queue for `ms` of simulated time. Returns each delivery with the milliseconds elapsed before it.
    fn run_for(&mut self, ms: u64) -> Vec<(u64, Got)> {
        let start = self.now;
        let end = start.plus_ms(ms);
        let mut got = Vec::new();
        loop {
            let at = self.now.ms_since(start);
            got.extend(self.run().into_iter().map(|one| (at, one)));
            match self.queue.next_wakeup(self.now) {
                Some(at) if at <= end => self.now = self.now.next().max(at),
                _ => break,
            }
        }
        self.now = self.now.max(end);
        got
    }

    /// Leases never-delivered messages to this session directly, bypassing dispatch.
    fn lease(&mut self, subscription: SubscriptionId, session: u64, offset: u64, count: u32) {
        let range = LeaseRange { offset: Offset(offset), count, delivery: Delivery(1) };
        self.apply(&Record::Lease {
            subscription,
            session: SessionId(session),
            ranges: vec![range],
        });
    }

    fn ack(&mut self, sub: SubscriptionId, session: u64, offset: u64, delivery: u32) -> Applied {
        self.acks(sub, session, &[(offset, delivery, 1)])
    }

    fn acks(&mut self, sub: SubscriptionId, session: u64, runs: &[(u64, u32, u32)]) -> Applied {
        let acks = runs.iter().map(|(offset, delivery, run)| AckRun {
            offset: Offset(*offset),
            delivery: Delivery(*delivery),
            run: *run,
        });
        self.apply(&Record::Settle {
            subscription: sub,
            session: SessionId(session),
            acks: acks.collect(),
            items: Vec::new(),
        })
    }

    fn settle(
        &mut self,
        sub: SubscriptionId,
        session: u64,
        offset: u64,
        delivery: u32,
        outcome: Settlement,
    ) -> Applied {
        self.settle_all(sub, session, [(lease(offset, delivery), outcome)])
    }

    /// Logs these settlements in one record, as the broker does.
    fn settle_all(
        &mut self,
        sub: SubscriptionId,
        session: u64,
        items: impl IntoIterator<Item = (LeaseName, Settlement)>,
    ) -> Applied {
        let entry =
            |(lease, outcome)| SettleEntry { lease, outcome, begun_at: None, history: Vec::new() };
        let items = items.into_iter().map(entry).collect();
        let record = self.queue.settle_record(sub, SessionId(session), Vec::new(), items);
        self.apply(&record)
    }

    fn nack(&mut self, sub: SubscriptionId, session: u64, offset: u64, delivery: u32) -> Applied {
        self.settle(sub, session, offset, delivery, nack())
    }

    fn end(&mut self, session: u64) -> Applied {
        self.apply(&Record::SessionEnd {
            session: SessionId(session),
            clean: true,
            begun: Vec::new(),
            story: None,
        })
    }

    fn view(&self, sub: SubscriptionId) -> millpond_protocol::control::SubscriptionView {
        self.queue.subscription_view(sub, self.now).unwrap()
    }

    /// Returns a subscription's dead letters with their offsets.
    fn dead_letters(&self, topic: &str, sub: &str) -> Vec<(u64, crate::DeadLetter)> {
        let dead = self.queue.dead_topic(topic, sub).unwrap();
        let page = self.queue.dead_letters(dead, topic, sub, Offset(0), 1_000);
        page.letters.into_iter().map(|(at, letter)| (at.0, letter)).collect()
    }

    /// Replays the log in full, and again from a snapshot that starts halfway and is serialized while replay continues.
    fn check_replay(&mut self) {
        let want = self.queue.chunks();
        // With so little memory, most changes are flushed at once, which must make no difference.
        let options = Options { retry_bytes_max: 8 << 10, ..self.queue.options.clone() };
        let mut again = queue_at(options, self.first_level);
        let mut half = Vec::new();
        for (at, logged) in self.log.iter().enumerate() {
            if at == self.log.len() / 2 {
                again.begin_snapshot();
            }
            replay(&mut again, logged);
            if at % 3 == 0
                && let Some(delta) = again.continue_snapshot(1)
            {
                half = delta.dirty;
            }
        }
        if let Some(delta) = again.continue_snapshot(usize::MAX) {
            half = delta.dirty;
        }
        assert_eq!(again.chunks(), want, "the same records make the same state");
        let digests = |queue: &Queue| snapshot::digest::pass(queue, 200);
        assert_eq!(digests(&again), digests(&self.queue));
        if half.is_empty() {
            return;
        }
        let mut restored = Queue::restore(self.queue.options.clone(), half.into_iter()).unwrap();
        for logged in &self.log[self.log.len() / 2..] {
            replay(&mut restored, logged);
        }
        restored.check_invariants();
        assert_eq!(restored.chunks(), want, "snapshot and suffix make the same state");
        assert_eq!(digests(&restored), digests(&self.queue));
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        if !self.is_large && !std::thread::panicking() {
            self.check_replay();
        }
    }
}

fn queue_at(options: Options, level: Level) -> Queue {
    let mut queue = Queue::new(options);
    queue.raise_level(level.number());
    queue
}

fn replay(queue: &mut Queue, logged: &Logged) {
    let record = Record::decode(logged.kind, &logged.bytes).unwrap();
    queue.apply(logged.record_id, logged.timestamp, &record, &mut Vec::new());
}

fn batch(messages: &[Message], sequences: impl IntoIterator<Item = u64>) -> Vec<u8> {
    let mut out = BytesMut::new();
    for (message, sequence) in messages.iter().zip(sequences) {
        message.encode(Sequence(sequence), &mut out);
    }
    out.to_vec()
}

/// Returns the default configuration without jitter.
fn plain() -> SubscriptionConfig {
    SubscriptionConfig { jitter: millpond_protocol::Jitter::None, ..Default::default() }
}

fn lease(offset: u64, delivery: u32) -> LeaseName {
    LeaseName { offset: Offset(offset), delivery: Delivery(delivery) }
}

fn nack() -> Settlement {
    Settlement::Nack { delay_ms: None, code: 5, reason: "no".into() }
}

fn reject() -> Settlement {
    Settlement::Reject { kind: RejectKind::Rejected, code: 6, reason: "never".into() }
}

fn release() -> Settlement {
    Settlement::Release { delay_ms: None }
}

fn settled(count: u64) -> Applied {
    Applied::Settled { count, refused: Vec::new() }
}

fn late(state: millpond_protocol::control::MessageState) -> Applied {
    Applied::Settled {
        count: 1,
        refused: vec![Refusal { ordinal: 0, code: ErrorCode::LeaseLost, state }],
    }
}

fn code(outcome: &Applied) -> Option<ErrorCode> {
    match outcome {
        Applied::Error(error) | Applied::PublishRefused { error, .. } => Some(error.code),
        _ => None,
    }
}
