//! The properties of idempotency keys (I18) and of acknowledging and publishing in one step (I19).
//!
//! Both concern only which messages are stored and which are finished, so they have a small model of their own. It has
//! one topic with two subscriptions, or with none. Messages have one of a few keys, and requests publish to the same
//! topic.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use millpond_protocol::ack_and_publish::AckAndPublishResult;
use millpond_protocol::control::{LeaseName, RejectKind};
use millpond_protocol::hot::AckKind;
use millpond_protocol::policy::{Backoff, Jitter, TopicPatch};
use millpond_protocol::rules::TopicRules;
use millpond_protocol::{
    Epoch, LogIndex, Message, ProducerKey, Sequence, SubscriptionConfig, SubscriptionId, Timestamp,
    TopicConfig, TopicId,
};
use millpond_queue::{
    Applied, ClaimRecord, LeaseKind, Options, Proposal, PublishRecord, PublishingAck, Queue,
    Record, RecordId, Rules, Settlement, StartPosition, Taker,
};
use proptest::prelude::*;

const TOPIC: TopicId = TopicId(1);

/// The offset of each message of a batch, and whether it is a repeat.
type Results = Vec<(u64, bool)>;

#[derive(Clone, Debug)]
enum Op {
    /// Admits all these batches before it applies the first, as a commit group does. The flag selects the producer.
    Publish(Vec<(bool, Vec<u8>)>),
    /// Sends the producer's last batch again.
    Resend,
    Take(usize),
    /// Settles one of the latest leases, which may have ended.
    Settle(usize, u8),
    AckAndPublish(usize, Vec<u8>),
    Advance(u64),
    Windows(u64, u64),
    Seek,
    Purge,
    Clear,
    Restart,
}

fn op() -> impl Strategy<Value = Op> {
    let messages = |min| proptest::collection::vec(any::<u8>(), min..6);
    prop_oneof![
        6 => proptest::collection::vec((any::<bool>(), messages(1)), 1..4).prop_map(Op::Publish),
        1 => Just(Op::Resend),
        6 => (0..2_usize).prop_map(Op::Take),
        5 => (0..6_usize, 0..4_u8).prop_map(|(nth, how)| Op::Settle(nth, how)),
        8 => (0..6_usize, messages(0)).prop_map(|(nth, messages)| Op::AckAndPublish(nth, messages)),
        3 => (0..2_500_u64).prop_map(Op::Advance),
        1 => (1_000..4_000_u64, 1_000..9_000_u64).prop_map(|(window, unique)| Op::Windows(window, unique)),
        1 => proptest::sample::select(vec![Op::Seek, Op::Seek, Op::Purge, Op::Clear]),
        1 => Just(Op::Restart),
    ]
}

fn message(choice: u8) -> Message {
    let mut message = Message::new(vec![choice; usize::from(choice % 7)]);
    let key = [choice % 6];
    message.delay_ms = if choice > 230 { 700 } else { 0 };
    match choice / 6 % 4 {
        0 => message,
        1 => message.with_idempotency_key(key),
        _ => message.with_unique_key(key),
    }
}

fn encode(choices: &[u8], after: u64) -> Bytes {
    let mut bytes = BytesMut::new();
    for (sequence, choice) in (after + 1..).zip(choices) {
        message(*choice).encode(Sequence(sequence), &mut bytes);
    }
    bytes.freeze()
}

#[derive(Copy, Clone, Debug)]
struct Claim {
    offset: u64,
    expires_at: Timestamp,
    is_unique: bool,
}

#[derive(Debug, Default)]
struct Sub {
    id: SubscriptionId,
    unfinished: BTreeSet<u64>,
    /// The latest lease of each message since it was last replayed, and whether it is still current.
    leases: BTreeMap<u64, (LeaseName, bool)>,
}

#[derive(Default)]
struct World {
    queue: Queue,
    now: Timestamp,
    records: u64,
    first: u64,
    next: u64,
    claims: BTreeMap<Vec<u8>, Claim>,
    windows_ms: (u64, u64),
    subs: Vec<Sub>,
    /// Every lease ever granted, with the index of its subscription.
    granted: Vec<(usize, LeaseName)>,
    /// The result of the last request that finished each message of each subscription.
    requests: BTreeMap<(usize, u64), (LeaseName, Results)>,
    last_sequence: u64,
    last_batch: Option<(Vec<u8>, Results)>,
}

