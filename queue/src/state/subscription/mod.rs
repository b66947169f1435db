//! A subscription: which messages of its topic are finished, leased or waiting.
//!
//! In queue mode, the state of an offset depends on where it lies:
//!
//! - Below `ack_floor`, it is finished unless it is in `reopened` (redriven).
//! - In `ack_floor..cursor`, it is finished if it is in `done`. Otherwise it is leased, waiting in `retries`, in
//!   `ready_set` or still delayed in the topic.
//! - From `cursor` on, it has never been delivered, unless it is in `done` (expired unread), leased, in `retries`
//!   (redriven) or in `ready_set` (became due before the cursor reached it).
//!
//! Invariants: `ack_floor <= cursor <= next`, and every offset in `done` is above `ack_floor`.
//!
//! Stream mode uses only `ack_floor`, as the committed consumer offset, and `done`. There, `done` holds the messages
//! that were reclaimed before the subscription started or sought back, and the holes left by removed dead letters.

pub mod ack_and_publish;
pub mod cancelled;
pub mod dispatch;
pub mod filters;
pub mod flow;
pub mod groups;
pub mod history;
pub mod lanes;
pub mod lease;
pub mod ledger;
pub mod overtaken;
pub mod redelivery;
pub mod redriven;
pub mod saved_values;
pub mod siblings;
pub mod sorting;
pub mod sqs_queue;
pub mod stopping;
pub mod takers;
pub mod takes;
pub mod tasks;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use millpond_protocol::control::MessageState;
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{
    MessageView, Offset, SessionId, SubscriptionConfig, SubscriptionId, SubscriptionMode,
    Timestamp, TopicId,
};

use self::ack_and_publish::AckResults;
use self::cancelled::CancelledLeases;
use self::dispatch::DispatchState;
use self::filters::FilterHistory;
use self::flow::Flow;
use self::groups::GroupMembers;
use self::history::History;
use self::lanes::Lanes;
use self::lease::{LeaseRun, Leases};
use self::ledger::Ledger;
use self::redelivery::{NEVER, Retries, Retry};
use self::redriven::Arrivals;
use self::saved_values::SavedValues;
use self::siblings::Siblings;
use self::sorting::Sorting;
use self::sqs_queue::SqsQueue;
use self::stopping::StoppingHandlers;
use crate::level::Level;
use crate::limits::TAKER_ACTIVE_MS;
use crate::policy::due_by;
use crate::state::dirty::{self, Dirty};
use crate::state::offsets::saved::SavedSet;
use crate::state::offsets::set::OffsetSet;
use crate::state::topic::Topic;
use crate::state::volatile::counters::SubscriptionCounters;
use crate::state::volatile::due_times::DueTimes;
use crate::state::volatile::tally::Tally;
use crate::table::{AnyTable, Owner, Store, Table, TableId};

