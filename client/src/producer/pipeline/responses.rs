//! Matches the broker's acks and refusals to the batches in flight.

use std::time::{Duration, Instant};

use millpond_protocol::control::PublishRefused;
use millpond_protocol::hot::{AckKind, AckRow, PublishAck};
use millpond_protocol::{ErrorClass, ErrorCode, Sequence};

use super::super::batch::Accepted;
use super::{Pipeline, Pressure, Totals, Verdict};
use crate::backoff::retry_after;
use crate::completion::Wakeups;
use crate::error::Error;
use crate::limits::{COUNTED_BYTES_MIN, COUNTED_RECEIPTS, REFUSED_WAIT};

impl Pipeline {
    /// Applies an ack frame: new credit, results, and the broker's backpressure state.
    pub fn acked(&mut self, ack: &PublishAck, wakeups: &mut Wakeups) -> Result<(), String> {
        if let Some(credit) = &mut self.credit {
            credit.max_messages = credit.max_messages.max(ack.credit.max_messages);
            credit.max_bytes = credit.max_bytes.max(ack.credit.max_bytes);
        }
        self.counted_every = counted_every(self.pending);
        for row in &ack.rows {
            self.row(row, wakeups)?;
        }
        self.announced = ack
            .pressure
            .map(|reason| Pressure { reason, retry_after: retry_after(Some(ack.retry_after_ms)) });
        self.idle_since = None;
        self.recovered();
        Ok(())
    }

    /// Applies the refusal of the oldest frame in flight. None of its messages were stored.
    pub fn refused(
        &mut self,
        refused: &PublishRefused,
        now: Instant,
        wakeups: &mut Wakeups,
    ) -> Result<Verdict, String> {
        // 1. Responses arrive in order, so the refusal must match the oldest frame in flight.
        let Some(mut batch) = self.sent.pop_front() else {
            return Err("it refused a publish that was not sent".to_owned());
        };
        if batch.previous != refused.previous || batch.unresolved() != refused.count {
            self.sent.push_front(batch);
            return Err("it refused a publish out of order".to_owned());
        }
        let code = refused.error.code;
        let error = Error::from(refused.error.clone());
        // 2. Start or continue a round of refusals, and rewind the chain to the broker's position.
        self.accepted = self.accepted.max(refused.last_accepted);
        let first_of_round = !self.recovering;
        self.recovering = true;
        self.tip = refused.last_accepted;
        // 3. Decide whether and when to resend the batch.
        let verdict = match (code, code.class()) {
            (ErrorCode::SequenceGap, _) => {
                // This normally just follows an earlier refusal. If whole rounds start with it, avoid a busy loop.
                if first_of_round && self.refused_rounds > 0 {
                    self.hold(REFUSED_WAIT, now);
                }
                Verdict::Continue
            }
            (_, ErrorClass::Backpressure | ErrorClass::Retriable) => {
                self.hold(retry_after(refused.error.retry_after_ms), now);
                if code == ErrorCode::BacklogLimit {
                    // The topic may never have space for this many messages at once.
                    self.frame_messages = u64::from(batch.unresolved() / 2).max(1);
                }
                self.last_refusal = Some(error);
                Verdict::Continue
            }
            (ErrorCode::ProducerStateExpired | ErrorCode::UnknownTopic, _) => {
                // Stop sending on this stream. The frames in flight will be refused too, and then the producer reopens.
                self.credit = None;
                Verdict::Continue
            }
            (_, ErrorClass::Ambiguous) => Verdict::Reopen,
            (_, ErrorClass::HandleFatal) => Verdict::Fatal(error),
            // Messages with application sequences must fail in order. Resend this one after the earlier refused frame.
            _ if self.numbered && !first_of_round => Verdict::Continue,
            _ if batch.unresolved() == 1 => {
                // If a later message were stored, a corrected resend of this one would count as a duplicate.
                self.broken |= self.numbered;
                batch.finish(error, wakeups);
                self.dropped(&batch);
                Verdict::Continue
            }
            _ => {
                // The error is permanent, but does not say which message caused it. Resend them one by one.
                batch.send_singly = true;
                Verdict::Continue
            }
        };
        // 4. Set the unresolved messages aside. They are requeued when the last frame of the round has its response.
        self.queue_resend(batch);
        self.recovered();
        Ok(match verdict {
            Verdict::Continue if self.broken && self.sent.is_empty() => {
                Verdict::Fatal(Error::SequenceBroken)
            }
            Verdict::Continue if self.credit.is_none() && self.sent.is_empty() => Verdict::Reopen,
            verdict => verdict,
        })
    }

    fn row(&mut self, row: &AckRow, wakeups: &mut Wakeups) -> Result<(), String> {
        let mut left = row.count;
        let mut offset = row.offset;
        let mut last_complete = Sequence(0);
        // A row covers consecutive messages, and may span several batches or end inside one.
        while left > 0 {
            let Some(mut batch) = self.sent.pop_front() else {
                return Err("it acknowledged more than was sent".to_owned());
            };
            let count = left.min(batch.unresolved());
            // The broker sees this producer's own resend as a duplicate, but the application sent it only once.
            let ours = batch.in_doubt && batch.first > self.inherited;
            let accepted = Accepted {
                offset: (row.kind != AckKind::DuplicateUnknown).then_some(offset),
                duplicate: row.kind == AckKind::Repeat || row.kind != AckKind::Appended && !ours,
            };
            batch.resolve(count, Ok(accepted), wakeups);
            left -= count;
            offset.0 = offset.0.saturating_add(u64::from(count));
            if batch.unresolved() == 0 {
                last_complete = batch.last;
                self.pending.take(u64::from(batch.count), batch.bytes.len());
            } else {
                last_complete = Sequence(0);
                self.sent.push_front(batch);
            }
        }
        if last_complete != Sequence(0) && last_complete != row.last_sequence {
            return Err(format!(
                "it acknowledged sequence {} where {last_complete} was sent",
                row.last_sequence
            ));
        }
        self.accepted = self.accepted.max(row.last_sequence);
        self.frame_messages = self.frame_messages.saturating_mul(2);
        self.last_refusal = None;
        if self.recovering {
            self.tip = self.tip.max(self.accepted);
        } else {
            self.refused_rounds = 0;
        }
        Ok(())
    }

    fn hold(&mut self, wait: Duration, now: Instant) {
        let until = now + wait;
        self.hold_until = Some(self.hold_until.map_or(until, |at| at.max(until)));
    }

    /// Ends a round of refusals once no frame is in flight, and requeues the refused batches.
    fn recovered(&mut self) {
        if self.recovering && self.sent.is_empty() {
            self.recovering = false;
            self.refused_rounds += 1;
            self.requeue();
        }
    }
}

/// Returns how often a receipt should consume cooperative budget.
///
/// A task that sends a new message for each receipt should yield to the writer halfway through its window. One half is
/// then in transit while the other is being synced. Otherwise each stage would wait for the whole window.
fn counted_every(pending: Totals) -> u32 {
    if pending.bytes < COUNTED_BYTES_MIN {
        return 0;
    }
    u32::try_from(pending.messages / COUNTED_RECEIPTS).map_or(u32::MAX, |every| every.max(1))
}
