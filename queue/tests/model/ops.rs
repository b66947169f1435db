//! The operations that the tests generate. Each is a kind plus three bytes, which shrink well. The bytes choose among
//! the topics, sessions and leases that exist when the operation runs, so any sequence is valid.

use bytes::BytesMut;
use millpond_protocol::control::{
    DeadFilter, DeadReason, LeaseName, ProducerResume, RedriveTarget,
};
use millpond_protocol::hot::AckRun;
use millpond_protocol::policy::{SubscriptionMode, SubscriptionPatch, TopicPatch};
use millpond_protocol::rules::TopicRules;
use millpond_protocol::{
    Delivery, Epoch, Offset, ProducerKey, Sequence, SessionId, SubscriptionConfig, SubscriptionId,
    TopicConfig, TopicId,
};
use millpond_queue::{
    Applied, Keep, LAG_MS, OffsetRun, PublishRecord, Record, Rules, STALL_MS, SettleEntry,
    StartPosition,
};

use crate::coverage::Rule;
use crate::inputs::{message, position, settlement, subscription_config, topic_config};
use crate::rules::settle::entries_of;
use crate::world::World;

/// An operation, and three bytes that select its target and arguments.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Op(pub Kind, pub u8, pub u8, pub u8);

/// Prints the operation as Rust source, ready to paste into a regression test.
impl std::fmt::Debug for Op {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self(kind, a, b, c) = self;
        write!(f, "Op(Kind::{kind:?}, {a}, {b}, {c})")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Turn,
    Advance,
    Publish,
    Ack,
    Settle,
    Credit,
    SessionOpen,
    OpenProducer,
    Dispatch,
    ApplyPending,
    Late,
    Wake,
    Close,
    Detach,
    Attach,
    Renew,
    Extend,
    Commit,
    Restart,
    Snapshot,
    Pause,
    Resume,
    Seek,
    SubUpdate,
    SubCreate,
    SubDelete,
    TopicCreate,
    TopicUpdate,
    TopicPurge,
    TopicDelete,
    CloseProducer,
    Redrive,
    RedriveCancel,
    DeadPurge,
    Damaged,
    Reclaim,
    Token,
    Hold,
    Lag,
    Append,
    Take,
    CancelTake,
    GiveBack,
    SettleTaken,
    LateReceipt,
    /// Advances time to the next deadline of a timed lease, and proposes its timeout.
    Overdue,
    QueueCreate,
    QueueUpdate,
    QueueDelete,
    StartMove,
    CancelMove,
    Rules,
    /// Nacks messages as if the downstream service were down.
    Fail,
    /// Advances time to the next probes of an open breaker, and settles them.
    Probe,
    /// Lets a visibility timeout run out, restores it with a late receipt, and lets it run out again.
    Rehide,
    /// Appends a message with a delay.
    Delay,
    Edit,
    StartBulkAction,
    BulkActionStep,
    CancelBulkAction,
}

pub const TOPICS: [&str; 4] = ["orders", "mails", "orders.work.dead", "spill"];
pub const SUBS: [&str; 3] = ["work", "audit", "bad.name"];

impl World {
    pub fn run(&mut self, ops: &[Op]) {
        for op in ops {
            self.step(*op);
            self.check();
        }
    }

    /// Creates a topic, a subscription, a producer, and a consumer with credit.
    pub fn set_up(&mut self, mode: SubscriptionMode, shape: u8) {
        let name = TOPICS[0];
        let config = TopicConfig::default();
        self.commit(&Record::TopicCreate { name, config });
        let topic = self.model.topic_named(name).expect("it was just created");
        let name = SUBS[0];
        let start = StartPosition::Earliest;
        let config = SubscriptionConfig { mode, ..subscription_config(shape, shape / 7) };
        self.commit(&Record::SubscriptionCreate { topic, name, config, start });
        self.step(Op(Kind::OpenProducer, 0, 0, 0));
        self.step(Op(Kind::SessionOpen, 0, 0, 0));
        self.step(Op(Kind::Credit, 0, 20, 0));
    }

