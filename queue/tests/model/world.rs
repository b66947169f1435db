//! Drives the core and the model with the same records and calls, and compares everything observable. It also keeps the
//! log and the snapshots, so that it can restart the core.

use std::collections::BTreeMap;
use std::ops::ControlFlow::{Break, Continue};

use bytes::Bytes;
use millpond_protocol::hot::AckRun;
use millpond_protocol::policy::{OnLimit, SubscriptionMode};
use millpond_protocol::{Delivery, LogIndex, Offset, SessionId, SubscriptionId, Timestamp};
use millpond_queue::{
    Applied, Counters, Effect, LeaseRange, Options, Queue, Record, RecordId, SnapshotDelta,
};

use crate::checks::proposals::DispatchPass;
use crate::reset;
use crate::rules::apply::Observed;
use crate::sessionless::Clients;
use crate::state::*;

pub struct World {
    pub core: Queue,
    pub model: Model,
    pub now: Timestamp,
    pub options: Options,
    log: Vec<Entry>,
    /// The latest bytes of each snapshot chunk. They cover the first `covered` log entries.
    chunks: BTreeMap<u64, Bytes>,
    covered: usize,
    /// While a snapshot is being serialized, the number of log entries that it covers.
    serializing: Option<usize>,
    pub recovery_epoch: u32,
    pub sessions_opened: u32,
    /// Every lease ever applied, to choose late settlements from.
    pub past: Vec<(SubscriptionId, SessionId, millpond_protocol::control::LeaseName)>,
    pub opened_with: Vec<millpond_protocol::control::ProducerResume>,
    pub clients: Clients,
}

struct Entry {
    place: RecordId,
    stamp: Timestamp,
    kind: u8,
    bytes: Vec<u8>,
    outcome: Applied,
    effects: Vec<Effect>,
}

/// Iteration limit for the loops that run until the queue is idle.
const TURNS_MAX: usize = 500;

impl World {
    pub fn new() -> Self {
        let options = Options {
            seed: 7,
            // So little that the rows are spread over many pages.
            retry_bytes_max: 8 << 10,
            ..Options::default()
        };
        let mut world = Self {
            core: Queue::new(options.clone()),
            model: Model::default(),
            now: Timestamp(1_700_000_000_000_000),
            options,
            log: Vec::new(),
            chunks: BTreeMap::new(),
            covered: 0,
            serializing: None,
            recovery_epoch: 1,
            sessions_opened: 0,
            past: Vec::new(),
            opened_with: Vec::new(),
            clients: Clients::default(),
        };
        world.commit(&Record::Start { recovery_epoch: 1 });
        world.commit(&Record::Level(millpond_queue::Level::NEWEST.number()));
        world
    }

    pub fn new_session_id(&mut self) -> SessionId {
        self.sessions_opened += 1;
        SessionId(u64::from(self.recovery_epoch) << 32 | u64::from(self.sessions_opened))
    }

    /// Round-trips a record through its log encoding, applies it to the core and the model, and compares the results.
    pub fn commit(&mut self, record: &Record<'_>) -> Applied {
        if matches!(record, Record::Edit(_)) {
            self.adopt_due_times();
        }
        let mut effects = Vec::new();
        let counted = tally(self.core.counters());
        let modelled = self.model.counts;
        let impact = self.core.impact(record, self.now.next());
        let backlog_before = self.backlog_of_seek(record);
        let mut next = reset::beginning(record, self.log.len()).unwrap_or_else(|| record.clone());
        let (place, outcome) = loop {
            let (place, outcome) = self.log_and_apply(&next, &mut effects);
            match reset::next(&self.core, outcome) {
                Continue(step) => next = step,
                Break(outcome) => break (place, outcome),
            }
        };
        if let Some(((subscription, ..), before)) = record.as_seek().zip(backlog_before) {
            let least = (before + impact.replayed).saturating_sub(impact.dropped);
            // These also count as dropped, although a later record drops them: replayed messages that are too old, and
            // the messages of any subscription that the replay pushes out of a full topic.
            let sub = &self.model.subs[&subscription];
            let config = &self.model.topics[&sub.topic].config;
            let may_evict = config.on_limit != OnLimit::RefusePublish
                && config.max_messages.or(config.max_bytes).is_some();
            let later = match (may_evict && impact.replayed > 0, sub.drops_expired) {
                (true, _) => impact.dropped,
                (false, true) => impact.dropped.min(impact.replayed),
                (false, false) => 0,
            };
            let after = self.backlog_of_seek(record).unwrap();
            assert!(
                (least..=least + later).contains(&after),
                "{impact:?} must explain the backlog of {after} after {record:?}"
            );
        }
        let applied = Observed {
            place,
            stamp: self.now,
            outcome: &outcome,
            effects: &effects,
            core: &self.core,
        };
        let outages = self.outages();
        self.model.apply(record, &applied);
        self.check_breaker_changes(&outages);
        self.compare_counters(record, counted, modelled);
        if let Record::Lease { subscription, session, ranges } = record {
            for range in ranges {
                for at in range.offset.0..range.offset.0 + u64::from(range.count) {
                    self.past.push((*subscription, *session, name(at, range.delivery)));
                }
            }
        }
        if let Record::Take(take) = record {
            self.finish_take(take.subscription, &outcome);
        }
        outcome
    }

