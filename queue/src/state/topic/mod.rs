//! A topic: its offsets, its sparse index of times and sizes, and the state of individual messages.
//!
//! Message bodies are in the log, not here. Invariants:
//!
//! - `first <= next`.
//! - Index rows ascend, and the first row covers `first`.
//! - `overrides` contains a message only if it differs from the defaults, and a trimmed one only while it can run again.
//! - `delays` contains every delayed message whose delay no record has ended.
//! - An offset in `reclaimed` is finished for every subscription, including those created later.

pub mod active_subscriptions;
pub mod claims;
pub mod coalesced;
pub mod delays;
pub mod finished;
pub mod last_job;
pub mod ledger;
pub mod refusals;
pub mod schedule;
pub mod sizes;
pub mod task_index;
pub mod usage;
pub mod version;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use millpond_protocol::rules::TopicRules;
use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicConfig, TopicId};
use serde::{Deserialize, Serialize};

use self::active_subscriptions::ActiveSubscriptions;
use self::claims::Claims;
use self::coalesced::Coalesced;
use self::delays::Delays;
use self::finished::RecentlyFinished;
use self::ledger::TopicLedger;
use self::refusals::Refusals;
use self::schedule::TopicSchedules;
use self::sizes::{RunCounter, Sizes};
use self::task_index::TaskIndex;
use self::usage::{Usage, UsageCache};
use crate::limits::DELAY_ENDINGS_MAX;
use crate::record::{OffsetRun, StartPosition};
use crate::state::dead_letter::DeadLetters;
use crate::state::dirty::{self, Dirty};
use crate::state::offsets::mask::Mask;
use crate::state::offsets::set::{CHUNK, OffsetSet};
use crate::state::subscription::redriven::Returned;
use crate::table::codec::{Decoder, Encoder};
use crate::table::{Owner, Row, Store, Table, TableId, owns_tables};

/// The number of messages after which the index starts a new row.
pub const ROW_MESSAGES: u64 = 1_024;
/// The time after which the index starts a new row, in milliseconds. Message ages have this precision until old rows
/// are merged (see `AGE_PRECISION_DIVISOR`).
pub const ROW_MS: u64 = 1_000;
/// A merged row spans at most `1 / AGE_PRECISION_DIVISOR` of its age.
const AGE_PRECISION_DIVISOR: u64 = 1_024;
/// Rows are not merged until the index has more than this many.
const ROWS_UNMERGED_MAX: usize = 1_024;
/// The index also starts a new row after `1 / ROW_LIMIT_DIVISOR` of the topic's byte limit, but no less than
/// `ROW_BYTES_MIN`. This bounds the error of size estimates relative to the limit.
const ROW_LIMIT_DIVISOR: u64 = 256;
const ROW_BYTES_MIN: u64 = 256 << 10;