#[derive(Debug)]
pub struct Subscription {
    pub id: SubscriptionId,
    pub topic: TopicId,
    pub name: Arc<str>,
    pub config: SubscriptionConfig,
    pub rules: SubscriptionRules,
    pub sqs_queue: SqsQueue,
    pub flow: Flow,
    /// `None` below `Level::Accounting`.
    pub ledger: Option<Ledger>,
    /// `ledger` as the last snapshot has it.
    pub saved_ledger: Option<Ledger>,
    pub history: History,
    pub saved_values: SavedValues,
    pub filters: FilterHistory,
    /// The messages that the filter does not test: those that were waiting at the last seek, and its own dead letters
    /// that were redriven to the topic. Emptied once all are sorted.
    pub spared: OffsetSet,
    pub created_at: Timestamp,
    /// The topic that receives its dead letters. `None` in stream mode, and for a native subscription of a
    /// dead-letter topic.
    pub dead_topic: Option<TopicId>,
    pub paused: bool,
    /// Set while a seek, a purge or a deletion holds it: the offset from which the topic must keep all messages. Derived.
    pub held_from: Option<u64>,
    /// The hold is that of a seek, which leaves the lanes as they are. Derived.
    pub is_seeking: bool,
    /// The lowest offset that this subscription has ever covered.
    pub start: u64,
    /// Everything below this offset is finished, except the messages in `reopened`.
    pub ack_floor: u64,
    /// The offset from which first deliveries continue.
    pub cursor: u64,
    /// New delivery numbers start above this value. A seek raises it, so that leases from before the seek stay invalid.
    pub delivery_base: u32,
    /// The highest delivery number ever assigned.
    pub delivery_top: u32,
    /// Messages below this offset have exceeded `max_age`.
    pub age_floor: u64,
    /// The finished offsets above `ack_floor`.
    pub done: OffsetSet,
    /// Ready messages that were never delivered and that the cursor will not pick up: delayed messages that have become
    /// due, and messages that the cursor passed because they had expired or their lease was refused.
    pub ready_set: OffsetSet,
    /// Redriven messages below `ack_floor`.
    pub reopened: OffsetSet,
    /// Messages that failed permanently in a subscription of a dead-letter topic. They are finished but stay in the
    /// topic ("dead in place").
    pub parked: OffsetSet,
    /// The parked messages that an `on_dead` hook has handled, and has rejected only to keep them. Views and counters do not
    /// treat them as dead. Empty below `Level::Outages`.
    pub kept_by_hook: SavedSet,
    /// Finished messages that no seek replays: cancelled, dropped and moved ones, and those whose dead letter is gone.
    pub closed: SavedSet,
    /// Copies that were meant for another subscription, and messages that were spent when this one was created. A seek
    /// replays only those that are unclaimed.
    pub foreign: SavedSet,
    /// The messages that must follow a replay. See `subscription/overtaken.rs`. Empty below `Level::Tasks`.
    pub overtaken: SavedSet,
    pub leases: Leases,
    pub retries: Retries,
    /// Set if there are lanes or a filter.
    pub sorting: Option<Sorting>,
    /// `sorting` as the last snapshot has it.
    pub saved_sorting: Option<Sorting>,
    /// Set if the rules ask for order by key, fair sharing or priorities, and in a queue of tasks. Deliveries then come
    /// from the lanes, and `cursor` only follows the ack floor.
    pub lanes: Option<Box<Lanes>>,
    /// Maps each dead message's offset to the topic and offset of its dead letter.
    pub dead: Table<u64, (TopicId, Offset)>,
    pub arrivals: Arrivals,
    pub siblings: Siblings,
    pub groups: GroupMembers,
    pub ack_results: AckResults,
    pub cancelled_leases: CancelledLeases,
    pub stopping: StoppingHandlers,
    pub sessions: BTreeSet<SessionId>,
    /// In stream mode, the session that reads.
    pub active: Option<SessionId>,
    /// In stream mode, the offset of the last commit that moved `ack_floor`. 0 after a seek, and below `Level::Holds`.
    pub last_commit: u64,
    pub dispatch: DispatchState,
    /// Volatile. Behind a lock only so that read-only queries can refresh it.
    pub due_times: Mutex<DueTimes>,
    pub counters: SubscriptionCounters,
    pub(crate) tally: Tally,
}

impl Subscription {
    pub fn new(
        id: SubscriptionId,
        topic: TopicId,
        name: Arc<str>,
        config: SubscriptionConfig,
        created_at: Timestamp,
        store: &Store,
    ) -> Self {
        let owner = Owner::Subscription(id);
        Self {
            id,
            topic,
            name,
            config,
            rules: SubscriptionRules::default(),
            sqs_queue: SqsQueue::default(),
            flow: Flow::default(),
            ledger: None,
            saved_ledger: None,
            history: History::new(owner, store),
            saved_values: SavedValues::new(owner, store),
            filters: FilterHistory::default(),
            spared: OffsetSet::default(),
            created_at,
            dead_topic: None,
            paused: false,
            held_from: None,
            is_seeking: false,
            start: 0,
            ack_floor: 0,
            cursor: 0,
            delivery_base: 0,
            delivery_top: 0,
            age_floor: 0,
            done: OffsetSet::default(),
            ready_set: OffsetSet::default(),
            reopened: OffsetSet::default(),
            parked: OffsetSet::default(),
            kept_by_hook: SavedSet::default(),
            closed: SavedSet::default(),
            foreign: SavedSet::default(),
            overtaken: SavedSet::default(),
            leases: Leases::default(),
            retries: Retries::new(owner, store),
            sorting: None,
            saved_sorting: None,
            lanes: None,
            dead: Table::new(TableId(owner, 4), store),
            arrivals: Arrivals::new(owner, store),
            siblings: Siblings::new(owner, store),
            groups: GroupMembers::new(id, store),
            ack_results: AckResults::new(owner, store),
            cancelled_leases: CancelledLeases::new(owner, store),
            stopping: StoppingHandlers::default(),
            sessions: BTreeSet::new(),
            active: None,
            last_commit: 0,
            dispatch: DispatchState::default(),
            due_times: Mutex::default(),
            counters: SubscriptionCounters::default(),
            tally: Tally::default(),
        }
    }

