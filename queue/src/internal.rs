//! The engine as the broker and the project's tests use it. Anything here may change in any release.
//!
//! Every new export goes here. A type that the crate's root also exports is released; `compat` says how to change one.

pub use crate::admit::refusals::RefusingTopic;
pub use crate::admit::reports::ReportShortage;
pub use crate::admit::saved_values::SaveRoom;
pub use crate::apply::admin::lanes::rule_conflict;
pub use crate::apply::admin::push::{PushSubscription, retire_secret, rotate_secret};
pub use crate::apply::consume::flow::needs_queue_mode;
pub use crate::apply::gap_recovery::{Loss, LostRun};
pub use crate::effect::{
    AppendedRun, Attached, DeliveryRange, Effect, Outcome, PROPOSED_BYTES_MAX, Proposal, Refusal,
    TakenMessage,
};
pub use crate::ids::RecordId;
pub use crate::level::Level;
pub use crate::limits::{
    LABEL_BYTES_MAX, LABELS_MAX, LAG_MS, LONG_BROKER_STALL_MS, Options, PRODUCER_IDLE_MS,
    PUSH_CONSUMER, SESSION_GRACE_MS, STALL_MS, TAKE_MESSAGES_MAX, TIMED_LEASE_MS_MAX,
    WORKER_ALIVE_MS,
};
pub use crate::maintenance::{LiveBodies, SpentSearch};
pub use crate::plan::bulk_actions::NextStep;
pub use crate::plan::edits::{Candidate, CandidateRow, Search, Selected};
pub use crate::plan::erase::Erasure;
pub use crate::plan::schedule::{
    Calendar, CronSchedule, SchedulePlan, ScheduleTotals, SilentSchedule, check_schedule,
};
pub use crate::plan::sort::SortStep;
pub use crate::planted::tasks::TaskBug;
pub use crate::policy::backoff_wait_ms;
pub use crate::queue::Queue;
pub use crate::record::{
    AckAndPublishRecord, AckOutput, BulkActionPlan, BulkActionRate, BulkOperation, BulkRecord,
    Change, ClaimRecord, Collection, CountedRedrive, DeadLetterLink, Declared, DeclaredObject,
    DeclaredRecord, DeclaredSetting, DigestPosition, DigestRecord, EditItem, EditRecord,
    EndedLeases, Excuse, Expired, FailureHistory, FailureKind, GroupRecord, GroupsRecord,
    HistoryItem, Identity, IdentityRecord, Keep, KeyCheck, KeyedPublish, LEASE_FIXED_BYTES,
    LaneRecord, LeaseKind, LeaseRange, LetterCounts, LoggedSettlement, Member, NOT_STORED,
    NamedRecord, NamedValue, OffsetRun, Overdue, PUBLISH_FIXED_BYTES, Parent, ProducerHint,
    PublishRecord, PublishingAck, QueueChange, QueueRules, Record, RecordError, RecoveryHint,
    Report, ReportsRecord, Rights, Rules, SaveRecord, Schedule, ScheduleChange, ScheduleProgress,
    ScheduleRecord, SettleEntry, SettleGroup, SettleGroupsRecord, SettleTakenRecord, Settlement,
    SlotCounts, SortedMessage, SqsQueueRecord, StartPosition, StoredRules, TakeRecord,
    TakenSettlement, TaskChange, TaskLimits, TaskPolicy, TaskRate, TaskRecord, TimedOutRecord,
    Timing, TopicHint, Wait, WithRules, blank_errors, blank_messages, kind, kind_name,
    publish_count, publish_header,
};
pub use crate::rules::errors::operator_error;
pub use crate::snapshot::digest::Digest;
pub use crate::snapshot::tables::{PageSweep, TableUsage};
pub use crate::snapshot::{FORMAT as SNAPSHOT_FORMAT, ROWS_CHUNK_BYTES_MAX, RestoreError};
pub use crate::state::dead_letter::DeadLetter;
pub use crate::state::subscription::flow::{BREAKER_MS_DEFAULT, PROBE_MS_DEFAULT};
pub use crate::state::subscription::saved_values::SavedSize;
pub use crate::state::subscription::sqs_queue::{Labels, MoveState, MoveView, UNENFORCED_PREFIX};
pub use crate::state::subscription::takers::{Requester, TakePart, Taker, WorkerTake};
pub use crate::state::subscription::tasks::{
    DeclarationState, Registration, Statement, TaskChoice,
};
pub use crate::state::token::Token;
pub use crate::state::topic::usage::Usage;
pub use crate::state::volatile::counters::{
    Counters, FAILURE_CODES_MAX, LATE_BUCKETS_MS, SubscriptionCounters,
};
pub use crate::state::volatile::failure_rate::{FailureRate, MostlyFailing};
pub use crate::state::volatile::histogram::Histograms;
pub use crate::state::volatile::journal::{EndedAttempt, JournalEntry, JournalEvent};
pub use crate::table::{PageSource, SnapshotDelta, is_page};
pub use crate::view::words::counted;
pub use crate::view::{
    Activity, AttemptFlags, ConsumerInfo, DeadPage, FinishedWindow, IdMaker, KeyPage, KeyView,
    LaneStatus, QueueInfo, STORED_SLICE_MAX, StateCounts, StatsSlice, StatsSource, StatusRows,
    StoredMessage, StoredSlice, Survey, TakerInfo, TaskView, UnfinishedMessage, Unsearched,
};