#[derive(Debug)]
pub struct Topic {
    pub id: TopicId,
    pub name: Arc<str>,
    pub config: TopicConfig,
    pub rules: TopicRules,
    pub created_at: Timestamp,
    pub first: u64,
    pub next: u64,
    pub index: Index,
    /// `None` below `Level::Causes`.
    pub ledger: Option<TopicLedger>,
    /// The sizes of the messages from `first` on that are not in `reclaimed`.
    pub sizes: Sizes,
    pub returned: Returned,
    pub finished: RecentlyFinished,
    pub delays: Delays,
    pub overrides: Table<u64, Overrides>,
    /// The expiry time and offset of each message that has its own TTL.
    pub expirations: Table<(Timestamp, u64), ()>,
    /// Messages below this offset have exceeded the topic's TTL, unless they have a TTL of their own.
    pub ttl_floor: u64,
    /// The end of the topic when its SQS queue was last deleted. A new queue starts here.
    ///
    /// Other subscriptions may keep the deleted messages, and starting every queue at the end would drop an unread
    /// backlog.
    pub sqs_floor: u64,
    pub subscriptions: BTreeMap<Arc<str>, SubscriptionId>,
    pub active_subscriptions: ActiveSubscriptions,
    /// Offsets from `first` on that were reclaimed out of order, so compaction may drop their bodies. Also includes the
    /// holes left by removed dead letters.
    pub reclaimed: OffsetSet,
    pub dead_letters: DeadLetters,
    pub schedules: TopicSchedules,
    /// For each message redriven to this topic, the topic and offset under which its body was published.
    pub aliases: Table<u64, (TopicId, Offset)>,
    pub claims: Claims,
    pub coalesced: Coalesced,
    pub by_task: TaskIndex,
    /// The subscriptions that send their dead letters to this topic.
    pub sources: BTreeSet<SubscriptionId>,
    /// Whether this is a dead-letter topic. Its subscriptions have no dead-letter topics of their own.
    pub is_dead_letter: bool,
    /// Volatile: how far per-message expirations, topic TTL expirations and trims have been proposed.
    pub expirations_proposed: Option<(Timestamp, u64)>,
    pub ttl_proposed: u64,
    pub trim_proposed: u64,
    /// Volatile: the eviction of redriven messages has been proposed and not applied yet.
    pub is_eviction_proposed: bool,
    /// Volatile: a trim of finished messages may have stopped at its limit.
    pub is_trim_unfinished: bool,
    /// Volatile: a `RestoreExpirations` record has been proposed and not applied yet.
    pub is_rescan_proposed: bool,
    /// Volatile: the messages that the last `Reclaim` record had no work left for.
    pub left_to_reclaim: Vec<OffsetRun>,
    /// Volatile: the work of the last publish for each of its messages. See `admit/work.rs`.
    pub work_per_message: Option<u64>,
    /// Volatile: the offset up to which dead letters have been checked for out-of-order reclamation.
    pub dead_letters_scanned: u64,
    /// Volatile: the same for the handled messages behind an unclaimed one.
    pub handled_scanned: u64,
    /// Volatile: the offset up to which spent messages have been looked for, and the earlier ones to check again. See
    /// `maintenance/erasure.rs`.
    pub spent_scanned: u64,
    pub maybe_spent: OffsetSet,
    /// Volatile: the offsets that a subscription has finished since that check passed them.
    pub dead_letters_to_recheck: OffsetSet,
    /// Volatile: `next` at the last collection of statistics.
    pub collected_to: u64,
    /// Volatile: its latest series of sends that were refused because it was full.
    pub refusals: Option<Refusals>,
    /// Volatile: a subscription that needed the first message at the last check.
    pub holder: Option<SubscriptionId>,
    /// Volatile: publishes that were admitted and are not applied yet.
    pub admitted: Usage,
    /// Volatile. Behind a lock only so that read-only queries can refresh it.
    usage: Mutex<UsageCache>,
}

owns_tables!(Topic: delays.by_offset.table, delays.by_due, delays.ended.table, dead_letters.rows.table, dead_letters.sources, dead_letters.unseen.table, dead_letters.lineages, returned.sizes, overrides, expirations, aliases, claims.rows, claims.outbox.offsets, claims.outbox.slots, claims.outbox.counts, coalesced.rows.table, coalesced.tails.table, coalesced.debounced.table, schedules.rows, schedules.messages, by_task.blocks, by_task.blocks_by_label, by_task.unindexed);

/// The size of a dead letter or a redriven message, which counts as much as the body that it refers to.
#[derive(Copy, Clone, Debug, Default)]
pub struct ReferenceSize {
    /// The estimate that goes into the index, by which `apply` decides.
    indexed: u64,
    pub exact: u64,
}

/// The settings that a message carries itself, which take precedence over those of its subscription and topic.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overrides {
    /// 0 means the subscription's setting.
    pub max_attempts: u16,
    /// 0 means the subscription's setting.
    pub backoff_initial_ms: u32,
    /// Stored separately, because dead letters and retries never have it.
    #[serde(skip)]
    pub expires_at: Option<Timestamp>,
}

impl Overrides {
    /// Returns the overrides with which a message starts again: all but its expiry.
    pub fn lasting(self) -> Self {
        Self { expires_at: None, ..self }
    }
}

