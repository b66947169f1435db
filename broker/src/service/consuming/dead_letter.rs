//! Describes why a message became a dead letter, as `mp-dead-*` headers or as a listing entry.
//!
//! The description is built on each read, from the dead letter's state and from the log record that made it dead. The
//! stored message is never modified. Consumers see the error texts in this file as header values, so keep them stable.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use millpond_protocol::call::{WORKER_LOST_ERROR, compared_error};
use millpond_protocol::control::{DeadLetterView, DeadReason, HistoryView, Outcome, cut_reason};
use millpond_protocol::limits::HISTORY_MAX;
use millpond_protocol::message::put_header;
use millpond_protocol::{Offset, SubscriptionId, Timestamp};
use millpond_queue::{
    DeadLetter, Expired, FailureKind, HistoryItem, Overdue, Record, RecordId, SettleEntry,
    operator_error,
};
use millpond_wal::RecordBytes;
use millpond_wal::storage::DirStorage;

use crate::bodies::{Bodies, Run};
use crate::shard::io::BodyRef;

/// A dead letter's final error, and the failures that led to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FailureDetails {
    pub code: u32,
    pub text: String,
    pub history: Vec<HistoryItem>,
}

/// Reads the record that made a message dead. If that fails, the returned text says so and the history is empty.
pub async fn read_failure(bodies: &Bodies<DirStorage>, letter: &DeadLetter) -> FailureDetails {
    FailureReader::new(bodies).read(letter, |_| None).await
}

/// Reads the failures of a series of dead letters. One record often made thousands of them dead, so each read of it also
/// serves the next few.
pub struct FailureReader<'a> {
    bodies: &'a Bodies<DirStorage>,
    /// The failures of the next dead letters, each with its origin. At most about [`AHEAD_BYTES_MAX`].
    ahead: VecDeque<((RecordId, SubscriptionId, Offset), FailureDetails)>,
}

impl<'a> FailureReader<'a> {
    pub fn new(bodies: &'a Bodies<DirStorage>) -> Self {
        let ahead = VecDeque::new();
        Self { bodies, ahead }
    }

    /// Returns the headers that the broker adds to a referenced message: those of a dead letter, or none. `body` is empty
    /// if the message could not be read. `following(n)` is the reference of the `n`th message that will be read next.
    pub async fn extra_headers<'b>(
        &mut self,
        reference: &BodyRef,
        body: &[Run],
        following: impl Fn(usize) -> Option<&'b BodyRef>,
    ) -> Bytes {
        let Some(letter) = &reference.letter else {
            return Bytes::new();
        };
        let following = |nth| following(nth)?.letter.as_ref();
        let failure = self.read(letter, following).await;
        headers(letter, &failure, body.first().map(|run| run.stamp))
    }

    /// Like [`read_failure`]. `following(n)` is the `n`th dead letter that will be read next.
    pub async fn read<'b>(
        &mut self,
        letter: &DeadLetter,
        following: impl Fn(usize) -> Option<&'b DeadLetter>,
    ) -> FailureDetails {
        // One record can make a message dead in several subscriptions, with different failures.
        let key = |it: &DeadLetter| (it.place, it.subscription_id, it.source_offset);
        // A search passes over some of the dead letters that it has announced.
        while let Some((of, failure)) = self.ahead.pop_front() {
            if of == key(letter) {
                return failure;
            }
        }
        let RecordBytes { kind, stamp, body } = match self.bodies.record(letter.place).await {
            Ok(record) => record,
            Err(error) => return unreadable(&error),
        };
        let record = match Record::decode(kind, &body) {
            Ok(record) => record,
            Err(error) => return unreadable(&error),
        };
        let failure_of = |letter: &DeadLetter| {
            let mut failure = from_record(&record, Timestamp(stamp), letter);
            // The record lacks an error that cost no attempt, and one that an operator's rejection has kept.
            if (letter.code.is_none() || matches!(record.unnamed(), Record::Edit(_)))
                && letter.outage_failures().is_some()
                && let Some((code, text)) = letter.last_error()
            {
                failure.code = code;
                failure.text = text.to_string();
            }
            with_default_text(failure, letter)
        };
        let mut bytes = 0;
        for next in (0..).map_while(following) {
            if next.place != letter.place || bytes >= AHEAD_BYTES_MAX {
                break;
            }
            let failure = failure_of(next);
            let names = failure.history.iter().map(|item| item.consumer.len());
            bytes += FIXED_BYTES * (1 + failure.history.len())
                + failure.text.len()
                + names.sum::<usize>();
            self.ahead.push_back((key(next), failure));
        }
        failure_of(letter)
    }
}