    pub fn step(&mut self, Op(kind, a, b, c): Op) {
        match kind {
            Kind::Turn => self.turn(),
            Kind::Advance => self.advance(a, b),
            Kind::Wake => {
                let wakes = self.core.next_wakeup(self.now);
                self.now = wakes.map_or(self.now, |at| at.max(self.now));
                self.turn();
            }
            Kind::Publish => self.publish(a, b, c),
            Kind::Ack => self.settle_held(a, 0, b),
            Kind::Settle => self.settle_held(a, 1 + b % 7, c),
            Kind::Lag => self.lag(a, b, c),
            Kind::Late => self.settle_late(a, b, c),
            Kind::Credit => self.op_credit(a, b, c),
            Kind::Dispatch => {
                self.dispatch(1 + usize::from(a % 8));
            }
            Kind::ApplyPending => self.apply_pending(1 + usize::from(a % 3)),
            Kind::Restart => {
                if a.is_multiple_of(2) {
                    self.apply_all_pending();
                }
                self.restart();
            }
            Kind::Snapshot if a.is_multiple_of(2) => self.take_snapshot(),
            Kind::Snapshot => self.begin_snapshot(),
            Kind::Token => self.token(a, b),
            Kind::Hold => {
                self.model.leases_suspended = a.is_multiple_of(2);
                self.core
                    .hold_leases((a.is_multiple_of(2)).then_some("the disk reserve is used up"));
            }
            Kind::SessionOpen
            | Kind::Close
            | Kind::Detach
            | Kind::Attach
            | Kind::Renew
            | Kind::Extend
            | Kind::Commit => self.step_session(kind, a, b, c),
            Kind::OpenProducer => self.open_producer(a, b, c),
            Kind::CloseProducer => {
                let keys: Vec<_> =
                    self.model.producers.iter().map(|(k, p)| (*k, p.epoch)).collect();
                if let Some((producer, epoch)) = pick(&keys, a) {
                    let epoch = if b.is_multiple_of(4) { Epoch(epoch.0 - 1) } else { epoch };
                    self.commit(&Record::CloseProducer { producer, epoch });
                }
            }
            Kind::TopicCreate | Kind::TopicUpdate | Kind::TopicPurge | Kind::TopicDelete => {
                self.step_topic(kind, a, b, c)
            }
            Kind::Redrive | Kind::RedriveCancel | Kind::DeadPurge | Kind::Damaged => {
                self.step_dead(kind, a, b, c)
            }
            Kind::Rules => self.change_rules(a, b, c),
            Kind::Fail => self.fail_deliveries(a, b),
            Kind::Rehide => {
                let overdue = Op(Kind::Overdue, a, 0, 0);
                let turn = Op(Kind::Turn, 0, 0, 0);
                self.run(&[overdue, turn, Op(Kind::LateReceipt, b, 4, 1), overdue, turn]);
            }
            Kind::Probe => self.run_probes(a, b, c),
            Kind::Delay => {
                self.step(Op(Kind::Append, a / 128 * a, [0, 180][usize::from(b % 2)], 1))
            }
            Kind::Edit | Kind::StartBulkAction | Kind::BulkActionStep | Kind::CancelBulkAction => {
                self.step_editing(kind, a, b, c)
            }
            Kind::Reclaim => self.reclaim(a, b, c),
            Kind::Pause
            | Kind::Resume
            | Kind::Seek
            | Kind::SubUpdate
            | Kind::SubCreate
            | Kind::SubDelete => self.step_subscription(kind, a, b, c),
            _ => self.step_sessionless(kind, a, b, c),
        }
    }

    fn advance(&mut self, a: u8, b: u8) {
        const STEPS_MS: [u64; 12] =
            [1, 10, 50, 100, 500, 1_000, 1_000, 2_000, 5_000, 10_000, 31_000, 61_000];
        let step = match a {
            0..=240 => STEPS_MS[usize::from(a) * STEPS_MS.len() / 241] * 1_000 + u64::from(b),
            241..=250 => 3_600_000_000,
            _ => 8 * 24 * 3_600_000_000,
        };
        // A proposal never stays pending for as long as a timeout, so apply them all before a long step.
        if step >= 1_000_000 {
            self.apply_all_pending();
        }
        self.now.0 += step;
    }

    /// Advances time far enough for a recall, renews one session, and dispatches.
    fn lag(&mut self, a: u8, b: u8, c: u8) {
        self.apply_all_pending();
        self.now = self.now.plus_ms([LAG_MS, STALL_MS][usize::from(b % 2)]);
        self.step_session(Kind::Renew, a, b, c);
        self.now = self.now.plus_ms(100);
        self.dispatch(1 + usize::from(c % 8));
    }