    pub(crate) fn tables(&self) -> impl Iterator<Item = &dyn AnyTable> {
        let of_lanes = self.lanes.iter().flat_map(|lanes| lanes.tables());
        self.retries
            .tables()
            .chain([&self.dead as &dyn AnyTable])
            .chain(self.cancelled_leases.tables())
            .chain(self.arrivals.tables())
            .chain(self.groups.tables())
            .chain(self.ack_results.tables())
            .chain(self.history.tables())
            .chain(self.saved_values.tables())
            .chain(self.siblings.tables())
            .chain(of_lanes)
    }

    pub(crate) fn tables_mut(&mut self) -> impl Iterator<Item = &mut dyn AnyTable> {
        let of_lanes = self.lanes.iter_mut().flat_map(|lanes| lanes.tables_mut());
        self.retries
            .tables_mut()
            .chain([&mut self.dead as &mut dyn AnyTable])
            .chain(self.cancelled_leases.tables_mut())
            .chain(self.arrivals.tables_mut())
            .chain(self.groups.tables_mut())
            .chain(self.ack_results.tables_mut())
            .chain(self.history.tables_mut())
            .chain(self.saved_values.tables_mut())
            .chain(self.siblings.tables_mut())
            .chain(of_lanes)
    }

    pub fn is_queue(&self) -> bool {
        self.config.mode == SubscriptionMode::Queue
    }

    /// Returns whether it keeps the history of its finished messages. `topic` must be its topic.
    pub fn keeps_history(&self, topic: &Topic) -> bool {
        topic.history_ms() > 0 && self.ledger.is_some() && self.is_queue()
    }

    pub fn drops_expired(&self) -> bool {
        self.rules.drop_expired == Some(true)
    }

    /// Returns whether a session is open or a take is waiting.
    pub fn has_consumers(&self) -> bool {
        !self.sessions.is_empty() || !self.dispatch.takers.is_empty()
    }

    /// Returns whether a session, a push URL or a pause keeps it from expiring.
    pub fn is_kept_alive(&self) -> bool {
        !self.sessions.is_empty() || self.rules.is_push() || self.paused
    }

    /// Returns whether it has consumers, a timed lease, or has had a take so recently that another is likely.
    pub fn is_consumed(&self, now: Timestamp) -> bool {
        let is_recent = |at| now.ms_since(at) < TAKER_ACTIVE_MS;
        self.has_consumers()
            || self.leases.first_deadline().is_some()
            || self.dispatch.last_take_at.is_some_and(is_recent)
    }

    /// Returns the message that is charged for a lost session: the only one that it had started, or else the only suspect
    /// among those.
    pub fn culprit(&self, started: impl Iterator<Item = u64> + Clone, level: Level) -> Option<u64> {
        fn only(mut offsets: impl Iterator<Item = u64>) -> Option<u64> {
            offsets.next().filter(|_| offsets.next().is_none())
        }
        let is_suspect = |offset: &u64| {
            level >= Level::Causes && self.retries.get(*offset).is_some_and(|retry| retry.suspect)
        };
        only(started.clone()).or_else(|| only(started.filter(is_suspect)))
    }

    pub fn is_finished(&self, offset: u64) -> bool {
        if offset < self.ack_floor {
            !self.reopened.contains(offset)
        } else {
            self.done.contains(offset)
        }
    }

    /// Returns whether a message is unfinished and has had no lease, as far as the applied records show.
    pub fn awaits_first_delivery(&self, offset: u64) -> bool {
        !self.is_held()
            && !self.is_finished(offset)
            && self.leases.get(offset).is_none()
            && !self.retries.contains(offset)
    }

    /// Returns whether the filter lets a new message through.
    pub fn wants(&self, message: &MessageView<'_>) -> bool {
        let filter = self.rules.filter.as_ref();
        filter.is_none_or(|filter| filter.matches(message))
    }

    /// Returns false for a message before the subscription's start, and for a copy that was meant for another.
    pub fn is_addressed(&self, offset: u64) -> bool {
        offset >= self.start && !self.foreign.contains(offset)
    }

