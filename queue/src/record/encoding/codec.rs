//! The kind number and the bytes of each record.
//!
//! A kind number is never reused and a layout never changes; a new requirement gets a new kind. The frequent records
//! (publish, lease, settle, commit) have fixed little-endian layouts, defined in `hot.rs`. The others use postcard.

use millpond_protocol::call::Value;
use serde::{Deserialize, Serialize};

use super::hot;
use crate::limits::TAKE_MESSAGES_MAX;
use crate::record::admin::token;
use crate::record::{
    AckAndPublishRecord, GroupRecord, KeyedPublish, LeaseRange, NamedRecord, Record,
    SettleGroupsRecord, TakeRecord, WithRules,
};

/// The bytes are not a record that this version can read. Either a newer version wrote them, or the log is corrupt in a
/// way that its checksums missed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    #[error(
        "the log has a record of kind {0}, which this version cannot read; run a newer version"
    )]
    Kind(u8),
    #[error("a log record of kind {kind} is malformed")]
    Layout { kind: u8 },
}

macro_rules! kinds {
    ($($name:ident = $code:literal),* $(,)?) => {
        /// The number of each record kind. Numbers are never reused.
        pub mod kind {
            $(#[allow(non_upper_case_globals, reason = "named as the variant")]
            pub const $name: u8 = $code;)*
        }

        /// Returns the name of a record kind.
        #[must_use]
        pub const fn kind_name(kind: u8) -> &'static str {
            match kind {
                $($code => stringify!($name),)*
                _ => "Unknown",
            }
        }
    };
}

kinds! {
    Start = 1,
    TopicCreate = 2, TopicUpdate = 3, TopicPurge = 4, TopicDelete = 5,
    SubscriptionCreate = 10, SubscriptionUpdate = 11, SubscriptionPause = 12,
    SubscriptionResume = 13, SubscriptionSeek = 14, SubscriptionDelete = 15, SubscriptionRewind = 16,
    OpenProducer = 20, CloseProducer = 21, Publish = 22, Admitted = 23, Append = 24,
    Keyed = 85, Claims = 86, AckAndPublish = 87,
    SessionOpen = 30, SessionEnd = 31, Lease = 32, Settle = 33, Commit = 34, Expire = 35,
    Take = 36, SettleTaken = 37, TimedOut = 38, SettleGroups = 39, Named = 29, WorkerTake = 28,
    Trim = 40, Redrive = 41, RedriveStep = 42, RedriveCancel = 43, DeadPurge = 44,
    TokenAdd = 50, TokenRevoke = 51, TokenAddLimited = 52,
    Skip = 60, Damaged = 61, Reclaim = 62, Hint = 63,
    WithRules = 70, Level = 71, SqsQueue = 72, RuleLevel = 73,
    Restored = 95, Identity = 96, IdentifiedHint = 97,
    Group = 98, Groups = 99,
    Operator = 54,
    Reports = 27,
    Save = 103,
    Lanes = 81, Tasks = 82,
    Edit = 80,
    Schedule = 90,
    Declared = 91,
    Bulk = 45,
    ForgetFinished = 47, EraseFinished = 48,
    Digest = 64,
}

