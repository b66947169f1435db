//! The log records of version 0.2.0.

use millpond_protocol::call::TokenLimits;
use millpond_protocol::control::{DeadFilter, ProducerResume, RedriveTarget};
use millpond_protocol::hot::AckRun;
use millpond_protocol::policy::{SubscriptionConfig, SubscriptionPatch, TopicConfig, TopicPatch};
use millpond_protocol::rules::TopicRules;
use millpond_protocol::{
    Epoch, LogIndex, Offset, ProducerKey, Sequence, SessionId, SubscriptionId, Timestamp, TopicId,
};
use serde::{Deserialize, Serialize};

use super::convert::{Convert, convert, released};
use crate::record::kind;
use crate::{
    AckAndPublishRecord, BulkRecord, ClaimRecord, EditRecord, FailureHistory, KeyedPublish,
    LeaseRange, OffsetRun, Overdue, PublishRecord, RecordError, RecoveryHint, Rules,
    ScheduleRecord, SettleEntry, SettleGroupsRecord, SettleTakenRecord, SortedMessage,
    SqsQueueRecord, StartPosition, TakeRecord, TimedOutRecord, internal,
};

released! {
    /// One change of state.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Record<'a> {
        Start { recovery_epoch: u32 },
        TopicCreate { name: &'a str, config: TopicConfig },
        TopicUpdate { topic: TopicId, patch: TopicPatch },
        TopicPurge { topic: TopicId },
        TopicDelete { topic: TopicId },
        SubscriptionCreate { topic: TopicId, name: &'a str, config: SubscriptionConfig, start: StartPosition },
        SubscriptionUpdate { subscription: SubscriptionId, patch: SubscriptionPatch },
        SubscriptionPause { subscription: SubscriptionId },
        SubscriptionResume { subscription: SubscriptionId },
        SubscriptionSeek { subscription: SubscriptionId, to: StartPosition },
        SubscriptionDelete { subscription: SubscriptionId },
        OpenProducer { topic: TopicId, producer_id: Option<&'a str>, resume: Option<ProducerResume> },
        CloseProducer { producer: ProducerKey, epoch: Epoch },
        Publish {
            topic: TopicId, producer: ProducerKey, epoch: Epoch, previous: Sequence, count: u32, messages: &'a [u8],
        },
        SessionOpen { subscription: SubscriptionId, session: SessionId, token: u64, consumer_name: &'a str },
        SessionEnd { session: SessionId, clean: bool, begun: Vec<OffsetRun>, story: Option<FailureHistory> },
        Lease { subscription: SubscriptionId, session: SessionId, ranges: Vec<LeaseRange> },
        Settle { subscription: SubscriptionId, session: SessionId, acks: Vec<AckRun>, items: Vec<SettleEntry> },
        SettleGroups(value: SettleGroupsRecord),
        Expire(value: Expired),
        Commit { subscription: SubscriptionId, session: SessionId, next: Offset },
        Trim { topic: TopicId, first: Offset },
        Redrive {
            topic: TopicId, source_topic: &'a str, subscription: &'a str, filter: DeadFilter, rate_per_s: Option<u32>,
            target: RedriveTarget,
        },
        RedriveStep { job: u64, letters: Vec<Offset>, next: Offset } => RedriveStep { bulk_action, letters, next },
        RedriveCancel { job: u64 } => RedriveCancel { bulk_action },
        DeadPurge { topic: TopicId, source_topic: &'a str, subscription: &'a str, filter: DeadFilter },
        TokenAdd { name: &'a str, hash: [u8; 32] },
        TokenRevoke { name: &'a str },
        TokenAddLimited { name: &'a str, hash: [u8; 32], limits: TokenLimits },
        Skip { from: LogIndex, to: LogIndex, messages_max: u64 },
        Mark(value: RecoveryHint<'a>),
        Damaged { topic: TopicId, ranges: Vec<OffsetRun> },
        LetGo { topic: TopicId, ranges: Vec<OffsetRun> },
        Admitted(value: PublishRecord<'a>),
        WithRules(value: Box<WithRules<'a>>),
        Level(value: u32),
        Restored,
        Append(value: PublishRecord<'a>),
        Keyed(value: Box<KeyedPublish<'a>>),
        Claims(value: Box<ClaimRecord>),
        Step(value: Box<AckAndPublishRecord<'a>>),
        Take(value: TakeRecord),
        SettleTaken(value: SettleTakenRecord),
        Named(value: Box<NamedRecord<'a>>),
        TimedOut(value: TimedOutRecord),
        Labelled(value: Box<SqsQueueRecord>),
        Lanes(value: Box<LaneRecord>),
        Steer(value: Box<EditRecord>),
        Schedule(value: Box<ScheduleRecord>),
        Bulk(value: BulkRecord),
        Operator { name: &'a str },
    }
    else { to_engine: Self::carried, from_engine: Record::carrying }
}

impl<'a> Record<'a> {
    /// Returns the kind number, which the log stores next to the record's bytes.
    #[must_use]
    pub const fn kind(&self) -> u8 {
        macro_rules! kind_of {
            ($($variant:ident)+) => {
                match self {
                    $(Self::$variant { .. } => kind::$variant,)+
                    Self::Level(_) => kind::RuleLevel,
                    Self::WithRules(with) => with.whole.kind(),
                }
            };
        }
        kind_of!(
            Start TopicCreate TopicUpdate TopicPurge TopicDelete SubscriptionCreate SubscriptionUpdate
            SubscriptionPause SubscriptionResume SubscriptionSeek SubscriptionDelete OpenProducer CloseProducer
            Publish SessionOpen SessionEnd Lease Settle SettleGroups Expire Commit Trim Redrive RedriveStep
            RedriveCancel DeadPurge TokenAdd TokenRevoke TokenAddLimited Skip Mark Damaged LetGo Admitted Restored
            Append Keyed Claims Step Take SettleTaken Named TimedOut Labelled Lanes Steer Schedule Bulk Operator
        )
    }

    /// Appends the record's bytes to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        internal::Record::encode(&convert(self), out);
    }

    /// Decodes a record of the given kind. A record that is newer than this type becomes a [`WithRules`].
    pub fn decode(kind: u8, bytes: &'a [u8]) -> Result<Self, RecordError> {
        Ok(convert(&internal::Record::decode(kind, bytes)?))
    }

    /// Returns the record that adds a token.
    #[must_use]
    pub fn add_token(name: &'a str, hash: [u8; 32], limits: TokenLimits) -> Self {
        convert(&internal::Record::add_token(name, hash, limits))
    }

    /// Attaches rules to this record. Returns `None` unless it creates or updates what the rules are for.
    #[must_use]
    pub fn with_rules(self, rules: Rules) -> Option<Self> {
        internal::Record::with_rules(convert(&self), rules)?.convert()
    }

    /// Returns the inner record if this one carries rules, and otherwise this record.
    #[must_use]
    pub fn without_rules(&self) -> &Self {
        match self {
            Self::WithRules(with) if self.kind() == kind::WithRules => &with.record,
            other => other,
        }
    }

    /// Returns the record inside a `Named` record, or else this one.
    #[must_use]
    pub fn unnamed(&self) -> &Self {
        match self {
            Self::Named(named) => &named.record,
            other => other,
        }
    }

    /// Returns the content of a publish record of any kind.
    #[must_use]
    pub const fn as_publish(&self) -> Option<PublishRecord<'a>> {
        match *self {
            Self::Admitted(publish) | Self::Append(publish) => Some(publish),
            Self::Keyed(ref keyed) => Some(keyed.publish),
            Self::Publish { topic, producer, epoch, previous, count, messages } => {
                Some(PublishRecord { topic, producer, epoch, previous, count, messages })
            }
            _ => None,
        }
    }

    /// Returns the record that version 0.1.0 wrote for this publish.
    #[must_use]
    pub const fn legacy_publish(publish: PublishRecord<'a>) -> Self {
        Self::Publish {
            topic: publish.topic,
            producer: publish.producer,
            epoch: publish.epoch,
            previous: publish.previous,
            count: publish.count,
            messages: publish.messages,
        }
    }

    /// Wraps a record that no other variant can express.
    fn carrying(whole: &internal::Record<'a>) -> Option<Self> {
        let (record, rules) = match whole {
            internal::Record::WithRules(with) => (convert(with.parts().0), with.parts().1.clone()),
            _ => {
                let topic = TopicId(u32::MAX);
                let patch = TopicPatch::default();
                (Self::TopicUpdate { topic, patch }, Rules::Topic(TopicRules::default()))
            }
        };
        let whole = whole.clone();
        Some(Self::WithRules(Box::new(WithRules { whole, record, rules })))
    }

    fn carried(&self) -> Option<internal::Record<'a>> {
        match self {
            Self::WithRules(with) => Some(with.whole.clone()),
            _ => None,
        }
    }
}

/// A create or update record, and the rules that take effect with it.
///
/// It also carries any record that is newer than [`Record`], which can then be encoded and applied like the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WithRules<'a> {
    whole: internal::Record<'a>,
    record: Record<'a>,
    rules: Rules,
}

impl<'a> WithRules<'a> {
    /// Returns the inner record and its rules. For a newer record, these are an empty update of no topic.
    #[must_use]
    pub fn parts(&self) -> (&Record<'a>, &Rules) {
        (&self.record, &self.rules)
    }
}

// These two leave the work to `Record::carried` and `Record::carrying`.
impl<'a> Convert<Box<internal::WithRules<'a>>> for Box<WithRules<'a>> {
    fn convert(&self) -> Option<Box<internal::WithRules<'a>>> {
        None
    }
}

impl<'a> Convert<Box<WithRules<'a>>> for Box<internal::WithRules<'a>> {
    fn convert(&self) -> Option<Box<WithRules<'a>>> {
        None
    }
}

released! {
    /// A `Take` or `SettleTaken` record with its consumer.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct NamedRecord<'a> {
        pub consumer: String,
        pub record: Record<'a>,
    }
}

released! {
    /// A deadline that has passed.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    pub enum Expired {
        Processing { subscription: SubscriptionId, session: SessionId, items: Vec<Overdue> },
        Held { subscription: SubscriptionId, session: SessionId, ranges: Vec<LeaseRange> },
        Ttl { topic: TopicId, offsets: Vec<Offset> },
        TopicTtl { topic: TopicId, below: Offset },
        MaxAge { subscription: SubscriptionId, below: Offset },
        Producers { producers: Vec<ProducerKey> },
        Recalled { subscription: SubscriptionId, session: SessionId, ranges: Vec<LeaseRange> },
    }
}

released! {
    /// A change to a subscription's lanes.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    pub enum LaneRecord {
        Sort { subscription: SubscriptionId, generation: Timestamp, messages: Vec<SortedMessage> },
        Wake { subscription: SubscriptionId },
    }
}