/// Returns the error text of each item in a dead letter's history.
pub(in crate::service) fn attempt_errors(
    letter: &DeadLetter,
    failure: &FailureDetails,
) -> Vec<String> {
    let mut errors = vec![String::new(); most_recent(&failure.history).len()];
    // Both lists end with the final failure, but a dead letter from an older version has no texts.
    for (error, text) in errors.iter_mut().rev().zip(letter.errors.iter().rev()) {
        error.push_str(text);
    }
    // An outage error that has followed the history is no part of it.
    let is_in_history = letter.code.is_some() || letter.errors.is_empty();
    if let Some(last) = errors.last_mut().filter(|_| is_in_history) {
        compared_error(&failure.text).clone_into(last);
    }
    errors
}

fn unreadable(error: &dyn std::fmt::Display) -> FailureDetails {
    FailureDetails {
        text: format!("(the record of the last settlement cannot be read: {error})"),
        ..FailureDetails::default()
    }
}

fn from_record(record: &Record<'_>, timestamp: Timestamp, letter: &DeadLetter) -> FailureDetails {
    let offset = letter.source_offset;
    match record.unnamed() {
        Record::Settle { items, .. } => from_settlements(items, offset, timestamp),
        Record::SettleGroups(record) => {
            let own = record.leases().filter(|(lease, _)| lease.offset == offset);
            let items: Vec<_> = own.map(|(lease, group)| group.entry(lease)).collect();
            from_settlements(&items, offset, timestamp)
        }
        Record::SettleTaken(record) => {
            let own = record.items.iter().filter(|item| item.lease.offset == offset);
            let items: Vec<_> = own.filter_map(|item| item.as_entry()).collect();
            from_settlements(&items, offset, timestamp)
        }
        Record::Expire(Expired::Processing { items, .. }) => {
            from_overdue(items, offset, "the handler took longer than the processing timeout")
        }
        Record::TimedOut(record)
            if record.failed.iter().any(|item| item.lease.offset == offset) =>
        {
            from_overdue(&record.failed, offset, "its lease ran out before it was settled")
        }
        Record::Expire(Expired::Ttl { .. } | Expired::TopicTtl { .. }) => {
            from_text("its time to live was over")
        }
        Record::Expire(Expired::MaxAge { .. }) => {
            from_text("it became older than the subscription's max age")
        }
        // The record's history belongs to the one message that was charged with the failure.
        Record::SessionEnd { story: Some(failure), .. } if letter.failures > 0 => FailureDetails {
            text: "its consumer's connection was lost and did not come back".to_owned(),
            code: 0,
            history: failure.history.clone(),
        },
        Record::Edit(record) => {
            let item = record.items().iter().find(|item| item.offset == offset);
            let history = item.map(|item| item.history.clone()).unwrap_or_default();
            let (code, text) = history
                .last()
                .map(|last| (last.code, operator_error(&last.consumer)))
                .unwrap_or_default();
            FailureDetails { code, text, history }
        }
        Record::Groups(_) => from_parts(letter, timestamp),
        Record::Damaged { .. } => from_text("its bytes are damaged on disk"),
        Record::Trim { .. } => from_text("the topic reached its limit"),
        _ => FailureDetails::default(),
    }
}