    /// Returns whether a message is finished and remembered, and is neither dead nor parked.
    pub fn can_erase(&self, offset: u64, topic: &Topic) -> bool {
        let is_dead = self.dead.contains(offset) || self.parked.contains(offset);
        self.is_finished(offset) && self.is_addressed(offset) && topic.remembers(offset) && !is_dead
    }

    /// Returns the unfinished ones among `offsets`, which must exist.
    pub fn unfinished(&self, Range { start, end }: Range<u64>) -> OffsetSet {
        let mut unfinished = OffsetSet::default();
        unfinished.insert_within(&self.reopened, start..end);
        unfinished.insert_gaps(&self.done, start.max(self.ack_floor)..end);
        unfinished
    }

    /// Returns the first unfinished offset at or after `from`, which may be a redriven one below the ack floor.
    pub fn next_unfinished(&self, from: u64) -> u64 {
        let redriven = self.reopened.next_present(from);
        let redriven = redriven.filter(|&at| at < self.ack_floor);
        redriven.unwrap_or_else(|| self.done.next_absent(from.max(self.ack_floor)))
    }

    /// Returns the first run of unfinished messages among `offsets`.
    pub fn next_unfinished_run(&self, offsets: Range<u64>) -> Option<Range<u64>> {
        let first = Some(self.next_unfinished(offsets.start)).filter(|at| *at < offsets.end)?;
        let end = if first < self.ack_floor {
            first + 1
        } else {
            self.done.next_present(first).unwrap_or(u64::MAX)
        };
        Some(first..end.min(offsets.end))
    }

    /// Yields an offset for each row of the history that finishing these messages would write or read.
    pub fn history_rows(&self, offsets: Range<u64>) -> impl Iterator<Item = u64> {
        let first = offsets.start.max(self.ack_floor);
        let end = offsets.end;
        let next = move |run: &Range<u64>| self.next_unfinished_run(run.end..end);
        let runs = std::iter::successors(self.next_unfinished_run(first..end), next);
        runs.map(|run| run.start).chain(self.history.retained.ends(first..end))
    }

    /// Marks offsets as finished, and returns how many were unfinished. Only `Queue::finish` may call it.
    pub fn mark_finished(&mut self, offsets: Range<u64>, dirty: &mut Dirty) -> u64 {
        let first = offsets.start;
        let end = offsets.end;
        // The ack floor can pass a long range without changing its chunks, so each change below marks its own.
        dirty.mark(dirty::sets(self.id, first));
        self.unmark_overtaken(offsets.clone());
        self.arrivals.remove(offsets);
        if let Some(lanes) = &mut self.lanes {
            lanes.leave(first, end);
        }
        while let Some(offset) = self.ready_set.next_present(first)
            && offset < end
        {
            self.ready_set.remove(offset);
            dirty.mark(dirty::sets(self.id, offset));
        }
        let below = self.ack_floor.clamp(first, end);
        dirty.mark_sets(self.id, first, below);
        let reopened = (first..below).filter(|at| self.reopened.remove(*at));
        let reopened = reopened.count() as u64;
        if below == end {
            return reopened;
        }
        if below > self.ack_floor {
            dirty.mark_sets(self.id, below, end);
            return self.done.insert_range(below, end);
        }
        let finished_before = self.done.count_between(below, end);
        self.set_ack_floor(end, dirty);
        reopened + (end - below - finished_before)
    }

    /// Raises the ack floor to `to`, and further past any finished offsets that follow. Everything below `to` must be
    /// finished.
    pub fn set_ack_floor(&mut self, to: u64, dirty: &mut Dirty) {
        debug_assert!(to >= self.ack_floor);
        dirty.mark(dirty::subscription(self.id, 0));
        self.ack_floor = to;
        if !self.done.is_empty() {
            self.ack_floor = self.done.next_absent(to);
            dirty.mark_below(|at| dirty::sets(self.id, at), &self.done, self.ack_floor);
            self.done.remove_below(self.ack_floor);
        }
        self.cursor = self.cursor.max(self.ack_floor);
        self.dispatch.cursor = self.dispatch.cursor.max(self.cursor);
    }