impl Row for Overrides {
    fn encode(&self, out: &mut Vec<u8>) {
        out.value(&(self, self.expires_at.is_some()));
        self.expires_at.iter().for_each(|at| at.encode(out));
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let (mut overrides, expires): (Self, bool) = input.value()?;
        if expires {
            overrides.expires_at = Some(<Timestamp as Row>::decode(input)?);
        }
        Some(overrides)
    }
}

impl Topic {
    /// Returns the offset of a start position, limited to the offsets that the topic has.
    pub fn start_offset(&self, start: StartPosition) -> u64 {
        match start {
            StartPosition::Earliest => self.first,
            StartPosition::Latest => self.next,
            StartPosition::At(offset) => offset.0.clamp(self.first, self.next),
        }
    }

    pub fn new(
        id: TopicId,
        name: Arc<str>,
        config: TopicConfig,
        created_at: Timestamp,
        size_runs: &RunCounter,
        store: &Store,
    ) -> Self {
        let owner = Owner::Topic(id);
        Self {
            id,
            name,
            config,
            rules: TopicRules::default(),
            created_at,
            first: 0,
            next: 0,
            index: Index::default(),
            ledger: None,
            sizes: Sizes::new(size_runs.clone()),
            returned: Returned::new(owner, store),
            finished: RecentlyFinished::default(),
            delays: Delays::new(owner, store),
            overrides: Table::new(TableId(owner, 4), store),
            expirations: Table::new(TableId(owner, 5), store),
            ttl_floor: 0,
            sqs_floor: 0,
            subscriptions: BTreeMap::new(),
            active_subscriptions: ActiveSubscriptions::default(),
            reclaimed: OffsetSet::default(),
            dead_letters: DeadLetters::new(owner, store),
            schedules: TopicSchedules::new(owner, store),
            aliases: Table::new(TableId(owner, 6), store),
            claims: Claims::new(owner, (created_at.0, id.0.into()), store),
            coalesced: Coalesced::new(owner, store),
            by_task: TaskIndex::new(owner, store),
            sources: BTreeSet::new(),
            is_dead_letter: false,
            expirations_proposed: None,
            ttl_proposed: 0,
            trim_proposed: 0,
            is_eviction_proposed: false,
            is_trim_unfinished: false,
            is_rescan_proposed: false,
            left_to_reclaim: Vec::new(),
            work_per_message: None,
            dead_letters_scanned: 0,
            handled_scanned: 0,
            spent_scanned: 0,
            maybe_spent: OffsetSet::default(),
            dead_letters_to_recheck: OffsetSet::default(),
            collected_to: 0,
            refusals: None,
            holder: None,
            admitted: Usage::default(),
            usage: Mutex::default(),
        }
    }

    /// Assigns the next offsets to `count` messages with a total size of `bytes`, and returns the first offset.
    pub fn append(
        &mut self,
        count: u64,
        bytes: u64,
        timestamp: Timestamp,
        dirty: &mut Dirty,
    ) -> u64 {
        let base = self.next;
        let part = |limit: u64| (limit / ROW_LIMIT_DIVISOR).max(ROW_BYTES_MIN);
        let ledger = self.ledger.as_mut();
        let row_bytes = if ledger.is_some_and(|it| std::mem::take(&mut it.head.has_return)) {
            0
        } else {
            self.config.max_bytes.map_or(u64::MAX, part)
        };
        let aliases = &self.aliases;
        let changed = self.index.push(base, bytes, timestamp, row_bytes, aliases);
        self.next += count;
        dirty.mark(dirty::topic(self.id, 0));
        let rows = |at| dirty::rows(self.id, at);
        dirty.mark_span(rows, dirty::ROWS_SHIFT, changed, base + 1);
        base
    }

    /// Completes the record of sizes for the messages from `base` on, which were just appended. Call it after their
    /// delays are set: delayed messages keep their exact sizes when a block has to be averaged.
    pub fn sizes_appended(&mut self, base: u64, dirty: &mut Dirty) {
        let id = self.id;
        dirty.mark_span(|at| dirty::sizes(id, at), dirty::SIZES_SHIFT, base, self.next);
        for key in base / CHUNK..self.next / CHUNK {
            if self.sizes.is_over_budget() {
                let offsets = key * CHUNK..(key + 1) * CHUNK;
                let delayed = self.delays.range(offsets.start, offsets.end);
                let exact: Mask = delayed.map(|(offset, _)| offset).collect();
                self.sizes.average(key, &exact);
                self.invalidate_usage(offsets);
            }
        }
    }

