//! The `Queue` of version 0.2.0, whose methods call those of the engine.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use millpond_protocol::ack_and_publish::AckAndPublishResult;
use millpond_protocol::call::{
    BreakerStatus, BulkActionStatus, CreateSchedule, Edit, EditedMessage, Explanation,
    FinishedPage, Impact, Ledger, ListBulkActions, ListRedrives, MessageStatus, ReadyList,
    RedriveStatus, ScheduleDetails, ScheduleName, SchedulePage, ScheduleSettings, ScheduledMessage,
    UpdateSchedule,
};
use millpond_protocol::control::{
    DeadFilter, LeaseName, MessageState, ProducerResume, RedriveTarget, RedriveView,
    SubscriptionView, TokenView, TopicView,
};
use millpond_protocol::hot::{AckRun, ConsumerCredit};
use millpond_protocol::policy::SubscriptionConfig;
use millpond_protocol::rules::{SubscriptionRules, TopicRules};
use millpond_protocol::{
    Delivery, ErrorCode, LogIndex, Offset, ProducerKey, Sequence, SessionId, SubscriptionId,
    Timestamp, TopicId, WireError,
};
use ref_cast::{RefCastCustom, ref_cast_custom};

use super::convert::{Convert, convert};
use super::settlement::requested;
use crate::{
    Activity, Attached, AttemptFlags, Calendar, Change, Collection, ConsumerInfo, Counters,
    CronSchedule, DeadLetter, DeadPage, Effect, FinishedWindow, JournalEntry, KeyPage, Labels,
    LaneStatus, LeaseRange, Level, Loss, LostRun, MoveView, NextStep, OffsetRun, Options, Outcome,
    PageSource, Proposal, PublishRecord, PublishingAck, PushSubscription, QueueInfo, Record,
    RecordId, RecoveryHint, Requester, RestoreError, SchedulePlan, ScheduleTotals, Search,
    Selected, SettleEntry, Settlement, SnapshotDelta, SortStep, StartPosition, StatsSlice,
    StoredSlice, SubscriptionCounters, Survey, TableUsage, Taker, TakerInfo, Token, Unsearched,
    Usage, internal,
};

/// The state of all topics, subscriptions, producers and sessions.
#[derive(Debug, Default, RefCastCustom)]
#[repr(transparent)]
pub struct Queue(pub(super) internal::Queue);

impl AsRef<Queue> for internal::Queue {
    fn as_ref(&self) -> &Queue {
        Queue::of(self)
    }
}

impl Queue {
    #[ref_cast_custom]
    fn of(engine: &internal::Queue) -> &Self;

    /// Creates an empty queue.
    #[must_use]
    pub fn new(options: Options) -> Self {
        Self(internal::Queue::new(options))
    }

    /// Rebuilds a queue from the chunks of a snapshot.
    pub fn restore(
        options: Options,
        chunks: impl Iterator<Item = (u64, Bytes)>,
    ) -> Result<Self, RestoreError> {
        internal::Queue::restore(options, chunks).map(Self)
    }

    /// Like [`Self::restore`], but reads pages from `source` when they are needed.
    pub fn restore_lazily(
        options: Options,
        chunks: impl Iterator<Item = (u64, Bytes)>,
        source: Box<dyn PageSource>,
    ) -> Result<Self, RestoreError> {
        internal::Queue::restore_lazily(options, chunks, source).map(Self)
    }

    /// Applies one record, and appends its effects to `out`.
    pub fn apply(
        &mut self,
        record_id: RecordId,
        timestamp: Timestamp,
        record: &Record<'_>,
        out: &mut Vec<Effect>,
    ) -> Outcome {
        let mut effects = Vec::new();
        let outcome = self.0.apply(record_id, timestamp, &convert(record), &mut effects);
        out.extend(effects.iter().filter_map(Convert::<Effect>::convert));
        convert(&outcome)
    }