    pub fn topic(&self, a: u8) -> TopicId {
        let ids: Vec<_> = self.model.topics.keys().copied().collect();
        pick(&ids, a).unwrap_or(TopicId(9_999))
    }

    pub fn sub(&self, a: u8) -> SubscriptionId {
        let ids: Vec<_> = self.model.subs.keys().copied().collect();
        pick(&ids, a).unwrap_or(SubscriptionId(9_999))
    }

    fn session(&self, a: u8) -> Option<SessionId> {
        let ids: Vec<_> = self.model.sessions.keys().copied().collect();
        pick(&ids, a)
    }

    fn token(&mut self, a: u8, b: u8) {
        let name = ["ops", "app"][usize::from(a % 2)];
        let mut limits = millpond_protocol::call::TokenLimits::default();
        if b & 2 != 0 {
            limits.allow = vec!["consume:orders.*".parse().unwrap()];
            limits.publish_rate_per_s = Some(u32::from(a) + 1);
        }
        match b % 2 {
            0 => self.commit(&Record::add_token(name, [a; 32], limits)),
            _ => self.commit(&Record::TokenRevoke { name }),
        };
    }

    fn open_producer(&mut self, a: u8, b: u8, c: u8) {
        let ids = [Some("p"), Some("q"), None];
        // Do not publish to dead-letter topics.
        let topics = self.model.topics.iter().filter(|(_, topic)| !topic.is_dead);
        let topics: Vec<_> = topics.map(|(id, _)| *id).collect();
        let topic = pick(&topics, b).unwrap_or(TopicId(9_999));
        let mut resume = None;
        if c % 3 == 2 {
            resume = pick(&self.opened_with, c / 3);
            // Sometimes claim a higher sequence number, as a client does when the broker has lost its state.
            if let (Some(resume), true) = (&mut resume, c.is_multiple_of(5)) {
                resume.last_known = Sequence(resume.last_known.0 + 3);
            }
        }
        let producer_id = ids[usize::from(a % 3)];
        let of_topic = |resume: &ProducerResume| {
            let known = self.model.producers.get(&resume.producer);
            known.is_none_or(|known| known.topic == topic && known.name.as_deref() == producer_id)
        };
        let resume = resume.filter(of_topic);
        let opened = self.commit(&Record::OpenProducer { topic, producer_id, resume });
        if let Applied::ProducerOpened { producer, epoch, last_sequence, .. } = opened {
            self.opened_with.push(ProducerResume { producer, epoch, last_known: last_sequence });
        }
    }

    fn publish(&mut self, a: u8, b: u8, c: u8) {
        let keys: Vec<_> = self.model.producers.keys().copied().collect();
        let producer = pick(&keys, a).unwrap_or(ProducerKey(9_999));
        let known = self.model.producers.get(&producer).cloned();
        let topic = known.as_ref().map_or(self.topic(a), |known| known.topic);
        let (last, mut epoch) = known.as_ref().map_or((0, Epoch(1)), |p| (p.last, p.epoch));
        let count = 1 + u64::from(c % 5);
        let (previous, first, step) = match b % 12 {
            0..=4 => (last, last + 1, 1),
            5 => (last, last + 3, 1),
            6 => (last, last + 1, 2),
            7 => (last.saturating_sub(2), last.saturating_sub(2) + 1, 1),
            8 => (last.saturating_sub(4), last.saturating_sub(4) + 1, 3),
            9 => (last + 2, last + 3, 1),
            10 => (last.saturating_sub(5), last.saturating_sub(5) + 1, 1),
            _ => {
                epoch = Epoch(epoch.0 - 1);
                (last, last + 1, 1)
            }
        };
        let mut bytes = BytesMut::new();
        for i in 0..count {
            let message = message(b, c, i);
            message.encode(Sequence(first + i * step), &mut bytes);
        }
        let publish = PublishRecord {
            topic,
            producer,
            epoch,
            previous: Sequence(previous),
            count: count as u32,
            messages: &bytes,
        };
        // Logs of version 0.1.0 are still replayed, with messages that admission would refuse.
        match b.wrapping_add(c) % 3 {
            0 => drop(self.commit(&Record::legacy_publish(publish))),
            _ => self.offer(publish),
        }
    }