    /// Appends one message whose body is stored elsewhere.
    pub fn append_reference(
        &mut self,
        size: ReferenceSize,
        timestamp: Timestamp,
        dirty: &mut Dirty,
    ) -> u64 {
        let offset = self.append(1, size.indexed, timestamp, dirty);
        self.coalesced.end_all_stretches();
        self.sizes.push(offset..offset + 1, size.exact);
        self.sizes_appended(offset, dirty);
        offset
    }

    /// Returns the size that a reference to this message gets.
    pub fn reference_size(&self, offset: u64) -> ReferenceSize {
        let indexed = self.bytes_of(offset);
        let exact = self.sizes.get(offset).or(self.returned.size(offset));
        let exact = exact.unwrap_or(indexed.max(1));
        ReferenceSize { indexed, exact }
    }

    /// Returns the messages that the topic stores, finished or not. It is an upper bound on what counts towards the limit.
    pub fn stored(&self) -> Usage {
        self.sizes.total() + self.returned.trimmed()
    }

    /// Forgets the sizes of messages that are no longer stored.
    pub fn forget_sizes(&mut self, offsets: Range<u64>, dirty: &mut Dirty) {
        for (key, _) in self.sizes.blocks(offsets.clone()) {
            dirty.mark(dirty::sizes(self.id, key * CHUNK));
        }
        self.sizes.remove(offsets.clone());
        self.invalidate_usage(offsets);
    }

    /// Notes that the set of needed messages among these offsets has changed.
    pub fn invalidate_usage(&mut self, offsets: Range<u64>) {
        let cache = self.usage.get_mut();
        let cache = cache.unwrap_or_else(PoisonError::into_inner);
        cache.invalidate(offsets);
    }

    /// Returns the cache as it is; `Queue::measured` returns it up to date.
    pub fn usage_cache(&self) -> MutexGuard<'_, UsageCache> {
        self.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Estimates from the index the bytes of all offsets from `first` on, finished ones included.
    pub fn bytes(&self) -> u64 {
        self.bytes_between(self.first, self.next)
    }

    /// Estimates from the index the size of the messages in `first..end`.
    pub fn bytes_between(&self, first: u64, end: u64) -> u64 {
        let upto = |offset| self.index.bytes_before(offset, self.next);
        upto(end).saturating_sub(upto(first))
    }

    /// Estimates the size of a message. If the index no longer covers it, returns the average of all messages ever
    /// published.
    pub fn bytes_of(&self, offset: u64) -> u64 {
        match self.index.row(offset) {
            Some(_) => self.bytes_between(offset, offset + 1),
            None => self.index.total / self.next.max(1),
        }
    }

    /// Returns the average message size, which is at least 1.
    pub fn average_bytes(&self) -> u64 {
        (self.bytes() / (self.next - self.first).max(1)).max(1)
    }

    /// Returns whether a published message has been neither trimmed nor reclaimed.
    pub fn retains(&self, offset: u64) -> bool {
        offset >= self.first && !self.reclaimed.contains(offset)
    }

    /// Returns the first offset from `from` on that has been neither trimmed nor reclaimed.
    pub fn next_retained(&self, from: u64) -> u64 {
        self.reclaimed.next_absent(from.max(self.first))
    }

    /// Returns the number of messages, excluding those reclaimed out of order.
    pub fn messages(&self) -> u64 {
        (self.next - self.first).saturating_sub(self.reclaimed.len())
    }

    /// Returns whether adding `count` messages and `bytes` might exceed the topic's limit. This is an overestimate: it
    /// counts all bytes from the first message on.
    pub fn exceeds_limit(&self, count: u64, bytes: u64) -> bool {
        let over = |limit: Option<u64>, have: u64| limit.is_some_and(|limit| have > limit);
        over(self.config.max_messages, self.messages() + count)
            || over(self.config.max_bytes, self.bytes() + bytes)
    }