    /// Applies a record to the core alone, and adds its effects to `all_effects`.
    fn log_and_apply(
        &mut self,
        record: &Record<'_>,
        all_effects: &mut Vec<Effect>,
    ) -> (RecordId, Applied) {
        self.now = self.now.next();
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        let kind = record.kind();
        let decoded = Record::decode(kind, &bytes).expect("an encoded record decodes");
        assert_eq!(decoded, *record);
        let number = self.log.len() as u64;
        let place = RecordId { index: LogIndex(1 + number / 3), record: (number % 3) as u32 };
        let mut effects = Vec::new();
        let outcome = self.core.apply(place, self.now, &decoded, &mut effects);
        all_effects.extend_from_slice(&effects);
        effects.retain(is_replayable);
        self.log.push(Entry {
            place,
            stamp: self.now,
            kind,
            bytes,
            outcome: outcome.clone(),
            effects,
        });
        if number.is_multiple_of(4) {
            self.serialize_snapshot(1);
        }
        (place, outcome)
    }

    /// Returns the backlog of the subscription that a record moves, if it is a seek.
    fn backlog_of_seek(&self, record: &Record<'_>) -> Option<u64> {
        let (subscription, ..) = record.as_seek()?;
        Some(self.core.subscription_view(subscription, self.now)?.backlog)
    }

    fn compare_counters(&self, record: &Record<'_>, before: [u64; 9], modelled: Counts) {
        let after = tally(self.core.counters());
        let model = self.model.counts;
        let core: Vec<u64> = after.iter().zip(before).map(|(a, b)| a - b).collect();
        let differ = [
            model.published - modelled.published,
            model.dedup_hits - modelled.dedup_hits,
            model.delivered - modelled.delivered,
            model.acked - modelled.acked,
            model.released - modelled.released,
            model.failures - modelled.failures,
            model.dead - modelled.dead,
            model.redriven - modelled.redriven,
            model.gaps - modelled.gaps,
        ];
        assert_eq!(
            core, differ,
            "published, dedup hits, delivered, acked, released, failures, dead, redriven, gaps \
             counted for {record:?}"
        );
    }

    /// Calls dispatch until the core has nothing more to propose, without applying anything. Returns the number of
    /// proposals.
    pub fn dispatch(&mut self, budget: usize) -> usize {
        let mut turn = DispatchPass { budget, ..DispatchPass::default() };
        let mut count = 0;
        for _ in 0..TURNS_MAX {
            let mut proposals = Vec::new();
            let more = self.core.dispatch(self.now, budget, &mut proposals);
            count += proposals.len();
            for proposal in &proposals {
                self.model.check_proposal(proposal, self.now, &mut turn);
                self.check_explained_as_deliverable(proposal);
            }
            if !more {
                self.model.check_nothing_left(self.now, &turn);
                self.check_none_is_merely_queued();
                return count;
            }
        }
        panic!("dispatch keeps reporting more work");
    }

    /// Applies the oldest proposals.
    pub fn apply_pending(&mut self, count: usize) {
        for _ in 0..count {
            if self.model.pending.is_empty() {
                return;
            }
            let record = self.model.pending.remove(0);
            self.commit(&record);
            if matches!(record, Record::Lease { .. }) {
                self.drop_refused();
            }
        }
    }

