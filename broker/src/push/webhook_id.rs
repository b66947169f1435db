//! Builds the `webhook-id`, by which a receiver recognizes a repeated request.
//!
//! It starts with the message's ID and the subscription's name, which do not tell these apart:
//!
//! - two messages with the same offset, after a copy of the data directory has been put back;
//! - two dead letters of the same message, in one dead-letter topic;
//! - a message, and an operator's request to run it again or to replay it.
//!
//! So a hash of the time of publishing, the dead letter's offset and the time of the earlier run follows. A message from
//! before feature level 3 has none unless it runs again at that level, because an older version may already have pushed it.

use millpond_protocol::Timestamp;
use xxhash_rust::xxh3::xxh3_64;

use crate::service::consuming::take::TakenMessage;

pub(super) fn of(message: &TakenMessage, subscription: &str, causes_since: Timestamp) -> String {
    let id = message.id;
    let rerun_of = message.flags.rerun_of;
    let letter = message.source.as_ref().map(|_| message.offset.0 + 1);
    if rerun_of.is_none() && message.published_at < causes_since {
        return format!("{id}_{subscription}");
    }
    let parts = [message.published_at.0, letter.unwrap_or(0), rerun_of.map_or(0, |at| at.0)];
    let hash = xxh3_64(parts.map(u64::to_le_bytes).as_flattened());
    format!("{id}_{subscription}_{:012x}", hash >> 16)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use millpond_protocol::{Offset, TopicId};

    use super::*;
    use crate::service::message_id::MessageId;

    fn id(change: fn(&mut TakenMessage)) -> String {
        let mut message = TakenMessage {
            delivery: Default::default(),
            offset: Offset(7),
            attempt: 1,
            receives: 1,
            flags: Default::default(),
            first_received_at: Timestamp(300),
            published_at: Timestamp(200),
            id: MessageId::new(&[0; 16], TopicId(1), Offset(7)),
            receipt: crate::service::consuming::take::ReceiptText::of(&[]),
            message: Default::default(),
            extra: Default::default(),
            saved: None,
            source: None,
            group: None,
        };
        change(&mut message);
        of(&message, "billing", Timestamp(100))
    }

    #[test]
    fn only_a_repeated_request_has_the_same_id() {
        let released = "00000000-0000-8001-8000-000000000007_billing";
        assert_eq!(id(|message| message.published_at = Timestamp(99)), released);
        assert_eq!(id(|message| (message.attempt, message.receives) = (2, 3)), id(|_| {}));
        let ids = BTreeSet::from([
            id(|_| {}),
            id(|message| message.published_at = Timestamp(201)),
            id(|message| message.flags.rerun_of = Some(Timestamp(400))),
            id(|message| message.flags.rerun_of = Some(Timestamp(500))),
            id(|message| message.source = Some(("t".into(), "a".into()))),
            id(|message| {
                (message.source, message.offset) = (Some(("t".into(), "b".into())), Offset(8))
            }),
        ]);
        assert_eq!(ids.len(), 6);
        assert!(ids.iter().all(|id| id.starts_with(&format!("{released}_"))));
    }
}