/// Describes a follow-up that has died of its parts. Its record names nothing, so the text is the dead letter's own.
fn from_parts(letter: &DeadLetter, timestamp: Timestamp) -> FailureDetails {
    let (code, text) = letter.last_error().unwrap_or_default();
    let judgement = HistoryItem {
        at: timestamp,
        duration_ms: 0,
        consumer: String::new(),
        outcome: FailureKind::Reject,
        code,
    };
    FailureDetails { code, text: text.to_string(), history: vec![judgement] }
}

fn from_settlements(items: &[SettleEntry], offset: Offset, timestamp: Timestamp) -> FailureDetails {
    let item = final_settlement(items, offset);
    item.map(|item| from_settlement(item, timestamp)).unwrap_or_default()
}

fn from_overdue(items: &[Overdue], offset: Offset, text: &str) -> FailureDetails {
    let mut failure = from_text(text);
    if let Some(item) = items.iter().find(|item| item.lease.offset == offset) {
        failure.history.clone_from(&item.story.history);
        if item.story.is_worker_lost()
            && let Some(last) = failure.history.last_mut()
        {
            last.outcome = FailureKind::ProcessingTimeout;
            WORKER_LOST_ERROR.clone_into(&mut failure.text);
        }
    }
    failure
}

/// Supplies a text for a message that reached its delivery limit through a release, which carries no reason.
fn with_default_text(failure: FailureDetails, letter: &DeadLetter) -> FailureDetails {
    if failure.text.is_empty() && letter.reason == DeadReason::MaxDeliveries {
        let text = "it was handed out too often without being finished".to_owned();
        return FailureDetails { text, ..failure };
    }
    failure
}

/// Finds the settlement that counted for `offset`.
///
/// After a redelivery, one record may settle both deliveries. Only the later delivery counts, and only its first
/// settlement.
fn final_settlement(items: &[SettleEntry], offset: Offset) -> Option<&SettleEntry> {
    let matches_offset = |item: &&SettleEntry| item.lease.offset == offset;
    // `max_by_key` returns the last of equal items, so iterating backwards yields the first.
    let backwards = items.iter().rev().filter(matches_offset);
    backwards.max_by_key(|item| item.lease.delivery)
}

/// Describes a settlement. It is the last entry of its own history, and takes its time from the record's timestamp.
fn from_settlement(item: &SettleEntry, timestamp: Timestamp) -> FailureDetails {
    let (code, text) = match &item.outcome {
        Outcome::Nack { code, reason, .. } | Outcome::Reject { code, reason, .. } => {
            (*code, reason.clone())
        }
        Outcome::Release { .. } | Outcome::Extend => (0, String::new()),
    };
    let mut history = item.history.clone();
    if let Some(last) = history.last_mut() {
        last.at = timestamp;
        last.duration_ms = item.begun_at.map_or(0, |started| timestamp.ms_since(started));
    }
    FailureDetails { code, text, history }
}

fn from_text(text: &str) -> FailureDetails {
    FailureDetails { text: text.to_owned(), ..FailureDetails::default() }
}

/// Encodes the `mp-dead-*` headers in the message header layout, in at most `EXTRA_BYTES_MAX` bytes. `published_at` is
/// `None` if the body is corrupt.
pub(in crate::service) fn headers(
    letter: &DeadLetter,
    failure: &FailureDetails,
    published_at: Option<Timestamp>,
) -> Bytes {
    let mut out = BytesMut::new();
    let mut put = |name: &str, value: String| put_header(&mut out, name, value.as_bytes());
    put("mp-dead-reason", letter.reason.as_str().to_owned());
    put("mp-dead-error-code", failure.code.to_string());
    put("mp-dead-error", cut_reason(failure.text.clone()));
    put("mp-dead-topic", letter.source_topic.to_string());
    put("mp-dead-offset", letter.source_offset.to_string());
    put("mp-dead-subscription", letter.subscription.to_string());
    put("mp-dead-failures", letter.failures.to_string());
    put("mp-dead-deliveries", letter.deliveries.to_string());
    put("mp-dead-releases", letter.releases.to_string());
    put("mp-dead-redrives", letter.redrives.to_string());
    if let Some(at) = published_at {
        put("mp-dead-published-at", at.to_string());
    }
    if let Some(at) = letter.first_attempt_at {
        put("mp-dead-first-attempt-at", at.to_string());
    }
    put("mp-dead-dead-at", letter.dead_at.to_string());
    put("mp-dead-consumer", consumer(failure));
    put("mp-dead-history", history_text(&failure.history));
    out.freeze()
}