    /// Returns the ids of the snapshot chunks that hold this subscription's offset sets.
    pub fn set_chunks(&self) -> impl Iterator<Item = u64> {
        let id = self.id;
        let sets = [&self.ready_set, &self.reopened, &self.parked].into_iter();
        let keys = sets.flat_map(|set| set.chunk_keys());
        let keys = keys.chain(self.done.span_keys());
        keys.map(move |key| dirty::sets(id, key << dirty::SETS_SHIFT))
    }

    pub fn mark_all_sets(&self, dirty: &mut Dirty) {
        for chunk in self.set_chunks() {
            dirty.mark(chunk);
        }
    }

    /// Returns the ids of the snapshot chunks that hold its [`SavedSet`]s, or have held them.
    pub fn closed_chunks(&self) -> impl Iterator<Item = u64> {
        let id = self.id;
        let closed = self.closed.parts().map(move |part| dirty::closed(id, part));
        let foreign = self.foreign.parts().map(move |part| dirty::foreign(id, part));
        let overtaken = self.overtaken.parts();
        let overtaken = overtaken.map(move |part| dirty::overtaken(id, part));
        let kept = self.kept_by_hook.parts();
        let kept = kept.map(move |part| dirty::kept_by_hook(id, part));
        closed.chain(foreign).chain(overtaken).chain(kept)
    }

    /// Returns the earliest offset that the topic must keep for this subscription.
    pub fn first_needed(&self, topic: &Topic) -> u64 {
        // A returned message can be parked at a removed offset. Before topics had ledgers, that stopped their trimming.
        let from = topic.ledger.as_ref().map_or(0, |_| topic.first);
        let parked = self.parked.next_present(from);
        let kept = [parked, self.held_from].into_iter().flatten();
        kept.fold(self.ack_floor, u64::min)
    }

    /// Returns whether a seek, a purge or a deletion is in progress, so that nothing is delivered or sorted.
    pub fn is_held(&self) -> bool {
        self.held_from.is_some()
    }

    /// Notes where a message's dead letter is.
    pub fn link_dead_letter(&mut self, offset: u64, location: (TopicId, Offset)) {
        self.dead.insert(offset, location);
        if let Some(lanes) = &mut self.lanes {
            lanes.note_death(offset);
        }
    }

    /// Moves past every delivery number assigned so far, and past any in a proposal that is not applied yet.
    pub fn void_deliveries(&mut self) {
        self.delivery_base = self.delivery_base.max(self.delivery_top) + 1;
    }

    /// Returns the state of a message. `topic` must be this subscription's topic.
    pub fn state_of(&self, offset: u64, topic: &Topic, now: Timestamp) -> MessageState {
        if offset >= topic.next || !self.is_addressed(offset) {
            return MessageState::Gone;
        }
        if self.leases.get(offset).is_some() {
            return MessageState::Leased;
        }
        if let Some(retry) = self.retries.get(offset) {
            return match retry.due() {
                Some(due) if due > now => MessageState::Scheduled,
                _ => MessageState::Ready,
            };
        }
        if self.is_finished(offset) {
            return if self.dead.contains(offset) || self.parked.contains(offset) {
                MessageState::Dead
            } else {
                MessageState::Acked
            };
        }
        if topic.delays.contains(offset) { MessageState::Scheduled } else { MessageState::Ready }
    }

    /// Returns since when a message that waits has been ready, or when it will be. `topic` must be its topic.
    pub fn ready_since(&self, offset: u64, topic: &Topic) -> Option<Timestamp> {
        match self.retries.get(offset) {
            Some(retry) => retry.due(),
            None => topic.ready_since(offset),
        }
    }

    /// Leases never-delivered messages at or after the cursor, stopping at the first unavailable one. Returns the end
    /// of the leased range, which is `run.first` if nothing was leased.
    pub fn lease_at_cursor(&mut self, run: LeaseRun, topic: &Topic, dirty: &mut Dirty) -> u64 {
        let first = run.first;
        let end = run.end;
        let is_next = first >= self.cursor
            && end <= topic.next
            && run.delivery == self.delivery_base + 1
            && self.is_queue();
        if !is_next {
            return first;
        }
        let end = self.cursor_run_end(first, end, topic);
        if first < end {
            self.mark_skipped_ready(first, topic, dirty);
            self.cursor = end;
            self.dispatch.cursor = self.dispatch.cursor.max(end);
            self.leases.insert(LeaseRun { end, ..run });
            self.unmark_overtaken(first..end);
            self.delivery_top = self.delivery_top.max(run.delivery);
        }
        end
    }