    /// Reports the leases that the last record refused as never sent, as the broker does. Their names are used again.
    fn drop_refused(&mut self) {
        for &(id, lease) in &self.model.lost {
            let session = self.model.sessions.get_mut(&id).unwrap();
            let from = session.begun.max(session.taken_back) as usize;
            if let Some(nth) = session.sent[from..].iter().position(|it| *it == lease) {
                session.sent.remove(from + nth);
                let range = LeaseRange { offset: lease.offset, count: 1, delivery: lease.delivery };
                self.core.dropped(id, &[range]);
            }
        }
    }

    pub fn apply_all_pending(&mut self) {
        self.apply_pending(usize::MAX);
    }

    /// Dispatches and applies until the core is idle, then checks that its next wakeup is not too late.
    pub fn turn(&mut self) {
        self.apply_all_pending();
        for _ in 0..TURNS_MAX {
            if self.dispatch(64) == 0 {
                let due = self.model.next_event(self.now);
                let wakes = self.core.next_wakeup(self.now);
                let in_time = due.is_none_or(|due| wakes.is_some_and(|wakes| wakes <= due));
                assert!(
                    in_time,
                    "work is due at {due:?}, but the next wakeup is {wakes:?}; now {:?}",
                    self.now
                );
                return;
            }
            self.apply_all_pending();
        }
        panic!("the queue never becomes idle");
    }

    pub fn take_snapshot(&mut self) {
        self.begin_snapshot();
        self.serialize_snapshot(usize::MAX);
    }

    /// Starts a snapshot. It is serialized a few rows at a time while further records are applied.
    pub fn begin_snapshot(&mut self) {
        self.serialize_snapshot(usize::MAX);
        self.core.begin_snapshot();
        self.serializing = Some(self.log.len());
    }

    fn serialize_snapshot(&mut self, pages: usize) {
        if let Some(covered) = self.serializing
            && let Some(delta) = self.core.continue_snapshot(pages)
        {
            merge(&mut self.chunks, delta);
            self.covered = covered;
            self.serializing = None;
        }
    }

    /// Restarts the core, losing volatile state and pending proposals. Checks that the live state, the snapshot plus
    /// later records, and a full replay all serialize to the same bytes.
    pub fn restart(&mut self) {
        let mut restored = match self.covered {
            0 => Queue::new(self.options.clone()),
            _ => Queue::restore(self.options.clone(), self.chunks.clone().into_iter())
                .expect("the core restores its own snapshot"),
        };
        replay(&mut restored, &self.log[self.covered..]);
        restored.check_invariants();
        let mut replayed = Queue::new(self.options.clone());
        replay(&mut replayed, &self.log);
        let whole = full(&replayed);
        // The next snapshot on disk would hold the old chunks plus everything changed since.
        let mut suffix = match self.covered {
            0 => Default::default(),
            _ => self.chunks.clone(),
        };
        merge(&mut suffix, restored.snapshot());
        assert_eq!(
            diff(&canonical(&suffix), &whole),
            Vec::<u64>::new(),
            "snapshot plus later records must equal a full replay"
        );
        self.take_snapshot();
        assert_eq!(
            diff(&canonical(&self.chunks), &whole),
            Vec::<u64>::new(),
            "the live state must equal a full replay"
        );
        self.core = restored;
        self.chunks = suffix;
        self.recovery_epoch += 1;
        self.commit(&Record::Start { recovery_epoch: self.recovery_epoch });
    }

