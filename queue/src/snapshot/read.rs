//! Restores the state from a snapshot. The bytes come from disk, so any chunk may be invalid, and none may cause a
//! panic.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use millpond_protocol::rules::{SubscriptionRules, TopicRules};
use millpond_protocol::{ProducerKey, SubscriptionId, Timestamp, TopicId};
use serde::Deserialize;

use super::causes::CausesChunk;
use super::legacy::is_legacy;
use super::rules::decode_with_rules;
use super::{
    FORMAT, FORMAT_MIN, FORMAT_WITH_SIZES, FORMAT_WITH_TABLES, FullChunk, MetaChunk,
    ReclaimedChunk, SessionChunk, SetsChunk, SubscriptionChunk, TopicChunk,
};
use crate::level::Level;
use crate::limits::Options;
use crate::planted::tasks::TaskBug;
use crate::queue::Queue;
use crate::record::LeaseKind;
use crate::snapshot::RestoreError;
use crate::state::bulk_actions::reset::Action;
use crate::state::dedup::Producer;
use crate::state::dirty::{self, SETS_SHIFT};
use crate::state::offsets::set::OffsetSet;
use crate::state::session::{Live, Session};
use crate::state::subscription::Subscription;
use crate::state::subscription::flow::Flow;
use crate::state::subscription::lease::{LeaseRun, Term};
use crate::state::subscription::sorting::Sorting;
use crate::state::subscription::sqs_queue::SqsQueue;
use crate::state::subscription::takes::Take;
use crate::state::topic::{IndexRow, Topic};
use crate::table::{PageSource, is_descriptor, is_page};

pub(super) type Result<T> = std::result::Result<T, RestoreError>;

impl Queue {
    /// Restores the state from the latest version of every chunk, given in any order. Sessions are restored without a
    /// grace period; the next `Start` record grants it.
    pub fn restore(options: Options, chunks: impl Iterator<Item = (u64, Bytes)>) -> Result<Self> {
        Self::restore_from(options, chunks.collect(), None)
    }

    /// Like [`Self::restore`], but reads the chunks for which [`is_page`] holds from `source` when they are needed.
    /// `chunks` need not include them.
    pub fn restore_lazily(
        options: Options,
        chunks: impl Iterator<Item = (u64, Bytes)>,
        source: Box<dyn PageSource>,
    ) -> Result<Self> {
        Self::restore_from(options, chunks.collect(), Some(source))
    }

    fn restore_from(
        options: Options,
        chunks: BTreeMap<u64, Bytes>,
        source: Option<Box<dyn PageSource>>,
    ) -> Result<Self> {
        let meta = chunks.get(&dirty::META).ok_or(RestoreError::NoHeader)?;
        let mut queue = Self::new(options);
        let format = queue.read_meta(meta)?;
        let is_old = format < FORMAT_WITH_TABLES;
        let is_table = |id: u64| is_page(id) || is_descriptor(id);
        let is_foreign = |id: &&u64| {
            if is_old { is_table(**id) } else { is_legacy(**id) }
        };
        if let Some(&chunk) = chunks.keys().find(is_foreign) {
            return Err(RestoreError::Chunk { chunk });
        }
        // The next snapshot is a delta against this one, so it must know which chunks exist in order to remove them.
        let others = chunks.iter().filter(|(id, _)| !is_table(**id));
        queue.dirty.known = Some(others.clone().map(|(id, _)| *id).collect());
        for (id, bytes) in others.filter(|(id, _)| **id != dirty::META && !is_legacy(**id)) {
            queue.read_chunk(*id, bytes)?;
        }
        queue.restore_tables(&chunks, source)?;
        if is_old {
            for (id, bytes) in chunks.iter().filter(|(id, _)| is_legacy(**id)) {
                queue.migrate_chunk(*id, bytes)?;
            }
            queue.finish_migration();
        }
        queue.derive()?;
        if format < FORMAT_WITH_SIZES {
            queue.estimate_sizes();
        }
        Ok(queue)
    }