    fn op_credit(&mut self, a: u8, b: u8, c: u8) {
        let attached = self.model.sessions.iter().filter(|(_, session)| session.attached);
        let attached: Vec<_> = attached.map(|(id, _)| *id).collect();
        let Some(session) = pick(&attached, a) else {
            return;
        };
        let max_bytes = if c % 16 == 15 { 200 } else { u64::MAX };
        self.grant(session, u64::from(b % 24), max_bytes, u64::from(c % 4));
    }

    /// Settles some of the leases that a session holds.
    fn settle_held(&mut self, a: u8, choice: u8, c: u8) {
        let Some(session) = self.session(a) else {
            return;
        };
        let subscription = self.model.sessions[&session].sub;
        let mut leases = self.model.applied_leases(session);
        if leases.is_empty() {
            return;
        }
        let start = usize::from(c / 8) % leases.len();
        leases.rotate_left(start);
        leases.truncate(1 + usize::from(c % 8));
        self.settle(subscription, session, &leases, choice, c);
    }

    /// Sends a repeated or late settlement, sometimes with the wrong session, delivery number or offset.
    fn settle_late(&mut self, a: u8, b: u8, c: u8) {
        let chosen = usize::from(a) * self.past.len() / 256;
        let Some((subscription, mut session, mut lease)) = self.past.get(chosen).copied() else {
            return;
        };
        match c % 8 {
            0 => session = self.session(c / 8).unwrap_or(session),
            1 => session = SessionId(77),
            2 => lease.delivery = Delivery(lease.delivery.0 + 1),
            3 => lease.delivery = Delivery(lease.delivery.0.saturating_sub(1)),
            4 => lease.offset = Offset(lease.offset.0 + 1),
            _ => {}
        }
        self.settle(subscription, session, &[lease], b % 8, c);
    }

    pub fn settle(
        &mut self,
        subscription: SubscriptionId,
        session: SessionId,
        leases: &[LeaseName],
        choice: u8,
        c: u8,
    ) {
        let mut acks: Vec<AckRun> = Vec::new();
        let mut items = Vec::new();
        for (i, lease) in leases.iter().enumerate() {
            match settlement(choice, i, c) {
                Some(outcome) => items.push(SettleEntry {
                    lease: *lease,
                    outcome,
                    begun_at: None,
                    history: Vec::new(),
                }),
                None => match acks.last_mut() {
                    Some(run)
                        if run.offset.0 + u64::from(run.run) == lease.offset.0
                            && run.delivery == lease.delivery =>
                    {
                        run.run += 1
                    }
                    _ => {
                        acks.push(AckRun { offset: lease.offset, delivery: lease.delivery, run: 1 })
                    }
                },
            }
        }
        let record = self.core.settle_record(subscription, session, acks, items.clone());
        self.core.enrich(session, &mut items);
        self.model.check_enriched(subscription, session, &items);
        if let Record::SettleGroups(record) = &record {
            assert_eq!(entries_of(record), items, "grouping loses nothing");
            if record.groups.len() < items.len() {
                self.model.reached.insert(Rule::SettlementsGrouped);
            }
        }
        self.commit(&record);
    }

    fn step_session(&mut self, kind: Kind, a: u8, b: u8, c: u8) {
        if kind == Kind::SessionOpen {
            let session = self.new_session_id();
            let subscription = self.sub(a);
            let token = u64::from(b);
            let consumer_name = "worker";
            self.commit(&Record::SessionOpen { subscription, session, token, consumer_name });
            return;
        }
        let Some(id) = self.session(a) else {
            return;
        };
        let session = self.model.sessions[&id].clone();
        match kind {
            Kind::Close => {
                let begun = Vec::<OffsetRun>::new();
                let story = None;
                self.commit(&Record::SessionEnd { session: id, clean: true, begun, story });
            }
            Kind::Detach if session.attached => {
                self.core.detach(id, self.now);
                let known = self.model.sessions.get_mut(&id).expect("chosen above");
                known.attached = false;
                known.since = self.now;
            }
            Kind::Attach => self.attach(id, b),
            Kind::Renew if session.attached => {
                self.core.renew(id, self.now);
                self.model.sessions.get_mut(&id).expect("chosen above").alive = self.now;
            }
            Kind::Extend if session.attached => self.extend(id, b),
            Kind::Commit => {
                let sub = &self.model.subs[&session.sub];
                let next = (sub.committed + u64::from(b % 8)).saturating_sub(2);
                let subscription = if c.is_multiple_of(16) { self.sub(c) } else { session.sub };
                self.commit(&Record::Commit { subscription, session: id, next: Offset(next) });
            }
            _ => {}
        }
    }