    /// Compares all of the core's views with the model.
    pub fn check(&mut self) {
        self.core.check_invariants();
        self.probe();
        self.check_sizes();
        self.check_explanations();
        self.check_bulk_actions();
        let core = &self.core;
        let model = &self.model;
        for (id, topic) in &model.topics {
            let view = core.topic_view(*id).expect("the topic exists");
            assert_eq!((view.name.as_str(), view.id), (topic.name.as_str(), *id));
            assert_eq!(view.config, topic.config);
            let reported = (view.first.0, view.next.0);
            assert_eq!(reported, (topic.first, topic.next()), "first and next of {}", topic.name);
            assert_eq!(core.first_kept(*id).0, topic.first);
            let count = |which: fn(&Model, _, u64) -> bool| {
                (0..topic.next()).filter(|at| which(model, *id, *at)).count() as u64
            };
            assert_eq!(
                (core.topic_ledger(*id).unwrap().unfinished, core.unclaimed_count(*id)),
                (count(Model::is_unhandled), count(Model::is_unclaimed)),
                "I25, the unhandled and the unclaimed messages of {topic:?}"
            );
            assert_eq!(u64::from(view.subscriptions), model.subs_of(*id).len() as u64);
            let letters = model.letters().filter(|(dead, _, _)| dead == id).count() as u64;
            assert_eq!(view.dead_letters.unwrap_or(0), letters, "dead letters in {}", topic.name);
            for at in topic.first..topic.next() {
                let needed = model.is_needed(*id, at) && !topic.is_dead;
                let body = topic.messages[at as usize].body;
                let is_live = core.is_live(body.0, Offset(body.1));
                assert!(
                    is_live || !needed,
                    "offset {at} of {} is still needed but not live",
                    topic.name
                );
            }
        }
        for (dead, at, letter) in model.letters() {
            assert!(
                core.dead_letter_at(dead, Offset(at)).is_some(),
                "missing dead letter: {letter:?}"
            );
            assert!(
                core.is_live(letter.body.0, Offset(letter.body.1)),
                "the body is not live: {letter:?}"
            );
            assert!(
                core.record_is_pinned(letter.place),
                "the failure history is not pinned: {letter:?}"
            );
        }
        for sub in model.subs.values() {
            self.check_subscription(sub);
        }
        for (number, redrive) in &model.redrives {
            let view = core.redrive_view(*number);
            if let Some(view) = view {
                assert_eq!((view.total, view.done), (redrive.total, redrive.done), "{redrive:?}");
            } else {
                assert!(
                    redrive.letters.is_empty(),
                    "an unfinished redrive is missing: {redrive:?}"
                );
            }
        }
        assert_eq!(core.tokens().len(), model.tokens.len());
        for ((name, (hash, limits)), (_, stored)) in
            model.tokens.iter().zip(core.stored_tokens(None))
        {
            assert_eq!(&stored.limits, limits, "{name}");
            assert_eq!(core.token_by_hash(hash), Some(name.as_str()));
        }
    }

    fn check_subscription(&self, sub: &Sub) {
        let core = &self.core;
        let model = &self.model;
        let view = core.subscription_view(sub.id, self.now).expect("the subscription exists");
        assert_eq!((view.name.as_str(), view.paused), (sub.name.as_str(), sub.paused));
        assert_eq!(view.config, sub.config);
        let consumers = model.sessions_of(sub.id);
        assert!(view.consumers as usize <= consumers.len(), "{view:?}");
        if sub.config.mode == SubscriptionMode::Stream {
            assert_eq!(view.floor.0, sub.committed, "I7: {view:?}");
            return;
        }
        assert_eq!(view.floor.0, sub.floor, "I7, the ack floor: {view:?} {sub:?}");
        assert_eq!(view.dead_letter, sub.dead_topic);
        self.check_sqs_queue(sub);
        let unfinished = sub.count(|item| !item.is_finished());
        assert_eq!(view.backlog, unfinished, "{view:?} {sub:?}");
        assert_eq!(view.ready + view.in_flight + view.scheduled, unfinished, "{view:?}");
        let (leased, proposed) = model.in_flight(sub);
        let in_flight = leased..=leased + proposed;
        assert!(in_flight.contains(&view.in_flight), "expected {in_flight:?} in flight: {view:?}");
        let mut surely = 0;
        let mut maybe = 0;
        for at in 0..sub.items.len() as u64 {
            if let Some((from, until)) = model.available(sub, at) {
                let is_proposed = model.is_proposed(sub.id, at);
                // A message that became due only through the passing of time may still be reported as scheduled.
                let plain = sub.items[at as usize].state == State::Ready && until.0 <= self.now.0;
                let never_delayed = plain && model.message(sub, at).delay_ms == 0;
                surely += u64::from(never_delayed && !is_proposed);
                maybe += u64::from(from <= self.now);
            }
        }
        assert!(
            (surely..=maybe).contains(&view.ready),
            "expected {surely} to {maybe} ready: {view:?}"
        );
        let letters = model.letters().filter(|(_, _, letter)| letter.sub == sub.id).count();
        if !sub.dead_topic.is_empty() && !sub.has_parked {
            assert_eq!(view.dead, letters as u64, "{view:?}");
        }
    }

