//! Overwrites the parts of a record that belong to removed messages, while other messages still need the record.
//!
//! The record keeps its length and its layout. It can still be decoded, but must never be applied again.

use millpond_protocol::control::Outcome;
use millpond_protocol::{MessageView, Offset, SubscriptionId};

use super::hot::split_trailer;
use crate::record::{LoggedSettlement, PUBLISH_FIXED_BYTES, Record, kind};

/// A message begins with its length, by which readers step over it.
const LENGTH_BYTES: usize = 4;

/// Zeroes the messages of a publish that `is_needed` refuses. It is called with their positions, in rising order.
/// Returns whether any byte has changed.
pub fn blank_messages(kind: u8, body: &mut [u8], mut is_needed: impl FnMut(u32) -> bool) -> bool {
    let has_messages = matches!(
        kind,
        kind::Publish
            | kind::Admitted
            | kind::Append
            | kind::Keyed
            | kind::AckAndPublish
            | kind::Group
    );
    let Some((publish, _)) = split_trailer(body).filter(|_| has_messages) else {
        return false;
    };
    let count = publish.count;
    let end = PUBLISH_FIXED_BYTES + publish.messages.len();
    let mut at = PUBLISH_FIXED_BYTES;
    let mut has_changed = false;
    for nth in 0..count {
        let Ok((message, _)) = MessageView::split(&body[at..end]) else {
            break;
        };
        let next = at + message.bytes().len();
        let content = &mut body[at + LENGTH_BYTES..next];
        if !is_needed(nth) && content.iter().any(|byte| *byte != 0) {
            content.fill(0);
            has_changed = true;
        }
        at = next;
    }
    has_changed
}

/// Replaces each error text of a record with spaces if `is_gone` holds for all the messages that it belongs to. That is
/// called for every message that still has a text. Returns whether any byte has changed.
pub fn blank_errors(
    kind: u8,
    body: &mut [u8],
    mut is_gone: impl FnMut(SubscriptionId, Offset) -> bool,
) -> bool {
    let has_errors =
        matches!(kind, kind::Settle | kind::SettleGroups | kind::SettleTaken | kind::Named);
    let Some(mut record) = has_errors.then(|| Record::decode(kind, body).ok()).flatten() else {
        return false;
    };
    let mut has_changed = false;
    let mut visit = |id, text: &mut String, offsets: &mut dyn Iterator<Item = Offset>| {
        if text.bytes().any(|byte| byte != b' ')
            && offsets.filter(|offset| !is_gone(id, *offset)).count() == 0
        {
            *text = " ".repeat(text.len());
            has_changed = true;
        }
    };
    let inner = match &mut record {
        Record::Named(named) => &mut named.record,
        other => other,
    };
    match inner {
        Record::Settle { subscription, items, .. } => {
            for item in items {
                if let Some(text) = text_of(&mut item.outcome) {
                    visit(*subscription, text, &mut [item.lease.offset].into_iter());
                }
            }
        }
        Record::SettleGroups(settled) => {
            for group in &mut settled.groups {
                let mut offsets = group.ranges.iter().flat_map(|range| {
                    (0..u64::from(range.count)).map(|nth| Offset(range.offset.0 + nth))
                });
                if let Some(text) = text_of(&mut group.outcome) {
                    visit(settled.subscription, text, &mut offsets);
                }
            }
        }
        Record::SettleTaken(settled) => {
            for item in &mut settled.items {
                if let LoggedSettlement::Nack { reason, .. }
                | LoggedSettlement::Reject { reason, .. } = &mut item.settlement
                {
                    let mut offsets = [item.lease.offset].into_iter();
                    visit(settled.subscription, reason, &mut offsets);
                }
            }
        }
        _ => {}
    }
    if !has_changed {
        return false;
    }
    let mut encoded = Vec::with_capacity(body.len());
    record.encode(&mut encoded);
    drop(record);
    let fits = encoded.len() == body.len();
    debug_assert!(fits, "a record has only one encoding");
    if fits {
        body.copy_from_slice(&encoded);
    }
    fits
}

fn text_of(outcome: &mut Outcome) -> Option<&mut String> {
    match outcome {
        Outcome::Nack { reason, .. } | Outcome::Reject { reason, .. } => Some(reason),
        Outcome::Release { .. } | Outcome::Extend => None,
    }
}
