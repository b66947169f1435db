//! The pure state machine of Millpond: topics, leases, retries and dead letters.
//!
//! This crate is a part of the broker; new programs should use `millpond-client`. The API of earlier releases keeps
//! working, but the hidden module `internal` may change in any release.
//!
//! The state is the result of applying the log's records in order. [`Queue::apply`] takes one [`Record`] with its
//! position and timestamp and makes every decision: whether a publish is new, a duplicate or fenced, which offsets it
//! gets, whether a settlement is valid or stale, and whether a failed message is retried (and when) or dead-lettered.
//! [`Queue::dispatch`] only proposes deliveries and expirations. A proposal changes the state once it has been logged
//! and applied as a record.
//!
//! The crate reads no clock, draws no random numbers and uses no unordered maps. `apply` knows time only from the
//! records' timestamps, so replaying a log always produces the same state. It does no I/O itself, but reads the pages
//! of its tables back through a [`PageSource`] once the caller has stored them in a snapshot.
//!
//! Some state is *volatile*: it is lost at a restart and never influences a decision of `apply`. This covers consumer
//! credit, which deliveries a handler has started, lease renewals, deadlines, the read position of stream consumers,
//! and the overlay of proposals that have not been applied yet.
//!
//! Three terms recur. A message is *finished* for a subscription once it has been acknowledged, dead-lettered or
//! skipped. It is *reclaimed* once nothing can read it again, so that the log may drop its body. Its *overrides* are
//! the settings that it carries itself: maximum attempts, initial backoff and time to live (TTL).

mod admit;
mod apply;
mod compat;
mod dispatch;
mod effect;
mod ids;
#[doc(hidden)]
pub mod internal;
mod invariants;
mod level;
mod limits;
mod maintenance;
mod plan;
pub mod planted;
mod policy;
mod queue;
mod record;
mod rules;
mod snapshot;
mod state;
mod table;
mod view;

// The exports of version 0.2.0. New ones go in `internal`.
#[doc(hidden)]
pub use compat::renamed::*;
pub use compat::{
    BulkActionPlan, BulkActionRate, BulkOperation, BulkRecord, Change, EditRecord, Effect, Expired,
    LaneRecord, NamedRecord, NextStep, Outcome, Proposal, Queue, Record, SchedulePlan, Search,
    Settlement, Survey, Taker, WithRules,
};
#[doc(inline)]
pub use internal::{
    AckAndPublishRecord, AckOutput, Activity, AppendedRun, Attached, AttemptFlags, Calendar,
    Candidate, CandidateRow, ClaimRecord, Collection, ConsumerInfo, CountedRedrive, Counters,
    CronSchedule, DeadLetter, DeadLetterLink, DeadPage, DeliveryRange, EditItem, EndedAttempt,
    EndedLeases, FAILURE_CODES_MAX, FailureHistory, FailureKind, FinishedWindow, HistoryItem,
    JournalEntry, JournalEvent, KeyCheck, KeyPage, KeyView, KeyedPublish, LABEL_BYTES_MAX,
    LABELS_MAX, LAG_MS, LATE_BUCKETS_MS, LEASE_FIXED_BYTES, LONG_BROKER_STALL_MS, Labels,
    LaneStatus, LeaseKind, LeaseRange, LetterCounts, Level, Loss, LostRun, MoveState, MoveView,
    OffsetRun, Options, Overdue, PRODUCER_IDLE_MS, PROPOSED_BYTES_MAX, PUBLISH_FIXED_BYTES,
    PageSource, ProducerHint, PublishRecord, PublishingAck, PushSubscription, QueueChange,
    QueueInfo, QueueRules, ROWS_CHUNK_BYTES_MAX, RecordError, RecordId, RecoveryHint, Refusal,
    Requester, RestoreError, Rules, SESSION_GRACE_MS, SNAPSHOT_FORMAT, STALL_MS, STORED_SLICE_MAX,
    Schedule, ScheduleChange, ScheduleProgress, ScheduleRecord, ScheduleTotals, Selected,
    SettleEntry, SettleGroup, SettleGroupsRecord, SettleTakenRecord, SlotCounts, SnapshotDelta,
    SortStep, SortedMessage, SqsQueueRecord, StartPosition, StatsSlice, StatsSource, StoredMessage,
    StoredSlice, SubscriptionCounters, TAKE_MESSAGES_MAX, TIMED_LEASE_MS_MAX, TableUsage,
    TakeRecord, TakenMessage, TakenSettlement, TakerInfo, TimedOutRecord, Timing, Token, TopicHint,
    UNENFORCED_PREFIX, Unsearched, Usage, backoff_wait_ms, check_schedule, is_page, kind,
    needs_queue_mode, operator_error, publish_header, retire_secret, rotate_secret, rule_conflict,
};

#[cfg(test)]
mod tests;
