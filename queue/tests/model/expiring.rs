//! A model of its own for subscriptions that expire, and for a topic that drops messages while it has none.
//!
//! The model keeps each subscription's consumers, unfinished offsets and idle time. A subscription must expire once that
//! time is up, and never sooner. The topic must drop exactly the messages that the manual names.

use std::collections::{BTreeMap, BTreeSet};

use bytes::BytesMut;
use millpond_protocol::control::LeaseName;
use millpond_protocol::policy::{SubscriptionPatch, TopicPatch};
use millpond_protocol::rules::{SubscriptionRules, TopicRules};
use millpond_protocol::{
    LogIndex, Message, Sequence, SessionId, SubscriptionConfig, SubscriptionId, Timestamp,
    TopicConfig, TopicId,
};
use millpond_queue::{
    Applied, LeaseKind, Level, Options, Proposal, PublishRecord, Queue, Record, RecordId, Rules,
    SESSION_GRACE_MS, Settlement, StartPosition, TIMED_LEASE_MS_MAX, Taker,
};
use proptest::prelude::*;

use crate::taking::short_config;

const TOPIC: TopicId = TopicId(1);
const NAMES: [&str; 3] = ["a", "b", "c"];
/// Time passes in whole seconds, so no step ends near one of these.
const EXPIRIES_MS: [u64; 3] = [0, 2_500, 12_500];

#[derive(Copy, Clone, Debug)]
enum Op {
    Publish,
    Wait { seconds: u64 },
    Stall,
    Restart,
    DropUnsubscribed(bool),
    Create { name: usize, after_ms: u64, is_late: bool },
    Change(usize, Change),
}

#[derive(Copy, Clone, Debug)]
enum Change {
    ExpireAfter(u64),
    OpenOrClose,
    PauseOrResume,
    Take,
    Ack,
    Delete,
}

fn op() -> impl Strategy<Value = Op> {
    let after_ms = || proptest::sample::select(&EXPIRIES_MS[..]);
    let change = prop_oneof![
        after_ms().prop_map(Change::ExpireAfter),
        proptest::sample::select(vec![Change::OpenOrClose, Change::PauseOrResume, Change::Delete]),
        Just(Change::Take),
        Just(Change::Ack),
    ];
    let create = (0..NAMES.len(), after_ms(), any::<bool>());
    prop_oneof![
        4 => Just(Op::Publish),
        6 => (1..8_u64).prop_map(|seconds| Op::Wait { seconds }),
        1 => Just(Op::Stall),
        1 => Just(Op::Restart),
        1 => any::<bool>().prop_map(Op::DropUnsubscribed),
        4 => create.prop_map(|(name, after_ms, is_late)| Op::Create { name, after_ms, is_late }),
        8 => (0..NAMES.len(), change).prop_map(|(name, change)| Op::Change(name, change)),
    ]
}

#[derive(Debug, Default)]
struct Sub {
    id: SubscriptionId,
    after_ms: u64,
    /// The idle time that is left before it expires.
    left_ms: u64,
    session: Option<SessionId>,
    is_paused: bool,
    leases: Vec<LeaseName>,
    unfinished: BTreeSet<u64>,
}

#[derive(Default)]
struct World {
    queue: Queue,
    now: Timestamp,
    subs: BTreeMap<usize, Sub>,
    drops_unsubscribed: bool,
    next: u64,
    unhandled: BTreeSet<u64>,
    dropped: u64,
}

impl World {
    fn new() -> Self {
        let mut world = Self::default();
        world.apply(&Record::Level(Level::NEWEST.number()));
        world.apply(&Record::TopicCreate { name: "t", config: TopicConfig::default() });
        world
    }