impl<'a> Record<'a> {
    /// Returns the kind number, which the log stores next to the record's bytes.
    #[must_use]
    pub const fn kind(&self) -> u8 {
        match self {
            Self::Start { .. } => kind::Start,
            Self::TopicCreate { .. } => kind::TopicCreate,
            Self::TopicUpdate { .. } => kind::TopicUpdate,
            Self::TopicPurge { .. } => kind::TopicPurge,
            Self::TopicDelete { .. } => kind::TopicDelete,
            Self::SubscriptionCreate { .. } => kind::SubscriptionCreate,
            Self::SubscriptionUpdate { .. } => kind::SubscriptionUpdate,
            Self::SubscriptionPause { .. } => kind::SubscriptionPause,
            Self::SubscriptionResume { .. } => kind::SubscriptionResume,
            Self::SubscriptionSeek { .. } => kind::SubscriptionSeek,
            Self::SubscriptionRewind { .. } => kind::SubscriptionRewind,
            Self::SubscriptionDelete { .. } => kind::SubscriptionDelete,
            Self::OpenProducer { .. } => kind::OpenProducer,
            Self::CloseProducer { .. } => kind::CloseProducer,
            Self::Publish { .. } => kind::Publish,
            Self::Admitted(_) => kind::Admitted,
            Self::WithRules(_) => kind::WithRules,
            // A single broker that knows only `kind::Level` would ignore the level, and replay by the wrong rules.
            Self::Level(_) => kind::RuleLevel,
            Self::Restored => kind::Restored,
            Self::Identity(_) => kind::Identity,
            Self::Operator { .. } => kind::Operator,
            Self::Append(_) => kind::Append,
            Self::Keyed(_) => kind::Keyed,
            Self::AckAndPublish(_) => kind::AckAndPublish,
            Self::Group(_) => kind::Group,
            Self::Groups(_) => kind::Groups,
            Self::Claims(_) => kind::Claims,
            Self::Take(_) => kind::Take,
            Self::WorkerTake(_) => kind::WorkerTake,
            Self::SettleTaken(_) => kind::SettleTaken,
            Self::Reports(_) => kind::Reports,
            Self::Save(_) => kind::Save,
            Self::Named(_) => kind::Named,
            Self::TimedOut(_) => kind::TimedOut,
            Self::SqsQueue(_) => kind::SqsQueue,
            Self::Lanes(_) => kind::Lanes,
            Self::Tasks(_) => kind::Tasks,
            Self::Edit(_) => kind::Edit,
            Self::Schedule(_) => kind::Schedule,
            Self::Declared(_) => kind::Declared,
            Self::Bulk(_) => kind::Bulk,
            Self::Digest(_) => kind::Digest,
            Self::SessionOpen { .. } => kind::SessionOpen,
            Self::SessionEnd { .. } => kind::SessionEnd,
            Self::Lease { .. } => kind::Lease,
            Self::Settle { .. } => kind::Settle,
            Self::SettleGroups(_) => kind::SettleGroups,
            Self::Commit { .. } => kind::Commit,
            Self::Expire(_) => kind::Expire,
            Self::Trim { .. } => kind::Trim,
            Self::Redrive { .. } => kind::Redrive,
            Self::RedriveStep { .. } => kind::RedriveStep,
            Self::RedriveCancel { .. } => kind::RedriveCancel,
            Self::DeadPurge { .. } => kind::DeadPurge,
            Self::TokenAdd { .. } => kind::TokenAdd,
            Self::TokenAddLimited { .. } => kind::TokenAddLimited,
            Self::TokenRevoke { .. } => kind::TokenRevoke,
            Self::Skip { .. } => kind::Skip,
            Self::Damaged { .. } => kind::Damaged,
            Self::Reclaim { .. } => kind::Reclaim,
            Self::ForgetFinished { .. } => kind::ForgetFinished,
            Self::EraseFinished { .. } => kind::EraseFinished,
            Self::Hint(_) => kind::Hint,
            Self::IdentifiedHint(..) => kind::IdentifiedHint,
        }
    }