impl World {
    fn new(subscriptions: usize) -> Self {
        let mut world = Self { queue: Queue::new(options()), ..Self::default() };
        world.apply(&Record::Level(millpond_queue::Level::NEWEST.number()));
        let config = TopicConfig { retention_ms: 3_600_000, ..TopicConfig::default() };
        world.apply(&Record::TopicCreate { name: "t", config });
        world.run(&Op::Windows(2_000, 6_000));
        world.apply(&Record::OpenProducer { topic: TOPIC, producer_id: Some("p"), resume: None });
        let config = SubscriptionConfig {
            backoff: Backoff::Fixed { wait_ms: 0 },
            jitter: Jitter::None,
            max_attempts: 999,
            max_deliveries: 999,
            ..SubscriptionConfig::default()
        };
        for name in ["a", "b"].into_iter().take(subscriptions) {
            let config = config.clone();
            let start = StartPosition::Earliest;
            let Applied::SubscriptionCreated(id) =
                world.apply(&Record::SubscriptionCreate { topic: TOPIC, name, config, start })
            else {
                panic!("the subscription is created");
            };
            world.subs.push(Sub { id, ..Sub::default() });
        }
        world
    }

    fn apply(&mut self, record: &Record<'_>) -> Applied {
        self.now = self.now.next();
        self.records += 1;
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        let place = RecordId { index: LogIndex(self.records), record: 0 };
        let record = Record::decode(record.kind(), &bytes).unwrap();
        self.queue.apply(place, self.now, &record, &mut Vec::new())
    }

    fn run(&mut self, op: &Op) {
        match *op {
            Op::Publish(ref batches) => self.publish(batches),
            Op::Resend => self.resend(),
            Op::Take(sub) if sub < self.subs.len() => {
                let kind = LeaseKind::Native;
                let until = self.now;
                let taker =
                    Taker { id: 1, count: 2, bytes: u64::MAX, kind, lease_ms: 3_000, until };
                self.queue.add_taker(self.subs[sub].id, taker, self.now).unwrap();
            }
            Op::Settle(nth, how) => self.settle(nth, how),
            Op::AckAndPublish(nth, ref messages) => self.ack_and_publish(nth, messages),
            Op::Advance(ms) => self.now = self.now.plus_ms(ms),
            Op::Windows(window_ms, unique_ms) => {
                self.windows_ms = (window_ms, unique_ms);
                let rules =
                    TopicRules::new().idempotency_window_ms(window_ms).unique_max_ms(unique_ms);
                let update = Record::TopicUpdate { topic: TOPIC, patch: TopicPatch::default() };
                self.apply(&update.with_rules(Rules::Topic(rules)).unwrap());
            }
            Op::Seek if !self.subs.is_empty() => {
                let sub = &mut self.subs[0];
                sub.leases.retain(|offset, _| sub.unfinished.contains(offset));
                sub.unfinished = (self.first..self.next).collect();
                let subscription = sub.id;
                self.apply(&Record::SubscriptionSeek { subscription, to: StartPosition::Earliest });
            }
            Op::Purge => {
                self.first = self.next;
                self.subs.iter_mut().for_each(|sub| sub.unfinished.clear());
                self.apply(&Record::TopicPurge { topic: TOPIC });
            }
            Op::Clear => {
                self.claims.clear();
                self.apply(&Record::Claims(Box::new(ClaimRecord::Clear { topic: TOPIC })));
            }
            Op::Restart => {
                self.queue = Queue::restore(options(), self.queue.chunks().into_iter()).unwrap();
                self.apply(&Record::Start { recovery_epoch: 1 });
            }
            Op::Take(_) | Op::Seek => {}
        }
        self.dispatch();
        assert_eq!(self.queue.topic_view(TOPIC).unwrap().next.0, self.next);
        for sub in &self.subs {
            let backlog = self.queue.subscription_view(sub.id, self.now).unwrap().backlog;
            assert_eq!(backlog, sub.unfinished.len() as u64);
        }
    }

    fn dispatch(&mut self) {
        let mut proposals = Vec::new();
        let mut has_more = true;
        while has_more {
            has_more =
                self.queue.dispatch(self.now, 1_000, &mut proposals) || !proposals.is_empty();
            for proposal in std::mem::take(&mut proposals) {
                let (Proposal::Log(record) | Proposal::Take { record, .. }) = proposal else {
                    continue;
                };
                let outcome = self.apply(&record);
                let index_of = |id| self.subs.iter().position(|sub| sub.id == id).unwrap();
                match (record, outcome) {
                    (Record::Take(take), Applied::Taken(taken)) => {
                        let sub = index_of(take.subscription);
                        for lease in taken.iter().map(|message| message.lease) {
                            assert!(self.subs[sub].unfinished.contains(&lease.offset.0));
                            self.subs[sub].leases.insert(lease.offset.0, (lease, true));
                            self.granted.push((sub, lease));
                        }
                    }
                    (Record::TimedOut(timed_out), _) => {
                        let sub = index_of(timed_out.subscription);
                        let failed = timed_out.failed.iter().map(|item| item.lease);
                        for lease in failed.chain(timed_out.released.iter().copied()) {
                            self.subs[sub].leases.insert(lease.offset.0, (lease, false));
                        }
                    }
                    _ => {}
                }
            }
        }
    }