    fn step(&mut self, op: Op) {
        match op {
            Op::Publish => self.publish(),
            Op::Wait { seconds } => (0..seconds).for_each(|_| self.pass_second()),
            Op::Stall => {
                self.now = self.now.plus_ms(20_000);
                self.queue.grant_stall_grace(20_000, self.now);
            }
            Op::Restart => self.restart(),
            Op::DropUnsubscribed(value) => {
                let update = Record::TopicUpdate { topic: TOPIC, patch: TopicPatch::default() };
                let rules = Rules::Topic(TopicRules::new().drop_unsubscribed(value));
                self.apply(&update.with_rules(rules).unwrap());
                self.drops_unsubscribed = value;
            }
            Op::Create { name, after_ms, is_late } => self.create(name, after_ms, is_late),
            Op::Change(name, change) => self.change(name, change),
        }
        self.check();
    }

    fn publish(&mut self) {
        let mut bytes = BytesMut::new();
        Message::new("x").encode(Sequence(1), &mut bytes);
        let publish = PublishRecord::without_producer(TOPIC, 1, &bytes);
        let record = self.queue.admit_append(publish).unwrap();
        self.apply(&record);
        self.unhandled.insert(self.next);
        for sub in self.subs.values_mut() {
            sub.unfinished.insert(self.next);
        }
        self.next += 1;
    }

    fn pass_second(&mut self) {
        self.now = self.now.plus_ms(1_000);
        for name in Vec::from_iter(self.subs.keys().copied()) {
            let sub = self.subs.get_mut(&name).unwrap();
            if sub.after_ms == 0 || sub.session.is_some() || sub.is_paused || !sub.leases.is_empty()
            {
                continue;
            }
            sub.left_ms = sub.left_ms.saturating_sub(1_000);
            if sub.left_ms == 0 {
                for offset in self.subs.remove(&name).unwrap().unfinished {
                    let is_awaited = self.subs.values().any(|it| it.unfinished.contains(&offset));
                    self.dropped += u64::from(!is_awaited && self.unhandled.remove(&offset));
                }
            }
        }
        self.check();
    }

    /// Restarts from a snapshot after a minute. The consumers with sessions resume them.
    fn restart(&mut self) {
        self.queue = Queue::restore(Options::default(), self.queue.chunks().into_iter()).unwrap();
        self.now = self.now.plus_ms(60_000);
        self.apply(&Record::Start { recovery_epoch: self.queue.recovery_epoch() + 1 });
        for sub in self.subs.values_mut() {
            sub.left_ms = SESSION_GRACE_MS + sub.after_ms;
            if let Some(session) = sub.session {
                self.queue.attach(session, 0, self.now).unwrap();
            }
        }
    }

    fn create(&mut self, name: usize, after_ms: u64, is_late: bool) {
        if self.subs.contains_key(&name) {
            return;
        }
        let start = if is_late { StartPosition::Latest } else { StartPosition::Earliest };
        let config = SubscriptionConfig::default();
        let create = Record::SubscriptionCreate { topic: TOPIC, name: NAMES[name], config, start };
        let rules = Rules::Subscription(SubscriptionRules::new().expire_after_ms(after_ms));
        let Applied::SubscriptionCreated(id) = self.apply(&create.with_rules(rules).unwrap())
        else {
            panic!("the subscription is created");
        };
        let awaited = self.subs.values().flat_map(|sub| &sub.unfinished);
        let unfinished = awaited.chain(&self.unhandled).copied().filter(|_| !is_late).collect();
        self.subs
            .insert(name, Sub { id, after_ms, left_ms: after_ms, unfinished, ..Sub::default() });
    }