    /// Returns the lowest offset from which the newest messages fit the limit, together with `count` more messages and
    /// `bytes` more bytes.
    pub fn limit_start(&self, count: u64, bytes: u64) -> u64 {
        let by_count = self.config.max_messages;
        let by_count = by_count.map_or(0, |max| (self.next + count).saturating_sub(max));
        let tail = |max: u64| self.index.tail(max.saturating_sub(bytes), self.next);
        by_count.max(self.config.max_bytes.map_or(0, tail))
    }

    /// Returns the offset below which messages are no longer kept for replay, because they are too old or do not fit
    /// the limit. Such a message is kept only while a subscription has not finished it.
    pub fn replay_end(&self, now: Timestamp) -> u64 {
        let retention = self.config.retention_ms;
        let old = self.index.older_end(now, retention, self.next);
        old.max(self.limit_start(0, 0))
    }

    /// Returns the first offset after the next `many` messages, starting at `from`, that have the same kind of
    /// per-message state (overrides, a delay, a coalesce key or a body reference). Returns `None` if no kind has that many.
    pub fn offset_after_overrides(&self, from: u64, many: usize) -> Option<u64> {
        let overrides = self.overrides.keys(from..).nth(many);
        let letter = self.dead_letters.keys(from..).nth(many);
        let alias = self.aliases.keys(from..).nth(many);
        let delay = self.delays.range(from, u64::MAX).nth(many);
        let delay = delay.map(|(at, _)| at);
        let coalesced = self.coalesced.keys(from..u64::MAX).nth(many);
        [overrides, letter, alias, delay, coalesced].into_iter().flatten().min()
    }

    pub fn overrides_of(&self, offset: u64) -> Overrides {
        self.overrides.get(offset).map_or_else(Overrides::default, |found| *found)
    }

    /// Marks the messages in `first..end` as reclaimed and drops their per-message state.
    pub fn reclaim(&mut self, first: u64, end: u64, dirty: &mut Dirty) {
        self.reclaimed.insert_range(first, end);
        let reclaimed = |at| dirty::reclaimed(self.id, at);
        dirty.mark_span(reclaimed, dirty::SETS_SHIFT, first, end);
        self.remove_overrides(first, end);
        self.forget_sizes(first..end, dirty);
    }

    /// Removes the overrides, expirations and ended delays of the messages in `first..end`, which will not be delivered
    /// again.
    pub fn remove_overrides(&mut self, first: u64, end: u64) {
        self.delays.forget_ended(first..end);
        self.coalesced.remove(first..end);
        if !self.expirations.is_empty() {
            for (offset, overrides) in self.overrides.range(first..end) {
                if let Some(expires_at) = overrides.expires_at {
                    self.expirations.remove((expires_at, offset));
                }
            }
        }
        self.overrides.remove_range(first..end);
    }

    /// Like [`Self::remove_overrides`], for trimmed messages. Those that can run again keep their attempts, their
    /// backoff and their coalesce keys.
    pub fn trim_overrides(&mut self, offsets: Range<u64>) {
        let sets = [self.finished.offsets(), self.returned.offsets()];
        let mut kept = Vec::new();
        if !self.overrides.is_empty() && sets.iter().any(|set| !set.is_empty()) {
            let rows = self.overrides.range(offsets.clone());
            kept.extend(rows.map(|(offset, it)| (offset, it.lasting())).filter(|(offset, it)| {
                *it != Overrides::default() && sets.iter().any(|set| set.contains(*offset))
            }));
        }
        let coalesced = self.coalesced.keys(offsets.clone());
        let coalesced = coalesced.filter(|offset| sets.iter().any(|set| set.contains(*offset)));
        let lineages =
            Vec::from_iter(coalesced.filter_map(|at| Some((at, self.coalesced.lineage(at)?))));
        self.remove_overrides(offsets.start, offsets.end);
        for (offset, lineage) in lineages {
            self.coalesced.insert_lineage(offset, lineage);
        }
        for (offset, overrides) in kept {
            self.overrides.insert_new(offset, overrides);
        }
    }