    /// Queries the state of every message by sending acks that must be refused. Each refusal reports the state.
    fn probe(&mut self) {
        for id in self.model.subs.keys().copied().collect::<Vec<_>>() {
            let sub = &self.model.subs[&id];
            let Some(session) = self.model.sessions_of(id).first().copied() else {
                continue;
            };
            let next = sub.items.len() as u32;
            if next == 0 {
                continue;
            }
            let all = AckRun { offset: Offset(0), delivery: Delivery(u32::MAX), run: next };
            self.commit(&Record::Settle {
                subscription: id,
                session,
                acks: vec![all],
                items: Vec::new(),
            });
        }
    }

    /// Checks that nothing is stuck: with one well-behaved consumer per subscription, every message gets finished.
    pub fn drain(&mut self) {
        self.restart();
        self.finish_bulk_actions();
        let deadlines = self.model.subs.values().flat_map(Sub::deadlines);
        self.now = deadlines.fold(self.now, Timestamp::max);
        for id in self.model.subs.keys().copied().collect::<Vec<_>>() {
            self.commit(&Record::SubscriptionResume { subscription: id });
            for session in self.model.sessions_of(id) {
                let begun = Vec::new();
                let story = None;
                self.commit(&Record::SessionEnd { session, clean: true, begun, story });
            }
            let session = self.new_session_id();
            let token = 1;
            let consumer_name = "last";
            self.commit(&Record::SessionOpen { subscription: id, session, token, consumer_name });
        }
        for _ in 0..TURNS_MAX {
            for session in self.model.sessions.keys().copied().collect::<Vec<_>>() {
                self.grant(session, 1_000, u64::MAX, u64::MAX);
            }
            self.turn();
            for (id, session) in &self.model.sessions {
                assert!(session.attached, "{id:?} must be attached");
            }
            for session in self.model.sessions.keys().copied().collect::<Vec<_>>() {
                self.finish_all(session);
            }
            self.turn();
            if self.model.subs.values().all(|sub| self.is_finished(sub)) {
                self.check();
                return self.check_space();
            }
            let wakes = self.core.next_wakeup(self.now).expect("unfinished work needs a wakeup");
            self.now = wakes.max(self.now);
        }
        let unfinished = self.model.subs.values().find(|sub| !self.is_finished(sub));
        panic!("never finished: {unfinished:?}");
    }

    /// Checks that finished messages are reclaimed, unless a dead letter refers to their body.
    fn check_space(&mut self) {
        // Longer than any retention period that the tests configure.
        self.now = self.now.plus_ms(60_000);
        self.turn();
        let letters = self.model.letters().map(|(_, _, letter)| letter.body);
        let mut bodies: Vec<_> = letters.collect();
        for (id, topic) in &self.model.topics {
            // Only a dead letter is reclaimed behind a parked or unclaimed message. Any other waits for compaction.
            let is_stuck = |at: u64| {
                let message = &topic.messages[at as usize];
                let is_behind = topic.is_dead || (0..at).any(|it| self.model.is_unhandled(*id, it));
                is_behind && at >= topic.first && (message.copy || message.body == (*id, at))
            };
            let needed =
                (0..topic.next()).filter(|at| self.model.is_needed(*id, *at) || is_stuck(*at));
            bodies.extend(needed.map(|at| topic.messages[at as usize].body));
        }
        for (id, topic) in &self.model.topics {
            if self.model.subs_of(*id).is_empty() || topic.is_dead {
                continue;
            }
            for at in 0..topic.next() {
                let body = topic.messages[at as usize].body;
                let is_live = self.core.is_live(body.0, Offset(body.1));
                let is_kept = bodies.contains(&body);
                assert!(is_kept || !is_live, "offset {at} of {} is never reclaimed", topic.name);
            }
        }
    }

    fn is_finished(&self, sub: &Sub) -> bool {
        if sub.is_queue() {
            sub.items.iter().all(Item::is_finished) && sub.running_move().is_none()
        } else {
            sub.committed == self.model.topics[&sub.topic].next()
        }
    }