    /// Reads the header and returns the snapshot's format.
    fn read_meta(&mut self, bytes: &[u8]) -> Result<u32> {
        let (format, _): (u32, _) = postcard::take_from_bytes(bytes)
            .map_err(|_| RestoreError::Chunk { chunk: dirty::META })?;
        if !(FORMAT_MIN..=FORMAT).contains(&format) {
            return Err(RestoreError::Format(format));
        }
        let (meta, level): (MetaChunk, _) = match decode(dirty::META, bytes) {
            Ok(meta) => (meta, None),
            Err(_) => decode(dirty::META, bytes).map(|(meta, level)| (meta, Some(level)))?,
        };
        self.raised_level = level;
        self.last = meta.last;
        self.recovery_epoch = meta.recovery_epoch;
        self.topics.skip_ids_below(meta.next_topic);
        self.subscriptions.skip_ids_below(meta.next_subscription);
        self.producers.skip_keys_below(meta.next_producer);
        self.bulk_actions.next = meta.next_bulk_action;
        Ok(format)
    }

    fn read_chunk(&mut self, id: u64, bytes: &[u8]) -> Result<()> {
        if let Some(kind) = CausesChunk::of(id) {
            return self.read_causes(kind, id, bytes);
        }
        let entity = dirty::entity(id);
        let topic = TopicId(entity);
        let sub = SubscriptionId(entity);
        match (id >> 60, id) {
            (0, dirty::TOKENS) => self.tokens = super::tokens::decode_tokens(id, bytes)?,
            (0, dirty::BULK_ACTIONS) if self.has_level(Level::Causes) => {
                let alone =
                    decode(id, bytes).map(|bulk_actions| (bulk_actions, Default::default()));
                let (stored, times) = alone.or_else(|_| decode(id, bytes))?;
                self.bulk_actions.restore(stored, times);
            }
            (0, dirty::BULK_ACTIONS) => self.bulk_actions.all = decode(id, bytes)?,
            (0, dirty::CANCELLED) => {
                let is_valid = self.edits.restore_cancelled(decode(id, bytes)?);
                is_valid.then_some(()).ok_or(INVALID_SET)?;
            }
            (0, dirty::RESETS) => self.resets = decode(id, bytes)?,
            (0, dirty::EXPIRY_RESCANS) => self.expiry_rescans = decode(id, bytes)?,
            (0, dirty::DECLARED) => {
                for (object, declared) in decode::<Vec<_>>(id, bytes)? {
                    self.declarations.insert(object, declared);
                }
            }
            (0, dirty::FAIR_FROM) => self.subscriptions.set_fair_from(decode(id, bytes)?),
            (0, dirty::STRICT_FIELDS_FROM) => self.strict_fields_from = decode(id, bytes)?,
            (0, dirty::IDENTITIES) => self.identities.head = Some(decode(id, bytes)?),
            (0, _) => self.bulk_actions.legacy = decode(id, bytes)?,
            (1, _) if id == dirty::sqs_floor(topic, 0) => {
                self.topics.get_mut(&topic).ok_or(ORPHAN)?.sqs_floor = decode(id, bytes)?;
            }
            (1, _) => {
                let (chunk, rules) = decode_with_rules(id, bytes)?;
                self.read_topic(topic, chunk, rules);
            }
            (2, _) => self.read_rows(topic, decode(id, bytes)?)?,
            (5, _) => {
                let (chunk, rules) = decode_with_rules(id, bytes)?;
                self.read_subscription(sub, chunk, rules)?;
            }
            (6, _) => self.read_sets(sub, &decode(id, bytes)?)?,
            (7, _) => {
                let without_takes = |(runs, terms)| (runs, terms, Vec::new());
                let leases = decode(id, bytes).map(|runs| (runs, Vec::new()));
                let leases = leases.or_else(|_| decode(id, bytes)).map(without_takes);
                let (runs, terms, takes) = leases.or_else(|_| decode(id, bytes))?;
                self.read_leases(sub, runs, terms, takes)?;
            }
            (9, _) => self.read_sessions(sub, decode(id, bytes)?)?,
            (10, _) => {
                let key = ProducerKey(id & ((1 << 60) - 1));
                self.read_producer(key, decode(id, bytes)?);
            }
            (11, _) => self.read_reclaimed(topic, &decode(id, bytes)?)?,
            (12, _) => {
                let sub = self.subscriptions.get_mut(&sub).ok_or(ORPHAN)?;
                read_full(&mut sub.done, &decode(id, bytes)?)?;
            }
            (13, _) => {
                let topic = self.topics.get_mut(&topic).ok_or(ORPHAN)?;
                read_full(&mut topic.reclaimed, &decode(id, bytes)?)?;
            }
            (14, _) => self.read_sizes(topic, &decode::<Vec<_>>(id, bytes)?)?,
            (15, _) if id == dirty::spared(sub, 0) => {
                let spared = &mut self.subscriptions.get_mut(&sub).ok_or(ORPHAN)?.spared;
                let mut chunks = decode::<Vec<(u64, Vec<u8>)>>(id, bytes)?.into_iter();
                let is_valid = chunks.all(|(key, bytes)| spared.set_chunk(key, &bytes));
                is_valid.then_some(()).ok_or(INVALID_SET)?;
            }
            (15, _) if id == dirty::ledger(sub, 0) => {
                let (ledger, filters) = decode(id, bytes)?;
                let sub = self.subscriptions.get_mut(&sub).ok_or(ORPHAN)?;
                sub.ledger = Some(ledger);
                sub.saved_ledger = Some(ledger);
                sub.filters = filters;
            }
            (15, _) if id == dirty::lanes(sub, 0) => self.read_lanes(sub, bytes)?,
            (15, _) if id == dirty::tasks(sub, 0) => self.read_tasks(sub, bytes)?,
            (15, _) if id == dirty::outages(sub, 0) => {
                let sub = self.subscriptions.get_mut(&sub).ok_or(ORPHAN)?;
                sub.tasks_mut().ok_or(ORPHAN)?.restore_outages(decode(id, bytes)?);
                sub.dispatch.watch.has_new_failures = true;
            }
            (15, _)
                if id == dirty::stopping(sub, 0)
                    && TaskBug::StoppingNotInSnapshot.is_injected() => {}
            (15, _) if id == dirty::stopping(sub, 0) => {
                self.subscriptions.get_mut(&sub).ok_or(ORPHAN)?.stopping = decode(id, bytes)?;
            }
            (15, _) if id == dirty::last_commit(sub, 0) => {
                self.subscriptions.get_mut(&sub).ok_or(ORPHAN)?.last_commit = decode(id, bytes)?;
            }
            (15, _) if id == dirty::flow(sub, 0) => {
                let flow = Flow::decode(bytes).ok_or(RestoreError::Chunk { chunk: id })?;
                self.subscriptions.get_mut(&sub).ok_or(ORPHAN)?.flow = flow;
            }
            (15, _) => {
                let sqs_queue: SqsQueue = decode(id, bytes)?;
                if sqs_queue.moves.iter().any(|task| task.view.rate_per_s == Some(0)) {
                    return Err(RestoreError::Chunk { chunk: id });
                }
                self.subscriptions.get_mut(&sub).ok_or(ORPHAN)?.sqs_queue = sqs_queue;
            }
            _ => return Err(RestoreError::Chunk { chunk: id }),
        }
        Ok(())
    }