/// Formats one line per failure, with tab-separated fields: time in µs, duration in ms, consumer, outcome and code.
fn history_text(history: &[HistoryItem]) -> String {
    let mut out = String::new();
    for item in most_recent(history) {
        let HistoryItem { at, duration_ms, consumer, outcome, code } = item;
        out.push_str(&format!("{at}\t{duration_ms}\t{consumer}\t{}\t{code}\n", outcome.as_str()));
    }
    out
}

fn most_recent(history: &[HistoryItem]) -> &[HistoryItem] {
    &history[history.len().saturating_sub(HISTORY_MAX)..]
}

fn consumer(failure: &FailureDetails) -> String {
    failure.history.last().map(|item| item.consumer.clone()).unwrap_or_default()
}

/// Builds a dead letter's entry in a listing.
#[must_use]
pub fn view(
    offset: Offset,
    letter: &DeadLetter,
    failure: FailureDetails,
    body: Option<&Run>,
) -> DeadLetterView {
    let history = most_recent(&failure.history).iter().map(|item| HistoryView {
        at: item.at,
        duration_ms: item.duration_ms,
        consumer: item.consumer.clone(),
        outcome: item.outcome.as_str().to_owned(),
        code: item.code,
    });
    DeadLetterView {
        offset,
        source_topic: letter.source_topic.to_string(),
        source_offset: letter.source_offset,
        subscription: letter.subscription.to_string(),
        reason: letter.reason,
        error_code: failure.code,
        failures: letter.failures,
        deliveries: letter.deliveries,
        releases: letter.releases,
        redrives: letter.redrives,
        published_at: body.map_or(Timestamp(0), |run| run.stamp),
        first_attempt_at: letter.first_attempt_at,
        dead_at: letter.dead_at,
        consumer: consumer(&failure),
        history: history.collect(),
        error: cut_reason(failure.text),
        // Copied, so that a page does not keep whole records in memory.
        message: body.map(|run| Bytes::copy_from_slice(&run.messages)).unwrap_or_default(),
    }
}

/// Estimates the encoded size of a listing entry.
#[must_use]
pub fn view_bytes(view: &DeadLetterView) -> usize {
    let names = view.source_topic.len() + view.subscription.len() + view.consumer.len();
    let item_bytes = |item: &HistoryView| item.consumer.len() + item.outcome.len() + FIXED_BYTES;
    let history: usize = view.history.iter().map(item_bytes).sum();
    FIXED_BYTES + names + view.error.len() + history + view.message.len()
}

/// An upper bound on the numeric fields of a listing entry, or of one history item.
const FIXED_BYTES: usize = 128;
/// The limit on failures that are read ahead. It is the size of the smallest deliver frame, which they become part of.
const AHEAD_BYTES_MAX: usize = 32 << 10;

#[cfg(test)]
mod tests {
    use millpond_protocol::Delivery;
    use millpond_protocol::control::{LeaseName, RejectKind};

    use super::*;

    #[test]
    fn the_first_settlement_of_the_last_delivery_counts() {
        let rejected = |offset, delivery, code| SettleEntry {
            lease: LeaseName { offset: Offset(offset), delivery: Delivery(delivery) },
            outcome: Outcome::Reject { kind: RejectKind::Rejected, code, reason: String::new() },
            begun_at: None,
            history: Vec::new(),
        };
        let items = [(7, 1, 1), (7, 2, 2), (7, 2, 3), (8, 3, 4)];
        let items = items.map(|(offset, delivery, code)| rejected(offset, delivery, code));
        assert_eq!(final_settlement(&items, Offset(7)), Some(&items[1]));
        assert_eq!(final_settlement(&items, Offset(9)), None);
    }
}