    fn change(&mut self, name: usize, change: Change) {
        let Some(mut sub) = self.subs.remove(&name) else { return };
        let subscription = sub.id;
        match change {
            Change::ExpireAfter(after_ms) => {
                let patch = SubscriptionPatch::default();
                let rules = Rules::Subscription(SubscriptionRules::new().expire_after_ms(after_ms));
                let update = Record::SubscriptionUpdate { subscription, patch };
                self.apply(&update.with_rules(rules).unwrap());
                sub.after_ms = after_ms;
            }
            Change::OpenOrClose => {
                let record = match sub.session.take() {
                    Some(session) => {
                        Record::SessionEnd { session, clean: true, begun: Vec::new(), story: None }
                    }
                    None => {
                        let session = *sub.session.insert(SessionId(self.now.0));
                        Record::SessionOpen { subscription, session, token: 0, consumer_name: "c" }
                    }
                };
                self.apply(&record);
            }
            Change::PauseOrResume => {
                sub.is_paused = !sub.is_paused;
                self.apply(&if sub.is_paused {
                    Record::SubscriptionPause { subscription }
                } else {
                    Record::SubscriptionResume { subscription }
                });
            }
            Change::Take => {
                let taker = Taker {
                    id: 1,
                    count: 1,
                    bytes: 1 << 20,
                    kind: LeaseKind::Native,
                    lease_ms: TIMED_LEASE_MS_MAX,
                    until: self.now,
                };
                self.queue.add_taker(subscription, taker, self.now).unwrap();
                sub.leases.extend(self.dispatch());
            }
            Change::Ack => {
                let Some(lease) = sub.leases.pop() else {
                    self.subs.insert(name, sub);
                    return;
                };
                self.apply(
                    &self.queue.settle_taken_record(subscription, [(lease, Settlement::Ack)]),
                );
                sub.unfinished.remove(&lease.offset.0);
                self.unhandled.remove(&lease.offset.0);
            }
            Change::Delete => {
                self.apply(&Record::SubscriptionDelete { subscription });
                return;
            }
        }
        sub.left_ms = sub.after_ms;
        self.subs.insert(name, sub);
    }

    fn check(&mut self) {
        self.dispatch();
        if self.drops_unsubscribed && self.subs.is_empty() {
            self.dropped += std::mem::take(&mut self.unhandled).len() as u64;
            assert_eq!(self.queue.first_kept(TOPIC).0, self.next, "dropped messages are stored");
        }
        for (index, name) in NAMES.into_iter().enumerate() {
            let id = self.queue.subscription_id(TOPIC, name);
            let backlog = id.map(|id| self.queue.subscription_view(id, self.now).unwrap().backlog);
            let sub = self.subs.get(&index);
            assert_eq!(backlog, sub.map(|sub| sub.unfinished.len() as u64), "{name}: {sub:?}");
        }
        let ledger = self.queue.topic_ledger(TOPIC).unwrap();
        assert_eq!(
            (ledger.unfinished, ledger.dropped),
            (self.unhandled.len() as u64, self.dropped)
        );
    }

    /// Applies proposals until there are none, and returns the leases that a take has got.
    fn dispatch(&mut self) -> Vec<LeaseName> {
        let mut leases = Vec::new();
        loop {
            let mut proposals = Vec::new();
            if !self.queue.dispatch(self.now, 100, &mut proposals) && proposals.is_empty() {
                return leases;
            }
            for proposal in proposals {
                if let Proposal::Log(record) | Proposal::Take { record, .. } = proposal
                    && let Applied::Taken(taken) = self.apply(&record)
                {
                    leases.extend(taken.iter().map(|message| message.lease));
                }
            }
        }
    }

    fn apply(&mut self, record: &Record<'_>) -> Applied {
        self.now = self.now.next();
        let id = RecordId { index: LogIndex(self.now.0), record: 0 };
        let outcome = self.queue.apply(id, self.now, record, &mut Vec::new());
        assert!(!matches!(outcome, Applied::Error(_)), "{record:?}: {outcome:?}");
        self.queue.check_invariants();
        outcome
    }
}

proptest! {
    #![proptest_config(short_config())]

    #[test]
    fn subscriptions_expire_and_topics_drop_as_the_model_does(ops in proptest::collection::vec(op(), 1..80)) {
        let mut world = World::new();
        for op in ops {
            world.step(op);
        }
    }
}