    /// Appends the deliveries and expirations that are due to `out`. Returns whether work is left.
    pub fn dispatch(&mut self, now: Timestamp, budget: usize, out: &mut Vec<Proposal>) -> bool {
        let mut proposals = Vec::new();
        let has_more = self.0.dispatch(now, budget, &mut proposals);
        out.extend(proposals.iter().filter_map(Convert::<Proposal>::convert));
        has_more
    }

    pub fn open_losses(&self) -> Vec<Record<'static>> {
        self.0.open_losses().iter().map(convert).collect()
    }

    pub fn resolve_change(
        &self,
        collection: &Collection,
        edit: &Edit,
        operator: &str,
        now: Timestamp,
    ) -> Result<Change, WireError> {
        let change = self.0.resolve_change(collection, edit, operator, now)?;
        let newer = || {
            WireError::new(
                ErrorCode::Malformed,
                "`Change` cannot express this edit; use the client",
            )
        };
        change.convert().ok_or_else(newer)
    }

    pub fn changes_message(settings: &ScheduleSettings) -> bool {
        internal::Queue::changes_message(settings)
    }

    pub fn topics_with<'a>(
        &'a self,
        subscription: &'a str,
        prefix: &'a str,
        after: Option<&'a str>,
    ) -> impl Iterator<Item = &'a str> {
        self.0.topics_with(subscription, prefix, after)
    }
}

impl<'a> internal::Record<'a> {
    fn released(self) -> Record<'a> {
        convert(&self)
    }
}

/// Defines methods that call the engine's method of the same name. `= VALUE` converts an argument, and `=> METHOD()`
/// converts the result.
macro_rules! forward {
    (self: $receiver:ty; $(
        fn $name:ident $(<$($life:lifetime)? $($generic:ident: $bound:ident)?>)?
        ($($argument:ident: $type:ty $(= $value:expr)?),* $(,)?)
        $(-> $result:ty $(=> $then:ident($($with:expr)?))?)?;
    )+) => {
        impl Queue {$(
            pub fn $name $(<$($life)? $($generic: $bound)?>)? (self: $receiver, $($argument: $type),*) $(-> $result)? {
                $($(let $argument = $value;)?)*
                self.0.$name $(::<$($generic)?>)? ($($argument),*) $($(.$then($($with)?))?)?
            }
        )+}
    };
}

