//! The rules of `Queue::apply`: how each kind of record changes the state.
//!
//! Recovery runs these rules again on old logs, so a released rule must never change. A rule that replaces one applies
//! only from a new [`Level`](crate::Level) on.
//!
//! The rules are in `publish`, `consume`, `admin`, `bulk_actions` and `groups`. Every message is finished through
//! `finish`, which enters its cause in the ledgers and the history. `legacy` has the rules that only old records need.
//! Those that other modules also call are in `crate::rules`.
//!
//! These terms are used throughout:
//!
//! - A message is *finished* in a subscription once that subscription will not deliver it again. It
//!   is *handled* once the topic's ledger has a cause for it, such as an ack or an expiry. To
//!   *book* a message is to enter that cause. A topic removes only handled messages.
//!
//! - A *returned* message was finished, and a redrive or an operator has made it unfinished again.
//!
//! - To *sort* a message is to test it against a subscription's filter and put it into its *lane*,
//!   which holds the messages of one key and priority.
//!
//! - A *suspect* is a message that may be crashing its consumer.
//!
//! - A *row* is an entry in one of the state's tables. Each record visits a bounded number of rows,
//!   so a large operation is split into *steps* of one record each.

pub(crate) mod admin;
mod bulk_actions;
pub(crate) mod consume;
mod finish;
pub(crate) mod gap_recovery;
mod groups;
mod legacy;
mod publish;

use millpond_protocol::call::TokenLimits;
use millpond_protocol::{ErrorCode, Timestamp};

use self::bulk_actions::RedriveRequest;
use self::consume::settle::SettleItem;
use self::publish::producers::LimitCheck;
use crate::effect::{Applied, Effect};
use crate::ids::RecordId;
use crate::queue::{Queue, RecordMeta};
use crate::record::{Keep, Record};

impl Queue {
    /// Applies a record and returns its outcome. Effects on parties other than the requester are appended to `out`.
    ///
    /// # Panics
    /// Panics unless `timestamp` is later than that of the previous record.
    pub fn apply(
        &mut self,
        record_id: RecordId,
        timestamp: Timestamp,
        record: &Record<'_>,
        out: &mut Vec<Effect>,
    ) -> Applied {
        assert!(timestamp > self.last, "timestamps must strictly increase");
        let previous = std::mem::replace(&mut self.last, timestamp);
        self.stats.counted_since.get_or_insert(timestamp);
        let were_tables_full = self.store.holds_deliveries();
        self.end_delays_before(record, previous);
        let queued = self.behind_reset(record);
        let record = queued.as_ref().unwrap_or(record);
        let work_before = self.work();
        let at = RecordMeta { record_id, timestamp };
        self.begin_for_operator(record);
        self.begin_with_rights(record);
        let outcome = self.apply_record(at, record, out);
        self.end_with_rights(&outcome);
        self.end_for_operator(&outcome);
        self.settle_siblings();
        self.pass_on_reports(record);
        if let Some(publish) = record.as_publish() {
            self.note_publish_work(publish.topic, publish.count, self.work() - work_before);
        }
        self.trim_finished();
        self.drop_stale_history(at, record);
        self.relieve_tables();
        self.wake_if_tables_emptied(were_tables_full);
        outcome
    }