    fn read_topic(&mut self, id: TopicId, chunk: TopicChunk, rules: TopicRules) {
        let mut topic = Topic::new(
            id,
            chunk.name.into(),
            chunk.config,
            chunk.created_at,
            &self.size_runs,
            &self.store,
        );
        topic.rules = rules;
        topic.first = chunk.first;
        topic.next = chunk.next;
        topic.index.total = chunk.total_bytes;
        topic.ttl_floor = chunk.ttl_floor;
        topic.is_dead_letter = chunk.is_dead_letter;
        self.topics.insert(topic);
    }

    fn read_rows(&mut self, id: TopicId, rows: Vec<IndexRow>) -> Result<()> {
        let topic = self.topics.get_mut(&id).ok_or(ORPHAN)?;
        topic.index.rows.extend(rows);
        Ok(())
    }

    fn read_reclaimed(&mut self, id: TopicId, chunk: &ReclaimedChunk) -> Result<()> {
        let topic = self.topics.get_mut(&id).ok_or(ORPHAN)?;
        if chunk.reclaimed == [1] {
            self.dirty.mark(dirty::reclaimed(id, chunk.key << SETS_SHIFT));
        }
        if topic.reclaimed.set_chunk(chunk.key, &chunk.reclaimed) {
            Ok(())
        } else {
            Err(INVALID_SET)
        }
    }