    /// Appends the record's bytes to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Publish { .. } | Self::Lease { .. } | Self::Settle { .. } => {
                hot::encode(self, out)
            }
            Self::Admitted(_) | Self::Append(_) | Self::Commit { .. } => hot::encode(self, out),
            Self::Start { recovery_epoch } => put(recovery_epoch, out),
            Self::TopicCreate { name, config } => put(&(name, config), out),
            Self::ForgetFinished { topic, keep } => put(&(topic, keep), out),
            Self::EraseFinished { subscription, offsets, before } => {
                put(&(subscription, offsets, before), out)
            }
            Self::TopicUpdate { topic, patch } => put(&(topic, patch), out),
            Self::TopicPurge { topic } | Self::TopicDelete { topic } => put(topic, out),
            Self::SubscriptionCreate { topic, name, config, start } => {
                put(&(topic, name, config, start), out)
            }
            Self::SubscriptionUpdate { subscription, patch } => put(&(subscription, patch), out),
            Self::SubscriptionPause { subscription }
            | Self::SubscriptionResume { subscription }
            | Self::SubscriptionDelete { subscription } => put(subscription, out),
            Self::SubscriptionSeek { subscription, to } => put(&(subscription, to), out),
            Self::SubscriptionRewind { subscription, to, keep } => {
                put(&(subscription, to, keep), out)
            }
            Self::OpenProducer { topic, producer_id, resume } => {
                put(&(topic, producer_id, resume, 0_u64), out)
            }
            Self::CloseProducer { producer, epoch } => put(&(producer, epoch), out),
            Self::SessionOpen { subscription, session, token, consumer_name } => {
                put(&(subscription, session, token, consumer_name), out)
            }
            Self::SessionEnd { session, clean, begun, story } => {
                put(&(session, clean, begun, story), out)
            }
            Self::SettleGroups(record) => record.encode(out),
            Self::Expire(expired) => put(expired, out),
            Self::WithRules(with) => with.encode(out),
            Self::Level(level) => put(level, out),
            Self::Restored => {}
            Self::Identity(record) => put(record, out),
            Self::Operator { name } => put(name, out),
            Self::Keyed(keyed) => keyed.encode(out),
            Self::AckAndPublish(record) => record.encode(out),
            Self::Group(record) => record.encode(out),
            Self::Groups(record) => put(record, out),
            Self::Claims(record) => put(record, out),
            Self::Take(record) | Self::WorkerTake(record) => put(record, out),
            Self::SettleTaken(record) => put(record, out),
            Self::Reports(record) => put(record, out),
            Self::Save(record) => put(record, out),
            Self::Named(named) => named.encode(out),
            Self::TimedOut(record) => put(record, out),
            Self::SqsQueue(record) => put(record, out),
            Self::Lanes(record) => put(record, out),
            Self::Tasks(record) => put(record, out),
            Self::Edit(record) => put(record, out),
            Self::Schedule(record) => put(record, out),
            Self::Declared(record) => put(record, out),
            Self::Bulk(record) => put(record, out),
            Self::Digest(record) => put(record, out),
            Self::Trim { topic, first } => put(&(topic, first), out),
            Self::Redrive { topic, source_topic, subscription, filter, rate_per_s, target } => {
                put(&(topic, source_topic, subscription, filter, rate_per_s, target), out)
            }
            Self::RedriveStep { bulk_action, letters, next } => {
                put(&(bulk_action, letters, next), out)
            }
            Self::RedriveCancel { bulk_action } => put(bulk_action, out),
            Self::DeadPurge { topic, source_topic, subscription, filter } => {
                put(&(topic, source_topic, subscription, filter), out)
            }
            Self::TokenAdd { name, hash } => put(&(name, hash), out),
            Self::TokenAddLimited { name, hash, limits } => {
                put(&(name, hash, limits.encode()), out)
            }
            Self::TokenRevoke { name } => put(name, out),
            Self::Skip { from, to, messages_max } => put(&(from, to, messages_max), out),
            Self::Hint(mark) => put(mark, out),
            Self::IdentifiedHint(mark, identity) => put(&(mark, identity), out),
            Self::Damaged { topic, ranges } | Self::Reclaim { topic, ranges } => {
                put(&(topic, ranges), out)
            }
        }
    }

    /// Decodes a record of the given kind.
    pub fn decode(kind: u8, bytes: &'a [u8]) -> Result<Self, RecordError> {
        Ok(match kind {
            kind::Publish
            | kind::Admitted
            | kind::Append
            | kind::Lease
            | kind::Settle
            | kind::Commit => {
                return hot::decode(kind, bytes);
            }
            kind::Start => {
                let recovery_epoch = get(kind, bytes)?;
                Self::Start { recovery_epoch }
            }
            kind::TopicCreate => {
                let (name, config) = get(kind, bytes)?;
                Self::TopicCreate { name, config }
            }
            kind::TopicUpdate => {
                let (topic, patch) = get(kind, bytes)?;
                Self::TopicUpdate { topic, patch }
            }
            kind::TopicPurge => {
                let topic = get(kind, bytes)?;
                Self::TopicPurge { topic }
            }
            kind::TopicDelete => {
                let topic = get(kind, bytes)?;
                Self::TopicDelete { topic }
            }
            kind::SubscriptionCreate => {
                let (topic, name, config, start) = get(kind, bytes)?;
                Self::SubscriptionCreate { topic, name, config, start }
            }
            kind::SubscriptionUpdate => {
                let (subscription, patch) = get(kind, bytes)?;
                Self::SubscriptionUpdate { subscription, patch }
            }
            kind::SubscriptionPause => {
                let subscription = get(kind, bytes)?;
                Self::SubscriptionPause { subscription }
            }
            kind::SubscriptionResume => {
                let subscription = get(kind, bytes)?;
                Self::SubscriptionResume { subscription }
            }
            kind::SubscriptionSeek => {
                let (subscription, to) = get(kind, bytes)?;
                Self::SubscriptionSeek { subscription, to }
            }
            kind::SubscriptionRewind => {
                let (subscription, to, keep) = get(kind, bytes)?;
                Self::SubscriptionRewind { subscription, to, keep }
            }
            kind::SubscriptionDelete => {
                let subscription = get(kind, bytes)?;
                Self::SubscriptionDelete { subscription }
            }
            kind::OpenProducer => {
                // The last field is no longer used, but remains part of the format.
                let (topic, producer_id, resume, _): (_, _, _, u64) = get(kind, bytes)?;
                Self::OpenProducer { topic, producer_id, resume }
            }
            kind::CloseProducer => {
                let (producer, epoch) = get(kind, bytes)?;
                Self::CloseProducer { producer, epoch }
            }
            kind::SessionOpen => {
                let (subscription, session, token, consumer_name) = get(kind, bytes)?;
                Self::SessionOpen { subscription, session, token, consumer_name }
            }
            kind::SessionEnd => {
                let (session, clean, begun, story) = get(kind, bytes)?;
                Self::SessionEnd { session, clean, begun, story }
            }
            kind::SettleGroups => Self::SettleGroups(SettleGroupsRecord::decode(bytes)?),
            kind::Expire => Self::Expire(get(kind, bytes)?),
            kind::Level | kind::RuleLevel => Self::Level(get(kind, bytes)?),
            kind::Restored => get(kind, bytes).map(|()| Self::Restored)?,
            kind::Operator => get(kind, bytes).map(|name| Self::Operator { name })?,
            kind::Keyed => return KeyedPublish::decode(bytes),
            kind::AckAndPublish => return AckAndPublishRecord::decode(bytes),
            kind::Group => return GroupRecord::decode(bytes),
            kind::Groups => Self::Groups(get(kind, bytes)?),
            kind::Claims => Self::Claims(get(kind, bytes)?),
            kind::Take => Self::Take(checked_take(get(kind, bytes)?)?),
            kind::ForgetFinished => {
                let (topic, keep) = get(kind, bytes)?;
                Self::ForgetFinished { topic, keep }
            }
            kind::EraseFinished => {
                let (subscription, offsets, before) = get(kind, bytes)?;
                Self::EraseFinished { subscription, offsets, before }
            }
            kind::WorkerTake => Self::WorkerTake(checked_take(get(kind, bytes)?)?),
            kind::SettleTaken => Self::SettleTaken(get(kind, bytes)?),
            kind::Reports => Self::Reports(get(kind, bytes)?),
            kind::Save => Self::Save(get(kind, bytes)?),
            kind::Named => Self::Named(Box::new(NamedRecord::decode(bytes)?)),
            kind::TimedOut => Self::TimedOut(get(kind, bytes)?),
            kind::SqsQueue => Self::SqsQueue(get(kind, bytes)?),
            kind::Lanes => Self::Lanes(get(kind, bytes)?),
            kind::Tasks => Self::Tasks(get(kind, bytes)?),
            kind::Edit => Self::Edit(get(kind, bytes)?),
            kind::Schedule => Self::Schedule(get(kind, bytes)?),
            kind::Declared => Self::Declared(get(kind, bytes)?),
            kind::Bulk => Self::Bulk(get(kind, bytes)?),
            kind::Digest => Self::Digest(get(kind, bytes)?),
            kind::WithRules => Self::WithRules(Box::new(WithRules::decode(bytes)?)),
            kind::Trim => {
                let (topic, first) = get(kind, bytes)?;
                Self::Trim { topic, first }
            }
            kind::Redrive => {
                let (topic, source_topic, subscription, filter, rate_per_s, target) =
                    get(kind, bytes)?;
                Self::Redrive { topic, source_topic, subscription, filter, rate_per_s, target }
            }
            kind::RedriveStep => {
                let (bulk_action, letters, next) = get(kind, bytes)?;
                Self::RedriveStep { bulk_action, letters, next }
            }
            kind::RedriveCancel => {
                let bulk_action = get(kind, bytes)?;
                Self::RedriveCancel { bulk_action }
            }
            kind::DeadPurge => {
                let (topic, source_topic, subscription, filter) = get(kind, bytes)?;
                Self::DeadPurge { topic, source_topic, subscription, filter }
            }
            kind::TokenAdd => {
                let (name, hash) = get(kind, bytes)?;
                Self::TokenAdd { name, hash }
            }
            kind::TokenAddLimited => return token::decode_limited(bytes),
            kind::TokenRevoke => {
                let name = get(kind, bytes)?;
                Self::TokenRevoke { name }
            }
            kind::Skip => {
                let (from, to, messages_max) = get(kind, bytes)?;
                Self::Skip { from, to, messages_max }
            }
            kind::Hint => Self::Hint(get(kind, bytes)?),
            kind::IdentifiedHint => {
                let (mark, identity) = get(kind, bytes)?;
                Self::IdentifiedHint(mark, identity)
            }
            kind::Identity => Self::Identity(get(kind, bytes)?),
            kind::Damaged => {
                let (topic, ranges) = get(kind, bytes)?;
                Self::Damaged { topic, ranges }
            }
            kind::Reclaim => {
                let (topic, ranges) = get(kind, bytes)?;
                Self::Reclaim { topic, ranges }
            }
            _ => return Err(RecordError::Kind(kind)),
        })
    }
}

/// Refuses a take that names more messages than any take can, because `apply` handles each of them separately.
fn checked_take(take: TakeRecord) -> Result<TakeRecord, RecordError> {
    let count = |range: &LeaseRange| u64::from(range.count);
    let total: u64 = take.ranges.iter().map(count).sum();
    let mut ends = take.ranges.iter().map(|range| range.offset.0.checked_add(count(range)));
    if total <= u64::from(TAKE_MESSAGES_MAX) && ends.all(|end| end.is_some()) {
        Ok(take)
    } else {
        Err(RecordError::Layout { kind: kind::Take })
    }
}

pub(in crate::record) fn put<T: Serialize>(value: &T, out: &mut Vec<u8>) {
    postcard::to_extend(value, out).expect("encoding into memory cannot fail");
}

pub(in crate::record) fn get<'a, T: Deserialize<'a>>(
    kind: u8,
    bytes: &'a [u8],
) -> Result<T, RecordError> {
    postcard::from_bytes_exact(bytes).map_err(|_| RecordError::Layout { kind })
}