    /// Has the messages from `from` on checked again for the topic's TTL, and dead letters for whether they were handled.
    pub fn restart_expiry(&mut self, from: u64) {
        self.dead_letters_scanned = self.dead_letters_scanned.min(from);
        self.handled_scanned = self.handled_scanned.min(from);
        self.ttl_floor = self.ttl_floor.min(from);
        self.ttl_proposed = self.ttl_floor;
        self.expirations_proposed = None;
    }

    /// Queues those of these messages that have a TTL of their own for expiry again.
    pub fn restore_expirations(&mut self, offsets: Range<u64>) {
        if !self.may_lack_expirations() {
            return;
        }
        for (offset, overrides) in self.overrides.range(offsets) {
            if let Some(expires_at) = overrides.expires_at {
                self.expirations.get_or_insert((expires_at, offset), ());
            }
        }
    }

    /// Returns false if no message can have left the queue for expiry, which is the usual case.
    pub fn may_lack_expirations(&self) -> bool {
        self.expirations.len() != self.overrides.len()
    }

    /// Returns when a message that has never been delivered became ready, or will: at the end of its delay, or else when it
    /// was published. A delay that ended below `Level::Tasks` is forgotten.
    pub fn ready_since(&self, offset: u64) -> Option<Timestamp> {
        let due = || self.delays.ended.get(offset).map(|due| *due);
        let due = self.delays.get(offset).or_else(due);
        due.or_else(|| self.index.published_by(offset))
    }

    /// Returns what ending one delay counts towards `DELAY_ENDINGS_MAX`.
    pub fn cost_of_delay(&self) -> usize {
        1 + self.subscriptions.len()
    }

    /// Returns the number of its delays that one record can end.
    pub fn delays_per_record(&self) -> usize {
        DELAY_ENDINGS_MAX.div_ceil(self.cost_of_delay())
    }

    /// Returns whether the record with the timestamp `last` has left delays that were over, and there are too many for
    /// the next one to take on.
    pub fn has_overdue_delays(&self, last: Timestamp) -> bool {
        self.delays.head().is_some_and(|due| due <= last)
            && self.delays.len() > self.delays_per_record() as u64
    }

    /// Returns whether the message's TTL has passed. The topic's TTL counts only once a record has declared it.
    pub fn is_expired(&self, offset: u64, timestamp: Timestamp) -> bool {
        match self.overrides_of(offset).expires_at {
            Some(at) => at <= timestamp,
            None => offset < self.ttl_floor,
        }
    }

    /// Like [`Self::is_expired`], but no record need have applied the topic's TTL to the message yet.
    pub fn has_outlived_ttl(&self, offset: u64, at: Timestamp) -> bool {
        let is_older = |ms| offset < self.index.older_end(at, ms, self.next);
        let has_own_ttl = self.overrides_of(offset).expires_at.is_some();
        self.is_expired(offset, at) || (!has_own_ttl && self.config.ttl_ms.is_some_and(is_older))
    }
}

/// A sparse index from offsets to publish times and cumulative byte counts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Index {
    pub rows: VecDeque<IndexRow>,
    /// The total number of bytes ever appended.
    pub total: u64,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexRow {
    pub first: u64,
    pub timestamp: Timestamp,
    /// The timestamp of the row's last message. All earlier messages are at least this old.
    pub last: Timestamp,
    /// The total number of bytes appended before this row.
    pub before: u64,
}

impl Index {
    /// Adds an append to the index, and returns the first offset of the earliest row that changed. A row exceeds
    /// `row_bytes` only if a single append does.
    fn push(
        &mut self,
        offset: u64,
        bytes: u64,
        timestamp: Timestamp,
        row_bytes: u64,
        aliases: &Table<u64, (TopicId, Offset)>,
    ) -> u64 {
        let before = self.total;
        self.total += bytes;
        if let Some(row) = self.rows.back_mut()
            && offset - row.first < ROW_MESSAGES
            && self.total - row.before <= row_bytes
            && timestamp.ms_since(row.timestamp) < ROW_MS
        {
            row.last = timestamp;
            return row.first;
        }
        self.rows.push_back(IndexRow { first: offset, timestamp, last: timestamp, before });
        let rows = self.rows.len();
        if rows <= ROWS_UNMERGED_MAX || !rows.is_power_of_two() {
            return offset;
        }
        self.merge_old_rows(timestamp, aliases);
        self.rows.front().map_or(offset, |row| row.first)
    }