    fn read_subscription(
        &mut self,
        id: SubscriptionId,
        chunk: SubscriptionChunk,
        rules: SubscriptionRules,
    ) -> Result<()> {
        let topic = self.topics.get_mut(&chunk.topic).ok_or(ORPHAN)?;
        let name: Arc<str> = chunk.name.into();
        topic.subscriptions.insert(name.clone(), id);
        if let Some(dead) = chunk.dead_topic {
            let dead = self.topics.get_mut(&dead).ok_or(ORPHAN)?;
            dead.sources.insert(id);
        }
        let sub =
            Subscription::new(id, chunk.topic, name, chunk.config, chunk.created_at, &self.store);
        let sub = Subscription {
            rules,
            dead_topic: chunk.dead_topic,
            paused: chunk.paused,
            start: chunk.start,
            ack_floor: chunk.ack_floor,
            cursor: chunk.cursor,
            delivery_base: chunk.delivery_base,
            delivery_top: chunk.delivery_top,
            age_floor: chunk.age_floor,
            active: chunk.active,
            ..sub
        };
        self.subscriptions.insert(sub);
        self.note_subscription(id);
        Ok(())
    }

    fn read_sets(&mut self, id: SubscriptionId, chunk: &SetsChunk) -> Result<()> {
        let sub = self.subscriptions.get_mut(&id).ok_or(ORPHAN)?;
        if chunk.done == [1] {
            self.dirty.mark(dirty::sets(id, chunk.key << SETS_SHIFT));
        }
        let is_valid = sub.done.set_chunk(chunk.key, &chunk.done)
            & sub.ready_set.set_chunk(chunk.key, &chunk.ready_set)
            & sub.reopened.set_chunk(chunk.key, &chunk.reopened)
            & sub.parked.set_chunk(chunk.key, &chunk.parked);
        if is_valid { Ok(()) } else { Err(INVALID_SET) }
    }

    fn read_leases(
        &mut self,
        id: SubscriptionId,
        leases: Vec<LeaseRun>,
        terms: Vec<Term>,
        takes: Vec<(Timestamp, Take)>,
    ) -> Result<()> {
        let mut terms = terms.into_iter();
        let sub = self.subscriptions.get_mut(&id).ok_or(ORPHAN)?;
        for (at, take) in takes {
            sub.leases.takes.insert(at, take);
        }
        let mut edge = 0;
        for mut lease in leases {
            if LeaseKind::of(lease.session).is_some() {
                let missing = RestoreError::Contradiction("a timed lease has no deadline");
                lease.term = Some(terms.next().ok_or(missing)?);
            }
            if lease.first >= lease.end || lease.first < edge {
                return Err(RestoreError::Contradiction("leases overlap"));
            }
            edge = lease.end;
            sub.leases.insert(lease);
        }
        Ok(())
    }

    fn read_sessions(&mut self, id: SubscriptionId, sessions: Vec<SessionChunk>) -> Result<()> {
        let sub = self.subscriptions.get_mut(&id).ok_or(ORPHAN)?;
        for read in sessions {
            sub.sessions.insert(read.id);
            let held = sub.leases.of(read.id);
            let session = Session {
                id: read.id,
                subscription: id,
                token: read.token,
                consumer: read.consumer.into(),
                opened_at: read.opened_at,
                leases: held.iter().map(|run| run.end - run.first).sum(),
                live: Live::default(),
            };
            self.sessions.insert(read.id, session);
        }
        self.note_subscription(id);
        Ok(())
    }

    fn read_producer(&mut self, key: ProducerKey, mut producer: Producer) {
        let batches = producer.runs.iter().map(|run| run.batches);
        producer.batches = batches.fold(0, u32::saturating_add);
        self.producers.insert(key, producer);
    }