    fn finish_all(&mut self, session: SessionId) {
        let id = self.model.sessions[&session].sub;
        if !self.model.subs[&id].is_queue() {
            let next = self.model.sessions[&session].read.unwrap_or(0);
            self.commit(&Record::Commit { subscription: id, session, next: Offset(next) });
            return;
        }
        let leases = self.model.applied_leases(session);
        let one = |lease: millpond_protocol::control::LeaseName| AckRun {
            offset: lease.offset,
            delivery: lease.delivery,
            run: 1,
        };
        let acks: Vec<_> = leases.into_iter().map(one).collect();
        if !acks.is_empty() {
            self.commit(&Record::Settle { subscription: id, session, acks, items: Vec::new() });
        }
    }

    /// Grants credit for `more` messages, and reports up to `begun` further deliveries as started.
    pub fn grant(&mut self, id: SessionId, more: u64, max_bytes: u64, begun: u64) {
        let held = self.model.leases_of(id);
        let now = self.now;
        let session = self.model.sessions.get_mut(&id).expect("the session exists");
        let sent = session.sent.len() as u64;
        session.max_messages = session.max_messages.max(sent + more);
        session.max_bytes = session.max_bytes.max(max_bytes);
        let upto = session.begun.saturating_add(begun).min(sent);
        for lease in &session.sent[session.begun as usize..upto as usize] {
            if held.contains(lease) {
                session.started_at.insert(*lease, now);
            }
        }
        // The client counts leases taken back by the hold timeout as started.
        let begun = upto.saturating_sub(session.begun.max(session.taken_back));
        if begun > 0 {
            session.held_max = session.held_max.map(|max| max.max(1) + begun);
        }
        session.begun = upto;
        session.alive = now;
        let credit = millpond_protocol::hot::ConsumerCredit {
            credit: millpond_protocol::hot::Credit {
                max_messages: session.max_messages,
                max_bytes: session.max_bytes,
            },
            begun: upto,
        };
        self.core.credit(id, credit, now);
    }
}

/// Returns whether the log alone decides the effect. It records neither waiting takes nor how far a stream has been sent,
/// which decides whether its consumer hears of a purge.
fn is_replayable(effect: &Effect) -> bool {
    match effect {
        Effect::TakerEnded { .. } => false,
        Effect::LeasesLost { leases, .. } => leases.iter().all(|it| it.delivery != Delivery(0)),
        _ => true,
    }
}

fn replay(core: &mut Queue, log: &[Entry]) {
    for entry in log {
        let record = Record::decode(entry.kind, &entry.bytes).expect("the record decoded before");
        let mut effects = Vec::new();
        let outcome = core.apply(entry.place, entry.stamp, &record, &mut effects);
        effects.retain(is_replayable);
        assert_eq!(outcome, entry.outcome, "replay changed the outcome of {record:?}");
        assert_eq!(effects, entry.effects, "replay changed the effects of {record:?}");
    }
}

fn full(core: &Queue) -> BTreeMap<u64, Bytes> {
    core.chunks().into_iter().collect()
}

/// Returns the state that a snapshot holds, in a form that does not depend on when its tables were flushed.
fn canonical(chunks: &BTreeMap<u64, Bytes>) -> BTreeMap<u64, Bytes> {
    let restored = Queue::restore(Options::default(), chunks.clone().into_iter());
    full(&restored.expect("the core restores its own snapshot"))
}

fn merge(chunks: &mut BTreeMap<u64, Bytes>, delta: SnapshotDelta) {
    chunks.extend(delta.dirty);
    for id in delta.removed {
        assert!(chunks.remove(&id).is_some(), "the snapshot removes unknown chunk {id:#x}");
    }
}

/// Returns the IDs of the chunks that differ.
fn diff(left: &BTreeMap<u64, Bytes>, right: &BTreeMap<u64, Bytes>) -> Vec<u64> {
    let ids = left.keys().chain(right.keys());
    let mut differ: Vec<u64> = ids.filter(|id| left.get(id) != right.get(id)).copied().collect();
    differ.dedup();
    differ
}

fn tally(counters: &Counters) -> [u64; 9] {
    [
        counters.published,
        counters.dedup_hits,
        counters.delivered,
        counters.acked,
        counters.released,
        counters.failures.values().sum(),
        counters.dead.values().sum(),
        counters.redriven,
        counters.sequence_gaps,
    ]
}