    fn attach(&mut self, id: SessionId, b: u8) {
        let now = self.now;
        let expected = self.model.applied_leases(id);
        let maybe = self.model.leases_of(id);
        let ends = self.model.is_ending(id);
        let session = self.model.sessions.get_mut(&id).expect("chosen by the caller");
        if b.is_multiple_of(8) {
            assert_eq!(
                self.core.attach(id, session.token + 1, now),
                None,
                "a wrong token must be refused"
            );
            return;
        }
        let Some(attached) = self.core.attach(id, session.token, now) else {
            assert!(ends, "{id:?} should be able to resume: {session:?}");
            return;
        };
        let mut leases = attached.leases.clone();
        leases.sort();
        let reported = expected.iter().all(|lease| leases.binary_search(lease).is_ok());
        assert!(
            reported && leases.iter().all(|lease| maybe.contains(lease)),
            "{leases:?}, {expected:?}"
        );
        session.attached = true;
        session.since = now;
        session.alive = now;
        session.resumed = now;
        // The start time of a lease that was not yet applied is lost.
        session.started_at.retain(|lease, _| expected.contains(lease));
        session.max_messages = 0;
        session.max_bytes = 0;
        session.begun = 0;
        session.taken_back = 0;
        session.held_max = None;
        session.sent.clear();
        session.read = None;
        let sub = &self.model.subs[&session.sub];
        assert_eq!(attached.subscription, sub.id);
        if !sub.is_queue() {
            assert_eq!(attached.position.0, sub.committed);
            assert_eq!(attached.active, sub.line.first() == Some(&id));
        }
    }

    fn extend(&mut self, id: SessionId, b: u8) {
        let started_at = self.model.sessions[&id].started_at.clone();
        let begun =
            self.model.applied_leases(id).into_iter().filter(|l| started_at.contains_key(l));
        let begun: Vec<_> = begun.collect();
        let Some(lease) = pick(&begun, b) else {
            return;
        };
        if self.model.is_expiring(id, lease) || self.model.is_ending(id) {
            return;
        }
        let extended = self.core.extend(id, lease, self.now);
        assert_eq!(extended, Ok(()), "{lease:?} is held and started");
        self.core.renew(id, self.now);
        let session = self.model.sessions.get_mut(&id).expect("chosen by the caller");
        session.started_at.insert(lease, self.now);
        session.alive = self.now;
    }

    fn step_topic(&mut self, kind: Kind, a: u8, b: u8, c: u8) {
        self.apply_all_pending();
        let topic = self.topic(a);
        match kind {
            Kind::TopicCreate => {
                let name = TOPICS[usize::from(a % 4)];
                let config = topic_config(b, c);
                self.commit(&Record::TopicCreate { name, config });
            }
            Kind::TopicUpdate => {
                let config = topic_config(b, c);
                let patch = TopicPatch {
                    retention_ms: Some(config.retention_ms),
                    max_bytes: Some(config.max_bytes),
                    max_messages: Some(config.max_messages),
                    on_limit: Some(config.on_limit),
                    ttl_ms: Some(config.ttl_ms),
                };
                let rules = TopicRules::new().history_ms([0, 20_000][usize::from(c / 8 % 2)]);
                let update = Record::TopicUpdate { topic, patch };
                self.commit(&update.with_rules(Rules::Topic(rules)).unwrap());
            }
            Kind::TopicPurge => {
                self.commit(&Record::TopicPurge { topic });
            }
            _ => {
                self.commit(&Record::TopicDelete { topic });
            }
        }
    }