    /// Returns the claims that hold now.
    fn holding(&self) -> BTreeMap<Vec<u8>, u64> {
        let is_unfinished = |offset| {
            if self.subs.is_empty() {
                offset >= self.first
            } else {
                self.subs.iter().any(|sub| sub.unfinished.contains(&offset))
            }
        };
        let claims = self.claims.iter();
        let holding = claims.filter(|(_, claim)| {
            self.now < claim.expires_at && (!claim.is_unique || is_unfinished(claim.offset))
        });
        holding.map(|(key, claim)| (key.clone(), claim.offset)).collect()
    }

    /// I18: a message is stored exactly if no claim on its key holds, and otherwise gets the claimant's offset.
    fn store(&mut self, choices: &[u8], holding: &mut BTreeMap<Vec<u8>, u64>) -> Results {
        let store = |choice: &u8| {
            let message = message(*choice);
            let offset = self.next;
            if let Some(key) = message.idempotency_key() {
                if let Some(claimant) = holding.get(key.bytes) {
                    return (*claimant, true);
                }
                let (window_ms, unique_ms) = self.windows_ms;
                let expires_at = self.now.plus_ms(if key.is_unique {
                    message.delay_ms + unique_ms
                } else {
                    window_ms
                });
                holding.insert(key.bytes.to_vec(), offset);
                self.claims.insert(
                    key.bytes.to_vec(),
                    Claim { offset, expires_at, is_unique: key.is_unique },
                );
            }
            self.next += 1;
            self.subs.iter_mut().for_each(|sub| _ = sub.unfinished.insert(offset));
            (offset, false)
        };
        choices.iter().map(store).collect()
    }

    fn admit<'a>(&mut self, after: Option<u64>, count: usize, messages: &'a [u8]) -> Record<'a> {
        let mut publish = PublishRecord::without_producer(TOPIC, count as u32, messages);
        if let Some(previous) = after {
            publish.producer = ProducerKey(1);
            publish.epoch = Epoch(1);
            publish.previous = Sequence(previous);
        }
        self.queue.admit_keyed(publish, self.now).unwrap()
    }

    fn publish(&mut self, batches: &[(bool, Vec<u8>)]) {
        let mut encoded = Vec::new();
        for (has_producer, choices) in batches {
            let after = has_producer.then_some(self.last_sequence);
            self.last_sequence += u64::from(*has_producer) * choices.len() as u64;
            encoded.push((after, choices, encode(choices, after.unwrap_or(0))));
        }
        let mut holding = self.holding();
        let admitted =
            encoded.iter().map(|(after, choices, bytes)| self.admit(*after, choices.len(), bytes));
        for (record, (after, choices, _)) in Vec::from_iter(admitted).iter().zip(&encoded) {
            let outcome = self.apply(record);
            let expected = self.store(choices, &mut holding);
            assert_eq!(results_of(&outcome), expected);
            assert_eq!(stored_by(&outcome), stored_of(&expected));
            if after.is_some() {
                self.last_batch = Some(((*choices).clone(), expected));
            }
        }
    }

    fn resend(&mut self) {
        let Some((choices, expected)) = self.last_batch.clone() else {
            return;
        };
        let after = self.last_sequence - choices.len() as u64;
        let bytes = encode(&choices, after);
        let record = self.admit(Some(after), choices.len(), &bytes);
        let outcome = self.apply(&record);
        assert_eq!((results_of(&outcome), stored_by(&outcome)), (expected, Vec::new()));
    }

    fn settle(&mut self, nth: usize, how: u8) {
        let Some(&(sub, lease)) = self.granted.iter().nth_back(nth) else {
            return;
        };
        let code = 1;
        let reason = String::new();
        let offset = lease.offset.0;
        let (settlement, finishes) = match how {
            0 => (Settlement::Release { delay_ms: None }, false),
            // Only the other subscription seeks, so the model needs no rule for a seek past dead letters.
            1 if sub == 1 => {
                (Settlement::Reject { kind: RejectKind::Rejected, code, reason }, true)
            }
            _ => (Settlement::Ack, true),
        };
        let is_current = self.subs[sub].leases.get(&offset) == Some(&(lease, true));
        let is_ack = settlement == Settlement::Ack;
        let record = self.queue.settle_taken_record(self.subs[sub].id, [(lease, settlement)]);
        let is_accepted =
            matches!(self.apply(&record), Applied::Settled { refused, .. } if refused.is_empty());
        if is_current {
            self.subs[sub].leases.insert(offset, (lease, false));
        }
        if finishes && is_accepted && (is_current || is_ack) {
            self.subs[sub].unfinished.remove(&offset);
        }
    }

    /// I19: a request publishes exactly if it finishes its message, and a resend gets the first result.
    fn ack_and_publish(&mut self, nth: usize, choices: &[u8]) {
        let Some(&(sub, lease)) = self.granted.iter().nth_back(nth) else {
            return;
        };
        let offset = lease.offset.0;
        let count = choices.len() as u32;
        let ack = PublishingAck {
            subscription: self.subs[sub].id,
            holder: LeaseKind::Native.holder(),
            lease,
        };
        let is_unfinished = self.subs[sub].unfinished.contains(&offset);
        let latest = self.subs[sub].leases.get(&offset).copied();
        let earlier = self
            .requests
            .get(&(sub, offset))
            .filter(|(of, results)| *of == lease && results.len() == choices.len());
        match self.queue.known_ack_result(ack, count, self.now) {
            Some(result @ AckAndPublishResult::Done { is_resent, .. }) => {
                assert!(is_resent);
                return assert_eq!(Some(&outputs_of(&result)), earlier.map(|(_, results)| results));
            }
            Some(AckAndPublishResult::LeaseLost { .. }) => {
                assert_eq!(earlier, None);
                return assert!(!is_unfinished || latest.is_none_or(|(latest, _)| latest != lease));
            }
            None => assert!(
                is_unfinished
                    && latest.is_some_and(|(latest, is_current)| latest == lease || !is_current)
            ),
        }
        let bytes = encode(choices, 0);
        let topics = [(TOPIC, count)];
        let record = self
            .queue
            .admit_ack_and_publish(
                ack,
                &topics[..usize::from(count > 0)],
                &bytes,
                &Default::default(),
                self.now,
            )
            .unwrap();
        self.subs[sub].unfinished.remove(&offset);
        let mut holding = self.holding();
        // A job hands on its own unique key, and those of the earlier jobs that its subscription has finished, whether or
        // not the other subscription has finished them.
        let is_handed_on =
            |claimant| claimant <= offset && !self.subs[sub].unfinished.contains(&claimant);
        holding.retain(|key, claimant| !(self.claims[key].is_unique && is_handed_on(*claimant)));
        let outcome = self.apply(&record);
        let expected = self.store(choices, &mut holding);
        let Applied::AckAndPublish { result, .. } = &outcome else {
            panic!("{outcome:?}");
        };
        assert_eq!((&outputs_of(result), stored_by(&outcome)), (&expected, stored_of(&expected)));
        // Should the record ever be logged twice, the second has no effect.
        assert_eq!(stored_by(&self.apply(&record)), []);
        self.requests.insert((sub, offset), (lease, expected));
    }
}