    /// Moves the available offsets in `cursor..to` into `ready_set`, because a lease is about to move the cursor past
    /// them.
    pub fn mark_skipped_ready(&mut self, to: u64, topic: &Topic, dirty: &mut Dirty) {
        let mut at = self.cursor;
        while at < to {
            let next = self.skip_unavailable(at, topic);
            if next > at {
                at = next;
                continue;
            }
            let end = self.next_unavailable(at, to, topic);
            self.mark_ready(at, end, dirty);
            at = end;
        }
    }

    /// Returns the first offset in `first..end` that the cursor must not deliver, because it is unavailable or is
    /// delivered from `ready_set`. Returns `end` if there is none.
    pub fn cursor_run_end(&self, first: u64, end: u64, topic: &Topic) -> u64 {
        let unavailable = self.next_unavailable(first, end, topic);
        let ready = self.ready_set.next_present(first);
        ready.map_or(unavailable, |ready| ready.min(unavailable))
    }

    /// Returns the first offset in `first..end` that is finished, leased, delayed or a retry, or else `end`.
    fn next_unavailable(&self, first: u64, end: u64, topic: &Topic) -> u64 {
        let unavailable = [
            self.done.next_present(first),
            self.leases.next(first).map(|run| run.first.max(first)),
            topic.delays.next_in(first, end),
            self.retries.next_in(first, end),
        ];
        unavailable.into_iter().flatten().fold(end, u64::min)
    }

    /// Returns the next offset to examine after one that is finished, leased, delayed or a retry. Returns `at` if it is
    /// none of these.
    pub fn skip_unavailable(&self, at: u64, topic: &Topic) -> u64 {
        if self.done.contains(at) {
            return self.done.next_absent(at);
        }
        if let Some(run) = self.leases.get(at) {
            return run.end;
        }
        if self.retries.contains(at) {
            return at + 1;
        }
        topic.delays.next_absent(at)
    }

    /// Makes these messages ready for delivery independently of the cursor.
    pub fn mark_ready(&mut self, first: u64, end: u64, dirty: &mut Dirty) {
        self.ready_set.insert_range(first, end);
        self.dispatch.ready_from = self.dispatch.ready_from.min(first);
        dirty.mark_sets(self.id, first, end);
    }

    /// Leases due retries, or one message from `ready_set`, starting at `run.first`. Returns the end of the leased
    /// range. More messages may be ready after it.
    pub fn lease_out_of_order(&mut self, run: LeaseRun, now: Timestamp, dirty: &mut Dirty) -> u64 {
        let first = run.first;
        let base = self.delivery_base;
        let can_lease = |retry: &Retry| {
            let is_due = retry.due().is_some_and(|due| due <= due_by(now));
            is_due && run.delivery == retry.delivery.max(base) + 1
        };
        let tally = &mut self.tally;
        let on_lease = |due| tally.note_waits(due, 1, now);
        let end = match self.retries.lease(run, can_lease, on_lease) {
            Some(end) if end > first => end,
            None if run.delivery == base + 1 && self.ready_set.remove(first) => {
                dirty.mark_sets(self.id, first, first + 1);
                first + 1
            }
            _ => return first,
        };
        self.delivery_top = self.delivery_top.max(run.delivery);
        self.leases.insert(LeaseRun { end, ..run });
        self.unmark_overtaken(first..end);
        end
    }

    /// Stores a retry entry, so that the message waits until the entry's due time. A follow-up that has not been released
    /// is never due, whatever the entry says.
    pub fn schedule_retry(
        &mut self,
        offset: u64,
        mut retry: Box<Retry>,
        max_attempts: u32,
        now: Timestamp,
    ) {
        debug_assert!(retry.due().is_some(), "a waiting message has a due time");
        if self.groups.is_unreleased(offset) {
            retry.set_due(Some(NEVER));
        }
        let due = retry.due().unwrap_or_default();
        self.dispatch.due_from = self.dispatch.due_from.min((due, offset));
        self.retries.put(offset, retry, max_attempts);
        self.note_retry(offset, now);
    }

    /// Returns the number of unfinished messages.
    pub fn backlog(&self, next: u64) -> u64 {
        (next - self.ack_floor.min(next) + self.reopened.len()).saturating_sub(self.done.len())
    }

    pub fn position(&self) -> Offset {
        Offset(self.ack_floor)
    }
}