    /// Merges adjacent old rows, so that a slow topic does not keep one row per message.
    ///
    /// A merged row has no more messages than any other, and no more bytes than the smallest limit allows, since a
    /// limit may be set later. A message is recognized as `ms` old at most `ms / AGE_PRECISION_DIVISOR` late. Rows with
    /// a redriven message are not merged, because they are the only record of when it arrived.
    fn merge_old_rows(&mut self, now: Timestamp, aliases: &Table<u64, (TopicId, Offset)>) {
        let mut rows = std::mem::take(&mut self.rows).into_iter().peekable();
        while let Some(row) = rows.next() {
            // The last row is never merged, because it is still growing.
            if let Some(merged) = self.rows.back_mut()
                && let Some(next) = rows.peek()
                && next.first - merged.first <= ROW_MESSAGES
                && next.before - merged.before <= ROW_BYTES_MIN
                && row.last.ms_since(merged.timestamp)
                    <= now.ms_since(row.last) / AGE_PRECISION_DIVISOR
                && aliases.first_in(merged.first..next.first).is_none()
            {
                merged.last = row.last;
            } else {
                self.rows.push_back(row);
            }
        }
    }

    /// Returns the row that contains this offset, and its position.
    fn row(&self, offset: u64) -> Option<(usize, &IndexRow)> {
        let at = self.rows.partition_point(|row| row.first <= offset);
        let at = at.checked_sub(1)?;
        Some((at, self.rows.get(at)?))
    }

    fn bytes_before(&self, offset: u64, next: u64) -> u64 {
        if offset >= next {
            return self.total;
        }
        let Some((at, row)) = self.row(offset) else {
            return self.rows.front().map_or(self.total, |row| row.before);
        };
        let (end, after) = match self.rows.get(at + 1) {
            Some(row) => (row.first, row.before),
            None => (next, self.total),
        };
        let part = u128::from(after - row.before) * u128::from(offset - row.first);
        row.before + (part / u128::from((end - row.first).max(1))) as u64
    }

    /// Returns the range of offsets covered by the rows that overlap `offsets`.
    pub fn rows_of(&self, offsets: &Range<u64>, next: u64) -> Range<u64> {
        let first = self.row(offsets.start).map_or(0, |(_, row)| row.first);
        let after = self.rows.partition_point(|row| row.first < offsets.end);
        first..self.rows.get(after).map_or(next, |row| row.first)
    }

    /// Returns an upper bound on the message's publish time.
    pub fn published_by(&self, offset: u64) -> Option<Timestamp> {
        self.row(offset).map(|(_, row)| row.last)
    }

    /// Returns the first offset that may be younger than `ms` at `now`.
    pub fn older_end(&self, now: Timestamp, ms: u64, next: u64) -> u64 {
        let at = self.rows.partition_point(|row| row.last.plus_ms(ms) <= now);
        self.rows.get(at).map_or(next, |row| row.first)
    }

    /// Returns the latest time at which the message at `offset` becomes `ms` old.
    pub fn reaches_age_at(&self, offset: u64, ms: u64) -> Option<Timestamp> {
        Some(self.published_by(offset)?.plus_ms(ms))
    }

    /// Returns the first offset from which the rest of the topic takes at most `bytes`.
    pub fn tail(&self, bytes: u64, next: u64) -> u64 {
        let from = self.total.saturating_sub(bytes);
        let at = self.rows.partition_point(|row| row.before < from);
        let Some(row) = at.checked_sub(1).and_then(|at| self.rows.get(at)) else {
            return self.rows.front().map_or(next, |row| row.first);
        };
        let (end, after) = match self.rows.get(at) {
            Some(row) => (row.first, row.before),
            None => (next, self.total),
        };
        let part = u128::from(from - row.before) * u128::from(end - row.first);
        row.first + part.div_ceil(u128::from((after - row.before).max(1))) as u64
    }

    pub fn drop_below(&mut self, offset: u64) {
        while self.rows.get(1).is_some_and(|row| row.first <= offset) {
            self.rows.pop_front();
        }
    }
}