    /// Rebuilds the derived state, and checks that the chunks are consistent with each other.
    fn derive(&mut self) -> Result<()> {
        if !self.index_schedules() {
            return Err(RestoreError::Contradiction("the tables of schedules disagree"));
        }
        let has_ledgers = self.has_level(Level::Causes);
        for (id, topic) in self.topics.iter_mut() {
            let rows = topic.index.rows.make_contiguous();
            rows.sort_by_key(|row| row.first);
            let rising = rows.windows(2).all(|pair| pair[0].before <= pair[1].before);
            let within = rows.last().is_none_or(|row| row.before <= topic.index.total);
            if topic.first > topic.next || !rising || !within {
                return Err(RestoreError::Contradiction("a topic's index is out of order"));
            }
            let fits =
                topic.ledger.as_ref().map(|it| it.head.floor.max(it.handled.end()) <= topic.next);
            if fits != has_ledgers.then_some(true) {
                return Err(RestoreError::Contradiction("a ledger does not fit its topic"));
            }
            if !topic.finished.derive() || topic.finished.offsets().end() > topic.next {
                return Err(RestoreError::Contradiction(
                    "the finished messages do not fit their topic",
                ));
            }
            topic.returned.derive(topic.first);
            topic.dead_letters.derive();
            topic.trim_proposed = topic.first;
            topic.ttl_proposed = topic.ttl_floor;
            topic.delays.derive();
            topic.coalesced.derive();
            topic.delays.head().map(|head| self.delay_heads.insert((head, *id)));
        }
        for sub in self.subscriptions.values_mut() {
            let next = self.topics.get(&sub.topic).map_or(0, |topic| topic.next);
            if sub.ack_floor > sub.cursor || sub.cursor > next {
                return Err(RestoreError::Contradiction("a cursor is outside its topic"));
            }
            if sub.sorting.is_some() != (Sorting::is_needed(&sub.rules) || sub.tasks().is_some())
                || sub.sorting.is_some_and(|sorting| sorting.sorted_to > next)
            {
                return Err(INVALID_LANES);
            }
            if sub.leases.count() > sub.backlog(next) {
                return Err(RestoreError::Contradiction(
                    "more messages are leased than are unfinished",
                ));
            }
            sub.arrivals.derive();
            sub.siblings.derive();
            sub.groups.unreleased.derive();
            let left = self.groups.left_by(sub.topic, &sub.name);
            let known_as = left.filter(|_| sub.is_queue()).unwrap_or(sub.id);
            sub.groups.known_as = known_as;
            sub.groups.all.extend(self.groups.members(known_as));
            if let Some(topic) = self.topics.get(&sub.topic) {
                sub.retries.derive(&topic.delays);
            }
            sub.dispatch.reset(sub.cursor);
            sub.dispatch.age_proposed = sub.age_floor;
        }
        self.derive_holds()
    }

    fn derive_holds(&mut self) -> Result<()> {
        for reset in self.resets.values() {
            let Some(it) = &reset.progress else { continue };
            let next = self.topics.get(&reset.topic).map(|topic| topic.next);
            if ![it.low, it.turn, it.high, next.unwrap_or(u64::MAX)].is_sorted() {
                return Err(RestoreError::Contradiction(
                    "a seek, a purge or a deletion is outside its topic",
                ));
            }
            for id in &it.held {
                if let Some(sub) = self.subscriptions.get_mut(id) {
                    sub.held_from = Some(it.needed_from());
                    sub.is_seeking = it.action == Action::Seek(*id);
                }
            }
        }
        Ok(())
    }
}

fn read_full(set: &mut OffsetSet, chunk: &FullChunk) -> Result<()> {
    if set.set_full(chunk.span, &chunk.full) { Ok(()) } else { Err(INVALID_SET) }
}

pub(super) const ORPHAN: RestoreError =
    RestoreError::Contradiction("a chunk refers to a missing topic or subscription");
const INVALID_LANES: RestoreError =
    RestoreError::Contradiction("lanes do not fit their subscription");
const INVALID_SET: RestoreError = RestoreError::Contradiction("an offset set is invalid");

pub(super) fn decode<'a, T: Deserialize<'a>>(chunk: u64, bytes: &'a [u8]) -> Result<T> {
    postcard::from_bytes_exact(bytes).map_err(|_| RestoreError::Chunk { chunk })
}
