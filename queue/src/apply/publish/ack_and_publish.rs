//! Applies a request that acknowledges a message and publishes others: either all of it takes effect, or nothing.
//!
//! A request succeeds only if its message is unfinished and a plain ack with the same lease would
//! be accepted. Between two seeks, only one request can therefore succeed for each message.

use millpond_protocol::ack_and_publish::{AckAndPublishResult, OutputRun};
use millpond_protocol::control::MessageState;
use millpond_protocol::hot::{AckKind, AckRun};
use millpond_protocol::{Delivery, ErrorCode, Sequence, Timestamp};

use super::claims::{ack_rows, appended_runs};
use super::producers::read_batch;
use crate::apply::unknown_topic;
use crate::effect::Applied;
use crate::planted::{self, Bug};
use crate::queue::{Queue, RecordMeta};
use crate::record::{AckAndPublishRecord, PublishRecord, PublishingAck, views};
use crate::state::dirty;
use crate::state::subscription::ack_and_publish::AckResult;

impl Queue {
    /// Returns the result of a request with `count` outputs if that is known without logging a
    /// record: either the request has already succeeded, or its lease is no longer valid. Returns
    /// `None` if the request may proceed.
    #[must_use]
    pub fn known_ack_result(
        &self,
        ack: PublishingAck,
        count: u32,
        now: Timestamp,
    ) -> Option<AckAndPublishResult> {
        let state = self.check_unfinished_ack(ack, now).err()?;
        if state == MessageState::Acked && planted::is(Bug::StepAfterFinish) {
            return None;
        }
        let sub = self.subscriptions.get(&ack.subscription);
        let done = sub.and_then(|sub| sub.ack_results.get(ack.lease.offset.0));
        let is_this = |done: &AckResult| {
            let outputs = done.runs.iter().map(|run| u64::from(run.count));
            (done.holder, done.delivery) == (ack.holder, ack.lease.delivery)
                && outputs.sum::<u64>() == u64::from(count)
        };
        Some(match done {
            Some(done) if is_this(&done) => {
                AckAndPublishResult::Done { runs: done.runs, is_resent: true }
            }
            other => AckAndPublishResult::LeaseLost {
                state,
                may_be_forgotten: sub.is_none_or(|sub| {
                    let is_before_seek = ack.lease.delivery.0 <= sub.delivery_base;
                    match other {
                        Some(_) => is_before_seek,
                        None => {
                            sub.ack_results.is_full()
                                && (is_before_seek || state == MessageState::Acked)
                        }
                    }
                }),
            },
        })
    }

    pub(crate) fn ack_and_publish(
        &mut self,
        at: RecordMeta,
        request: &AckAndPublishRecord<'_>,
    ) -> Applied {
        for (publish, _) in request.publishes() {
            self.release_reservation(&publish);
        }
        let publishes = request.publishes().map(|(publish, _)| publish);
        if let Some(outcome) = self.begin_outputs(at, Some(request.ack), request.count(), publishes)
        {
            return outcome;
        }
        let mut runs = Vec::new();
        let mut appended = Vec::new();
        let mut skip = 0;
        for (publish, check) in request.publishes() {
            let placed =
                self.store_keyed(at, publish.topic, (0..).zip(views(publish.messages)), check);
            runs.extend(ack_rows(&placed).into_iter().map(|row| OutputRun {
                offset: row.offset,
                count: row.count,
                is_repeat: row.kind == AckKind::Repeat,
            }));
            appended.extend(appended_runs(publish.topic, skip, &placed));
            skip += publish.count;
        }
        self.remember_outputs(at, request.ack, runs.clone());
        let result = AckAndPublishResult::Done { runs, is_resent: false };
        Applied::AckAndPublish { result, appended }
    }

    /// Checks a request with `count` outputs, applies its ack, and returns `None`. If the request
    /// must not take effect, changes nothing and returns its outcome instead.
    pub(super) fn begin_outputs<'a>(
        &mut self,
        at: RecordMeta,
        ack: Option<PublishingAck>,
        count: u32,
        publishes: impl Iterator<Item = PublishRecord<'a>>,
    ) -> Option<Applied> {
        // Only requests that will succeed are logged. After lost entries the lease may seem invalid, but the outputs
        // must still get the offsets that they had.
        if !self.is_recovering_gap()
            && let Some(result) = ack.and_then(|it| self.known_ack_result(it, count, at.timestamp))
        {
            let appended = Vec::new();
            return Some(Applied::AckAndPublish { result, appended });
        }
        for publish in publishes {
            if !self.topics.contains_key(&publish.topic) {
                return Some(unknown_topic());
            }
            if read_batch(Sequence(0), Sequence(0), publish.count, publish.messages).is_none() {
                let text = "the outputs are malformed";
                return Some(Applied::error(ErrorCode::Malformed, text));
            }
        }
        if let Some(ack) = ack {
            let reported = self.reported_with_ack(ack.subscription, ack.lease);
            self.finish_publishing_ack(at, ack);
            if let Some(reported) = reported {
                self.keep_report(ack.subscription, reported);
            }
        }
        None
    }

    /// Keeps the result of a request for its resends.
    pub(super) fn remember_outputs(
        &mut self,
        at: RecordMeta,
        ack: PublishingAck,
        runs: Vec<OutputRun>,
    ) {
        if let Some(sub) = self.subscriptions.get_mut(&ack.subscription) {
            let done = AckResult {
                holder: ack.holder,
                delivery: ack.lease.delivery,
                at: at.timestamp,
                runs,
            };
            sub.ack_results.insert(ack.lease.offset.0, done);
        }
    }

    /// Checks that an ack with this lease would finish its message now. Otherwise returns the message's state.
    fn check_unfinished_ack(&self, ack: PublishingAck, now: Timestamp) -> Result<(), MessageState> {
        let sub = self.subscriptions.get(&ack.subscription);
        let sub = sub.filter(|sub| sub.is_queue()).ok_or(MessageState::Gone)?;
        match sub.leases.get(ack.lease.offset.0) {
            Some(run) if (run.session, run.delivery) == (ack.holder, ack.lease.delivery.0) => {
                Ok(())
            }
            Some(_) => Err(MessageState::Leased),
            None => self.check_late_ack(sub, ack.holder, ack.lease, now),
        }
    }

    /// Acknowledges the message of a request. After lost entries, it may be under another lease or under none.
    fn finish_publishing_ack(&mut self, at: RecordMeta, ack: PublishingAck) {
        let id = ack.subscription;
        let offset = ack.lease.offset;
        let Some(sub) = self.subscriptions.get(&id).filter(|sub| sub.is_queue()) else {
            return;
        };
        let is_stored = self.topics.get(&sub.topic).is_some_and(|topic| offset.0 < topic.next);
        if let Some(run) = sub.leases.get(offset.0).copied() {
            let delivery = Delivery(run.delivery);
            let acked = AckRun { offset, delivery, run: 1 };
            self.applying.acting_consumer = sub.leases.taker_of(&run).map(Into::into);
            self.ack_run(at, id, run.session, &acked, 0, &mut Vec::new());
            self.applying.acting_consumer = None;
        } else if is_stored && !sub.is_finished(offset.0) {
            self.finish_unfinished(id, offset.0);
        }
        self.dirty.mark(dirty::leases(id, 0));
        self.dirty.mark(dirty::sessions(id, 0));
        self.wake(id);
    }
}
