//! Hidden aliases for the names that earlier releases exported, so that programs written against them still compile.

use std::collections::BTreeSet;

use millpond_protocol::ack_and_publish::AckAndPublishResult;
use millpond_protocol::call::{BulkActionStatus, ListBulkActions, ListRedrives, RedriveStatus};
use millpond_protocol::control::ProducerResume;
use millpond_protocol::hot::AckRun;
use millpond_protocol::{
    Offset, ProducerKey, SessionId, SubscriptionId, Timestamp, TopicId, WireError,
};

use crate::{
    DeadLetter, Loss, LostRun, PublishingAck, Queue, Record, SnapshotDelta, StartPosition,
};

#[doc(hidden)]
pub use crate::{
    AckAndPublishRecord as StepRecord, AckOutput as StepOutput, BulkActionPlan as JobPlan,
    BulkActionRate as JobRate, DeadLetter as Letter, DeliveryRange as Handout,
    EditRecord as SteerRecord, FailureHistory as Story, LONG_BROKER_STALL_MS as HANDLERS_AWAY_MS,
    ProducerHint as ProducerMark, PublishingAck as StepAck, RecordId as Place,
    RecoveryHint as Mark, SqsQueueRecord as LabelledRecord, TopicHint as TopicMark,
};

impl Queue {
    /// Like [`Queue::dead_letter_at`], but keeps the dead letter in memory until the next record is applied.
    #[doc(hidden)]
    pub fn dead_letter(&self, topic: TopicId, offset: Offset) -> Option<&DeadLetter> {
        let letter = self.dead_letter_at(topic, offset)?;
        Some(self.0.lent.lend((topic, offset), &letter))
    }

    #[doc(hidden)]
    pub fn admit_step<'a>(
        &mut self,
        ack: PublishingAck,
        topics: &[(TopicId, u32)],
        messages: &'a [u8],
        finishing: &BTreeSet<(SubscriptionId, Offset)>,
        now: Timestamp,
    ) -> Result<Record<'a>, WireError> {
        self.admit_ack_and_publish(ack, topics, messages, finishing, now)
    }

    #[doc(hidden)]
    pub fn known_step_result(
        &self,
        ack: PublishingAck,
        count: u32,
        now: Timestamp,
    ) -> Option<AckAndPublishResult> {
        self.known_ack_result(ack, count, now)
    }

    #[doc(hidden)]
    pub fn give_up(&mut self, loss: &Loss) {
        self.skip_lost_entries(loss);
    }

    #[doc(hidden)]
    pub fn is_mending(&self) -> bool {
        self.is_recovering_gap()
    }

    #[doc(hidden)]
    pub fn mark(&self, touched: &[(TopicId, ProducerKey)]) -> Record<'_> {
        self.recovery_hint(touched)
    }

    #[doc(hidden)]
    pub fn mend(&mut self, timestamp: Timestamp, hint: &Mark<'_>) -> Vec<LostRun> {
        self.apply_recovery_hint(timestamp, hint)
    }

    #[doc(hidden)]
    pub fn was_away(&mut self, ms: u64) {
        self.on_stall(ms);
    }

    #[doc(hidden)]
    pub fn count_anew(&mut self) {
        self.reset_counters();
    }

    #[doc(hidden)]
    pub fn is_let_go(&self, topic: TopicId, first: Offset, end: Offset) -> bool {
        self.is_reclaimed(topic, first, end)
    }

    #[doc(hidden)]
    pub fn is_outlived(&self, topic: TopicId, name: &str, resume: ProducerResume) -> bool {
        self.is_superseded(topic, name, resume)
    }

    #[doc(hidden)]
    pub fn dead_of(&self, topic: TopicId) -> u64 {
        self.dead_letter_count(topic)
    }

    #[doc(hidden)]
    pub fn would_forget(&self, id: SubscriptionId, start: StartPosition) -> Option<Offset> {
        self.seek_would_drop_redriven(id, start)
    }

    #[doc(hidden)]
    pub fn letter(&self, topic: TopicId, offset: Offset) -> Option<&Letter> {
        self.dead_letter(topic, offset)
    }

    #[doc(hidden)]
    pub fn is_waited_for(&self, id: SubscriptionId, session: SessionId, acks: &[AckRun]) -> bool {
        self.dispatch_waits_for(id, session, acks)
    }

    #[doc(hidden)]
    pub fn last_stamp(&self) -> Timestamp {
        self.last_timestamp()
    }

    #[doc(hidden)]
    pub fn tell_snapshot(&mut self, max: usize) -> Option<SnapshotDelta> {
        self.continue_snapshot(max)
    }

    #[doc(hidden)]
    pub fn job_status(&self, job: u64) -> Result<BulkActionStatus, WireError> {
        self.bulk_action_status(job)
    }

    #[doc(hidden)]
    pub fn list_jobs(&self, filter: &ListBulkActions) -> Vec<BulkActionStatus> {
        self.list_bulk_actions(filter)
    }

    #[doc(hidden)]
    pub fn redrive_jobs(&self, filter: &ListRedrives) -> Vec<RedriveStatus> {
        self.list_redrives(filter)
    }

    #[doc(hidden)]
    pub fn running_jobs(&self) -> impl Iterator<Item = u64> {
        self.running_bulk_actions()
    }
}

impl Letter {
    #[doc(hidden)]
    pub fn is_of(&self, topic: &str, subscription: &str) -> bool {
        self.belongs_to(topic, subscription)
    }
}