    pub(crate) fn apply_record(
        &mut self,
        at: RecordMeta,
        record: &Record<'_>,
        out: &mut Vec<Effect>,
    ) -> Applied {
        match record {
            Record::Publish { .. } => {
                let publish = record.as_publish().expect("the record is a publish");
                self.publish(at, &publish, LimitCheck::InApply)
            }
            Record::Admitted(publish) => {
                self.release_reservation(publish);
                self.publish(at, publish, LimitCheck::AtAdmission)
            }
            Record::Append(publish) => {
                self.release_reservation(publish);
                self.append_all(at, publish)
            }
            Record::Keyed(keyed) => {
                self.release_reservation(&keyed.publish);
                self.publish_keyed(at, keyed)
            }
            Record::AckAndPublish(record) => self.ack_and_publish(at, record),
            Record::Group(record) => self.publish_group(at, record),
            Record::Groups(record) => self.apply_groups(at, record, out),
            Record::Claims(record) => self.apply_claims(at, record),
            Record::Take(take) => self.take(at, take),
            Record::WorkerTake(take) => self.worker_take(at, take),
            Record::SettleTaken(settle) => self.settle_taken(at, settle),
            Record::Reports(_) => Applied::Done,
            Record::Save(record) => self.save_values(at, record),
            Record::Named(named) => self.apply_named(at, named, out),
            Record::TimedOut(timed_out) => self.time_out(at, timed_out),
            Record::SqsQueue(record) => self.apply_sqs_queue(at, record, out),
            Record::Lanes(record) => self.apply_lanes(at, record, out),
            Record::Tasks(record) => self.apply_tasks(at, record, out),
            Record::Edit(record) => self.apply_edits(at, record, out),
            Record::Bulk(record) => self.apply_bulk(at, record, out),
            Record::Schedule(record) => self.apply_schedule(at, record),
            Record::Declared(record) => self.apply_declared(record),
            Record::Lease { subscription, session, ranges } => {
                self.lease(at, *subscription, *session, ranges, out)
            }
            Record::Settle { subscription, session, acks, items } => {
                let items = items.iter().map(SettleItem::from);
                self.settle(at, *subscription, *session, acks, items)
            }
            Record::SettleGroups(record) => self.settle_groups(at, record),
            Record::Commit { subscription, session, next } => {
                self.commit(*subscription, *session, *next)
            }
            Record::Expire(expired) => self.expire(at, expired, out),
            Record::Start { recovery_epoch } => self.start(at, *recovery_epoch),
            Record::TopicCreate { name, config } => self.topic_create(at, name, config),
            Record::TopicUpdate { topic, patch } => self.topic_update(at, *topic, patch),
            Record::Restored => self.restored(at, out),
            Record::Identity(record) => {
                self.begin_identity(at.record_id.index, at.timestamp, *record)
            }
            Record::Operator { name } => self.name_operator(name),
            Record::Level(level) => self.raise_level(*level),
            Record::WithRules(with) => self.apply_with_rules(at, with, out),
            Record::TopicPurge { topic } => self.topic_purge(*topic, out),
            Record::TopicDelete { topic } => self.topic_delete(*topic, out),
            Record::SubscriptionCreate { topic, name, config, start } => {
                self.subscription_create(at, *topic, name, config, *start)
            }
            Record::SubscriptionUpdate { subscription, patch } => {
                self.subscription_update(at, *subscription, patch, out)
            }
            Record::SubscriptionPause { subscription } => self.pause(*subscription, true),
            Record::SubscriptionResume { subscription } => self.pause(*subscription, false),
            Record::SubscriptionSeek { subscription, to } => {
                self.seek(*subscription, *to, Keep::Nothing, out)
            }
            Record::SubscriptionRewind { subscription, to, keep } => {
                self.seek(*subscription, *to, *keep, out)
            }
            Record::SubscriptionDelete { subscription } => {
                self.subscription_delete(at, *subscription, out)
            }
            Record::OpenProducer { topic, producer_id, resume } => {
                self.open_producer(at, *topic, *producer_id, *resume, out)
            }
            Record::CloseProducer { producer, epoch } => self.close_producer(*producer, *epoch),
            Record::SessionOpen { subscription, session, token, consumer_name } => {
                self.session_open(at, *subscription, *session, *token, consumer_name)
            }
            Record::SessionEnd { session, clean, begun, story } => {
                self.session_end(at, *session, *clean, begun, story.as_ref(), out)
            }
            Record::Trim { topic, first } => self.trim_record(at, *topic, *first, out),
            Record::Redrive { topic, source_topic, subscription, filter, rate_per_s, target } => {
                let request = RedriveRequest {
                    topic: *topic,
                    source_topic,
                    subscription,
                    filter,
                    rate_per_s: *rate_per_s,
                    target: *target,
                };
                self.redrive(request, None)
            }
            Record::RedriveStep { bulk_action, letters, next } => {
                self.redrive_step(at, *bulk_action, letters, *next, out)
            }
            Record::RedriveCancel { bulk_action } => self.redrive_cancel(*bulk_action),
            Record::DeadPurge { topic, source_topic, subscription, filter } => {
                self.dead_purge(*topic, source_topic, subscription, filter, out)
            }
            Record::TokenAdd { name, hash } => {
                self.token_add(at, name, hash, &TokenLimits::default())
            }
            Record::TokenAddLimited { name, hash, limits } => {
                self.token_add(at, name, hash, limits)
            }
            Record::TokenRevoke { name } => self.token_revoke(name),
            Record::Hint(_) | Record::IdentifiedHint(..) | Record::Digest(_) => Applied::Done,
            Record::Skip { from, to, messages_max } => self.close_gap(*from, *to, *messages_max),
            Record::Damaged { topic, ranges } => self.damaged(at, *topic, ranges, out),
            Record::Reclaim { topic, ranges } => self.reclaim(*topic, ranges),
            Record::ForgetFinished { topic, keep } => self.forget_finished(*topic, *keep),
            Record::EraseFinished { subscription, offsets, before } => {
                self.erase_finished(*subscription, offsets, *before)
            }
        }
    }
}

fn unknown_topic() -> Applied {
    Applied::error(ErrorCode::UnknownTopic, "the topic does not exist; create it first")
}

fn unknown_subscription() -> Applied {
    Applied::error(
        ErrorCode::UnknownSubscription,
        "the subscription does not exist; create it first",
    )
}