/// With so little memory, the rows are in pages, which have Bloom filters.
fn options() -> Options {
    Options { retry_bytes_max: 4 << 10, ..Options::default() }
}

fn results_of(outcome: &Applied) -> Results {
    let Applied::Keyed { rows, .. } = outcome else {
        panic!("{outcome:?}");
    };
    let each = rows.iter().flat_map(|row| {
        (row.offset.0..).take(row.count as usize).map(|at| (at, row.kind == AckKind::Repeat))
    });
    each.collect()
}

fn outputs_of(result: &AckAndPublishResult) -> Results {
    let AckAndPublishResult::Done { runs, .. } = result else {
        panic!("{result:?}");
    };
    let each = runs
        .iter()
        .flat_map(|run| (run.offset.0..).take(run.count as usize).map(|at| (at, run.is_repeat)));
    each.collect()
}

/// Returns the index in the record and the offset of each stored message, as the segment index gets them.
fn stored_by(outcome: &Applied) -> Vec<(u32, u64)> {
    let runs = outcome.appended().iter();
    runs.flat_map(|run| (run.skip..run.skip + run.count).zip(run.base.0..)).collect()
}

fn stored_of(results: &Results) -> Vec<(u32, u64)> {
    let stored = (0..).zip(results).filter(|(_, (_, is_repeat))| !is_repeat);
    stored.map(|(index, (offset, _))| (index, *offset)).collect()
}

proptest! {
    #![proptest_config(crate::config())]

    #[test]
    fn keys_and_ack_and_publish_store_each_message_once(
        subscriptions in prop_oneof![1 => Just(0), 3 => Just(1), 2 => Just(2)],
        ops in proptest::collection::vec(op(), 1..50),
    ) {
        let mut world = World::new(subscriptions);
        ops.iter().for_each(|op| world.run(op));
        world.queue.check_invariants();
        // Once every claim has expired and its message is gone, the sweep removes them all.
        world.run(&Op::Purge);
        for name in ["a", "b"] {
            if let Some(topic) = world.queue.dead_topic("t", name) {
                world.apply(&Record::TopicPurge { topic });
            }
        }
        for _ in 0..3 {
            world.run(&Op::Advance(3_600_000));
        }
        prop_assert_eq!(world.queue.claim_count(), 0);
    }
}