forward! {
    self: &Self;
    fn active_session(id: SubscriptionId) -> Option<SessionId>;
    fn activity(id: SubscriptionId, now: Timestamp) -> Option<Activity>;
    fn all_stored_by(
        from: TopicId, time: Timestamp, may_read: impl Fn(&str) -> bool,
    ) -> (Vec<Unsearched>, Option<TopicId>);
    fn are_orphans(dead: TopicId, topic: &str, subscription: &str, filter: &DeadFilter, target: RedriveTarget) -> bool;
    fn are_tables_full() -> bool;
    fn attempt_flags(id: SubscriptionId, offset: Offset) -> AttemptFlags;
    fn awaited_consumers(now: Timestamp) -> Option<(String, String)>;
    fn bodies_within(bounds: impl Fn(TopicId) -> Range<u64>) -> Vec<(TopicId, Range<Offset>)>;
    fn body_of(topic: TopicId, offset: Offset) -> (TopicId, Offset);
    fn breaker_status(id: SubscriptionId) -> Option<BreakerStatus>;
    fn bulk_step(id: Timestamp) -> Option<Record<'static>> => map(internal::Record::released);
    fn cancel_redrive_record(bulk_action: u64) -> Record<'static> => released();
    fn check_invariants();
    fn check_publish(publish: &PublishRecord<'_>) -> Result<(), WireError>;
    fn check_push_level(changes: &SubscriptionRules) -> Result<(), WireError>;
    fn check_reschedule(
        collection: &Collection, change: &Change = &convert(change), offsets: &[Offset], now: Timestamp,
    ) -> Result<(), WireError>;
    fn check_resend(
        letter: (TopicId, Offset), target: RedriveTarget, copy: &[u8],
    ) -> Result<TopicId, WireError>;
    fn check_start(id: TopicId, start: StartPosition) -> Result<(), WireError>;
    fn chunks() -> Vec<(u64, Bytes)>;
    fn claim_count() -> u64;
    fn claimant(topic: TopicId, key: &[u8], now: Timestamp) -> Option<Offset>;
    fn consumed_by(session: SessionId) -> Option<(&str, &str)>;
    fn consumers(id: SubscriptionId, limit: usize) -> Vec<ConsumerInfo>;
    fn continue_survey(survey: &mut Survey = &mut survey.0, rows_max: usize, now: Timestamp);
    fn counters() -> &Counters;
    fn cron_schedules() -> impl Iterator<Item = CronSchedule<'_>>;
    fn dead_letter_at(topic: TopicId, offset: Offset) -> Option<Cow<'_, DeadLetter>>;
    fn dead_letter_count(topic: TopicId) -> u64;
    fn dead_letter_sources(id: TopicId) -> BTreeSet<Arc<str>>;
    fn dead_letters(dead: TopicId, topic: &str, subscription: &str, from: Offset, limit: usize) -> DeadPage;
    fn dead_letters_to_test(search: &Search = &convert(search), slice: &Selected) -> BTreeMap<Offset, DeadLetter>;
    fn dead_topic(topic: &str, subscription: &str) -> Option<TopicId>;
    fn delivers_after_commit(id: SubscriptionId) -> bool;
    fn dispatch_waits_for(subscription: SubscriptionId, session: SessionId, acks: &[AckRun]) -> bool;
    fn dropped_by_limit(id: TopicId) -> u64;
    fn edit_record(
        collection: Collection, change: Change = convert(&change), offsets: &[Offset], now: Timestamp,
    ) -> Result<Record<'static>, WireError> => map(internal::Record::released);
    fn enrich(id: SessionId, items: &mut [SettleEntry]);
    fn entered_by(id: TopicId, offset: Offset) -> Option<(&str, impl Iterator<Item = &str>)>;
    fn expected_work(record: &Record<'_> = &convert(record)) -> u64;
    fn explain(id: SubscriptionId, offset: Offset, now: Timestamp) -> Option<Explanation>;
    fn finished_messages(id: SubscriptionId, window: FinishedWindow) -> Option<FinishedPage>;
    fn first_kept(topic: TopicId) -> Offset;
    fn has_bulk_operations() -> bool;
    fn has_level(level: Level) -> bool;
    fn has_producer(topic: TopicId, name: &str) -> bool;
    fn has_references(topic: TopicId) -> bool;
    fn holds_lease(id: SubscriptionId, offset: Offset, delivery: Delivery) -> bool;
    fn is_breaker_open(id: SubscriptionId) -> bool;
    fn is_live(topic: TopicId, offset: Offset) -> bool;
    fn is_read_soon(topic: TopicId, backlog_bytes_max: u64) -> bool;
    fn is_reclaimed(topic: TopicId, first: Offset, end: Offset) -> bool;
    fn is_recovering_gap() -> bool;
    fn is_superseded(topic: TopicId, name: &str, resume: ProducerResume) -> bool;
    fn is_token_of(session: SessionId, token: u64) -> Option<bool>;
    fn bulk_action_status(bulk_action: u64) -> Result<BulkActionStatus, WireError>;
    fn keys(id: SubscriptionId, from: u64, only_blocked: bool, max: usize, now: Timestamp) -> Option<KeyPage>;
    fn known_ack_result(ack: PublishingAck, count: u32, now: Timestamp) -> Option<AckAndPublishResult>;
    fn labels(id: SubscriptionId) -> Option<Arc<Labels>>;
    fn lane_status(id: SubscriptionId) -> Option<LaneStatus>;
    fn last_accepted(producer: ProducerKey) -> Sequence;
    fn last_applied_at() -> Timestamp;
    fn last_timestamp() -> Timestamp;
    fn leases_held() -> u64;
    fn ledger(id: SubscriptionId) -> Option<Ledger>;
    fn level() -> u32;
    fn list_bulk_actions(filter: &ListBulkActions) -> Vec<BulkActionStatus>;
    fn live_between(topic: TopicId, first: Offset, end: Offset) -> u64;
    fn message_status(id: SubscriptionId, offset: Offset, now: Timestamp) -> Option<MessageStatus>;
    fn moves(id: SubscriptionId) -> Vec<MoveView>;
    fn name_of_topic(id: TopicId) -> Option<&str>;
    fn named<'a>(consumer: Option<String>, record: Record<'a> = convert(&record)) -> Record<'a> => released();
    fn names_of_subscription(id: SubscriptionId) -> Option<(Arc<str>, Arc<str>)>;
    fn next_firing() -> Option<Timestamp>;
    fn next_step(bulk_action: u64) -> Option<NextStep> => and_then(|step| step.convert());
    fn next_wakeup(now: Timestamp) -> Option<Timestamp>;
    fn offsets_of(collection: &Collection) -> Range<u64>;
    fn operator_record<'a>(
        record: &Record<'_> = &convert(record), name: &'a str,
    ) -> Option<Record<'a>> => map(internal::Record::released);
    fn pins_between(first: LogIndex, last: LogIndex) -> impl Iterator<Item = RecordId>;
    fn plan_bulk(record: &Record<'_> = &convert(record)) -> Option<Record<'static>> => map(internal::Record::released);
    fn preview_edit(
        collection: &Collection, change: &Change = &convert(change), offsets: &[Offset], now: Timestamp,
    ) -> Result<Vec<EditedMessage>, WireError>;
    fn publish_work(topic: TopicId, count: u32) -> u64;
    fn push_revision() -> u64;
    fn push_subscriptions() -> Vec<PushSubscription>;
    fn queue_info(id: SubscriptionId, now: Timestamp) -> Option<QueueInfo>;
    fn ready_messages(id: SubscriptionId, from: Offset, now: Timestamp) -> Option<ReadyList>;
    fn record_is_pinned(record_id: RecordId) -> bool;
    fn recovery_epoch() -> u32;
    fn recovery_hint(touched: &[(TopicId, ProducerKey)]) -> Record<'_> => released();
    fn list_redrives(filter: &ListRedrives) -> Vec<RedriveStatus>;
    fn redrive_room(dead: TopicId, offsets: &[Offset], target: RedriveTarget) -> Option<u64>;
    fn redrive_view(bulk_action: u64) -> Option<RedriveView>;
    fn redriven_run(topic: TopicId, from: Offset, limit: u32) -> u64;
    fn reference_at(topic: TopicId, time: Timestamp) -> Option<Offset>;
    fn resend_destination(
        dead: TopicId, offset: Offset, target: RedriveTarget,
    ) -> Result<(TopicId, SubscriptionId), WireError>;
    fn running_bulk_actions() -> impl Iterator<Item = u64>;
    fn schedule<C: Calendar>(target: &ScheduleName, now: Timestamp) -> Result<ScheduleDetails, WireError>;
    fn schedule_message(name: &str) -> Result<ScheduledMessage, WireError>;
    fn schedule_topic(name: &str) -> Option<&str>;
    fn schedule_totals() -> ScheduleTotals;
    fn schedules<C: Calendar>(after: Option<&str>, is_listed: impl Fn(&str) -> bool, now: Timestamp) -> SchedulePage;
    fn seek_would_drop_redriven(id: SubscriptionId, start: StartPosition) -> Option<Offset>;
    fn seek_would_expire_redriven(id: SubscriptionId, start: StartPosition, now: Timestamp) -> Option<Offset>;
    fn select(search: &Search = &convert(search), max: usize, now: Timestamp) -> Selected;
    fn settle_record(
        subscription: SubscriptionId, session: SessionId, acks: Vec<AckRun>, items: Vec<SettleEntry>,
    ) -> Record<'static> => released();
    fn settle_taken_record(
        subscription: SubscriptionId,
        settlements: impl IntoIterator<Item = (LeaseName, Settlement)> = requested(settlements),
    ) -> Record<'static> => released();
    fn settle_work(id: SubscriptionId, acks: &[AckRun], items: u64) -> u64;
    fn step_record(
        bulk_action: u64, offsets: &[Offset], next: Offset, now: Timestamp,
    ) -> Result<Record<'static>, WireError> => map(internal::Record::released);
    fn stepped_purge(
        record: &Record<'_> = &convert(record),
    ) -> Option<Record<'static>> => map(internal::Record::released);
    fn stored_by(id: TopicId, time: Timestamp) -> Option<Unsearched>;
    fn stored_slice(id: TopicId, last: Offset, max: usize) -> StoredSlice;
    fn stored_tokens(after: Option<&str>) -> impl Iterator<Item = (&str, &Token)>;
    fn subscription_config(id: SubscriptionId) -> Option<&SubscriptionConfig>;
    fn subscription_counters(id: SubscriptionId) -> Option<SubscriptionCounters>;
    fn subscription_id(topic: TopicId, name: &str) -> Option<SubscriptionId>;
    fn subscription_rules(id: SubscriptionId) -> Option<&SubscriptionRules>;
    fn subscription_view(id: SubscriptionId, now: Timestamp) -> Option<SubscriptionView>;
    fn subscriptions(topics: impl IntoIterator<Item = TopicId>, now: Timestamp, limit: usize) -> Vec<SubscriptionView>;
    fn survey(record: &Record<'_> = &convert(record)) -> Option<Survey> => map(super::outputs::Survey);
    fn table_fault() -> Option<&str>;
    fn table_usage() -> TableUsage;
    fn takers(id: SubscriptionId, limit: usize, now: Timestamp) -> Vec<TakerInfo>;
    fn token_by_hash(hash: &[u8; 32]) -> Option<&str>;
    fn token_changes() -> u64;
    fn tokens() -> Vec<TokenView>;
    fn topic_count() -> usize;
    fn topic_id(name: &str) -> Option<TopicId>;
    fn topic_ids_where(is_wanted: impl Fn(&str) -> bool) -> BTreeSet<TopicId>;
    fn topic_rules(id: TopicId) -> Option<&TopicRules>;
    fn topic_usage(id: TopicId) -> Usage;
    fn topic_view(topic: TopicId) -> Option<TopicView>;
    fn topics(after: Option<&str>, limit: usize) -> Vec<TopicView>;
    fn topics_where(after: Option<&str>, limit: usize, is_wanted: impl Fn(&str) -> bool) -> Vec<TopicView>;
    fn unenforced_settings() -> impl Iterator<Item = (&str, &str)>;
    fn unmatched(id: SubscriptionId) -> u64;
    fn unneeded_between(topic: TopicId, first: Offset, end: Offset, max: usize) -> Vec<OffsetRun>;
    fn unreadable(id: SessionId, ranges: &[LeaseRange]) -> Option<Record<'static>> => map(internal::Record::released);
    fn wants_snapshot() -> bool;
    fn without_references(topic: TopicId, first: Offset, end: Offset) -> Vec<OffsetRun>;
    fn work() -> u64;
}

forward! {
    self: &mut Self;
    fn add_taker(id: SubscriptionId, taker: Taker = convert(&taker), now: Timestamp) -> Result<(), WireError>;
    fn admit<'a>(publish: PublishRecord<'a>) -> Record<'a> => released();
    fn admit_ack_and_publish<'a>(
        ack: PublishingAck, topics: &[(TopicId, u32)], messages: &'a [u8],
        finishing: &BTreeSet<(SubscriptionId, Offset)>, now: Timestamp,
    ) -> Result<Record<'a>, WireError> => map(internal::Record::released);
    fn admit_append<'a>(publish: PublishRecord<'a>) -> Result<Record<'a>, WireError> => map(internal::Record::released);
    fn admit_keyed<'a>(
        publish: PublishRecord<'a>, now: Timestamp,
    ) -> Result<Record<'a>, WireError> => map(internal::Record::released);
    fn apply_recovery_hint(timestamp: Timestamp, hint: &RecoveryHint<'_>) -> Vec<LostRun>;
    fn attach(id: SessionId, token: u64, now: Timestamp) -> Option<Attached>;
    fn begin_attach(id: SessionId, token: u64, now: Timestamp) -> Option<Attached>;
    fn begin_snapshot();
    fn cancel_taker(id: SubscriptionId, taker: u64) -> bool;
    fn close_in_steps(id: SessionId, now: Timestamp) -> bool;
    fn collect_stats(from: Option<TopicId>, now: Timestamp) -> StatsSlice;
    fn continue_snapshot(steps: usize) -> Option<SnapshotDelta>;
    fn credit(id: SessionId, credit: ConsumerCredit, now: Timestamp);
    fn detach(id: SessionId, now: Timestamp);
    fn drain();
    fn dropped(id: SessionId, ranges: &[LeaseRange]);
    fn expect_acks(id: SubscriptionId, session: SessionId, acks: &[AckRun]);
    fn extend(id: SessionId, lease: LeaseName, now: Timestamp) -> Result<(), (ErrorCode, MessageState)>;
    fn grant_stall_grace(ms: u64, now: Timestamp);
    fn has_unsorted() -> bool;
    fn hold_leases(reason: Option<&'static str>);
    fn impact(record: &Record<'_> = &convert(record), now: Timestamp) -> Impact;
    fn keep_journal(is_on: bool);
    fn list_leases(id: SessionId, leases: &mut Vec<LeaseName>, now: Timestamp) -> bool;
    fn named_settlements(
        id: SubscriptionId, by: Requester,
        settlements: Vec<(LeaseName, Settlement)> = requested(settlements).collect(), now: Timestamp,
    ) -> Record<'static> => released();
    fn next_breaker_change() -> Option<(SubscriptionId, Vec<SessionId>)>;
    fn note_taker(id: SubscriptionId, by: Requester, now: Timestamp) -> Option<String>;
    fn on_stall(ms: u64);
    fn plan_firing<C: Calendar>(
        now: Timestamp, refusal: Option<&WireError>,
    ) -> Option<SchedulePlan> => map(SchedulePlan::new);
    fn plan_schedule<C: Calendar>(
        call: &CreateSchedule, topic: TopicId, now: Timestamp,
    ) -> Result<SchedulePlan, WireError> => map(SchedulePlan::new);
    fn plan_schedule_deletion(target: &ScheduleName) -> Result<SchedulePlan, WireError> => map(SchedulePlan::new);
    fn plan_schedule_run<C: Calendar>(
        target: &ScheduleName, now: Timestamp,
    ) -> Result<SchedulePlan, WireError> => map(SchedulePlan::new);
    fn plan_schedule_update<C: Calendar>(
        call: &UpdateSchedule, now: Timestamp,
    ) -> Result<SchedulePlan, WireError> => map(SchedulePlan::new);
    fn preview(record: &Record<'_> = &convert(record), now: Timestamp) -> Result<Impact, WireError>;
    fn renew(id: SessionId, now: Timestamp);
    fn reset_counters();
    fn sent(id: SessionId, messages: u64, bytes: u64);
    fn skip_lost_entries(loss: &Loss);
    fn snapshot() -> SnapshotDelta;
    fn snapshot_installed(source: Box<dyn PageSource>);
    fn snapshot_lost(chunks: &[u64]);
    fn sort_step() -> Option<SortStep>;
    fn surveyed_impact(
        record: &Record<'_> = &convert(record), survey: Option<Survey> = survey.map(|survey| survey.0),
        now: Timestamp,
    ) -> Impact;
    fn surveyed_preview(
        record: &Record<'_> = &convert(record), survey: Option<Survey> = survey.map(|survey| survey.0),
        now: Timestamp,
    ) -> Result<Impact, WireError>;
    fn take_journal() -> (Vec<JournalEntry>, u64);
    fn take_unreported_drops() -> BTreeMap<Arc<str>, Usage>;
}