    fn step_subscription(&mut self, kind: Kind, a: u8, b: u8, c: u8) {
        let subscription = self.sub(a);
        match kind {
            Kind::Pause => self.commit(&Record::SubscriptionPause { subscription }),
            Kind::Resume => self.commit(&Record::SubscriptionResume { subscription }),
            Kind::SubDelete => self.commit(&Record::SubscriptionDelete { subscription }),
            Kind::Seek => {
                let to = position(b);
                let since =
                    millpond_protocol::Timestamp(self.now.0 - u64::from(c / 4).pow(2) * 10_000);
                let rewind = |keep| Record::SubscriptionRewind { subscription, to, keep };
                self.commit(&match c % 4 {
                    2 => rewind(Keep::All),
                    3 => rewind(Keep::DueFrom(since)),
                    _ => Record::SubscriptionSeek { subscription, to },
                })
            }
            Kind::SubUpdate => {
                self.apply_all_pending();
                let config = subscription_config(b, c);
                let patch = SubscriptionPatch {
                    backoff: Some(config.backoff),
                    jitter: Some(config.jitter),
                    max_attempts: Some(config.max_attempts),
                    max_deliveries: Some(config.max_deliveries),
                    max_in_flight: Some(config.max_in_flight),
                    dead_letter: (c.is_multiple_of(8))
                        .then(|| TOPICS[usize::from(b % 4)].to_owned()),
                    ..SubscriptionPatch::default()
                };
                self.commit(&Record::SubscriptionUpdate { subscription, patch })
            }
            _ => {
                let topic = self.topic(a);
                let name = SUBS[usize::from(b) * SUBS.len() / 300];
                let mut config = subscription_config(c, b);
                if c.is_multiple_of(3) {
                    config.mode = SubscriptionMode::Stream;
                }
                if c % 4 == 1 {
                    config.dead_letter = Some(TOPICS[usize::from(b % 4)].to_owned());
                }
                let start = position(c);
                self.commit(&Record::SubscriptionCreate { topic, name, config, start })
            }
        };
    }

    /// Reclaims unneeded ranges, as the shard does before compaction. Adds one range that may still be needed.
    fn reclaim(&mut self, a: u8, b: u8, c: u8) {
        let topic = self.topic(a);
        let end = Offset(u64::from(b) * 2);
        let max = 1 + usize::from(c % 8);
        let mut ranges = self.core.unneeded_between(topic, Offset(0), end, max);
        ranges.push(OffsetRun { offset: Offset(u64::from(c % 16)), count: 3 });
        self.commit(&Record::Reclaim { topic, ranges });
    }

    fn step_dead(&mut self, kind: Kind, a: u8, b: u8, c: u8) {
        if kind == Kind::Damaged {
            let topic = self.topic(a);
            let offset = Offset(u64::from(b % 16));
            let ranges = vec![OffsetRun { offset, count: 1 + u32::from(c % 3) }];
            self.commit(&Record::Damaged { topic, ranges });
            return;
        }
        if kind == Kind::RedriveCancel {
            let numbers: Vec<_> = self.model.redrives.keys().copied().collect();
            if let Some(bulk_action) = pick(&numbers, a) {
                self.commit(&Record::RedriveCancel { bulk_action });
            }
            return;
        }
        let letters = self.model.letters();
        let letters: Vec<_> =
            letters.map(|(dead, at, letter)| (dead, at, letter.clone())).collect();
        let Some((topic, at, letter)) = pick(&letters, a) else {
            return;
        };
        let filter = DeadFilter {
            offsets: if b.is_multiple_of(4) { vec![Offset(at), Offset(99)] } else { Vec::new() },
            reason: (b % 8 == 1).then_some(DeadReason::MaxAttempts),
            limit: (b % 8 == 2).then_some(1),
        };
        let source_topic = letter.topic_name.as_str();
        let subscription = letter.sub_name.as_str();
        if kind == Kind::DeadPurge {
            self.commit(&Record::DeadPurge { topic, source_topic, subscription, filter });
            return;
        }
        let rate_per_s = (c.is_multiple_of(4)).then_some(1 + u32::from(c / 64));
        let target = match c % 3 {
            0 => RedriveTarget::Topic,
            _ => RedriveTarget::Subscription,
        };
        self.commit(&Record::Redrive {
            topic,
            source_topic,
            subscription,
            filter,
            rate_per_s,
            target,
        });
    }
}

pub fn pick<T: Clone>(all: &[T], choice: u8) -> Option<T> {
    all.get(usize::from(choice) % all.len().max(1)).cloned()
}
