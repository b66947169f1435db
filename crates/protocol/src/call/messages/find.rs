//! The call that searches the stored messages of one topic or of all, and tells what has become of each match.

use bytes::Bytes;

use super::explain::Explanation;
use super::selection::Selection;
use crate::basics::error::{ErrorCode, WireError};
use crate::basics::ids::{Offset, Timestamp};
use crate::basics::limits::{IDEMPOTENCY_KEY_BYTES_MAX, KEY_BYTES_MAX};
use crate::content::message::MessageView;
use crate::settings::filter::Filter;
use crate::wire::fields::tagged;

tagged! {
    /// Conditions that must all hold for a stored message, finished or not. The default finds every message.
    #[non_exhaustive]
    pub struct MessageQuery {
        /// Without it, every topic that the token may read is searched.
        1 => topic: Option<String>,
        /// The whole key.
        2 => key: Option<Bytes>,
        /// The whole idempotency key or unique key.
        3 => idempotency_key: Option<Bytes>,
        /// Only its filter and its text to search for may be set.
        4 => selection: Selection,
        /// The UUID that HTTP and SQS clients see. The broker looks it up without a scan.
        5 => id: Option<String>,
    }
}

tagged! {
    /// Lists the matches of a query, newest first. The broker keeps no state between pages.
    pub struct FindMessages {
        1 => query: MessageQuery,
        /// The `next` of the previous page.
        2 => from: Option<String>,
        /// From 1 to 1,000.
        3 => limit: u32,
    }
}

tagged! {
    /// The reply to [`FindMessages`]. The search is limited in time, so it may be short or empty although more follow.
    #[non_exhaustive]
    pub struct FoundPage {
        1 => messages: Vec<FoundMessage>,
        /// Where the next page starts, unless this is the last one. It stays valid across restarts and failovers.
        2 => next: Option<String>,
        /// The number of messages that were examined for this page.
        3 => examined: u64,
        /// About how many are still to be examined.
        4 => remaining: u64,
    }
}

tagged! {
    /// A message that matches a query.
    #[non_exhaustive]
    pub struct FoundMessage {
        1 => topic: String,
        2 => offset: Offset,
        3 => published_at: Timestamp,
        /// The encoded message. Parse it with [`MessageView::split`].
        4 => message: Bytes,
        /// The first 50 queue subscriptions that it has entered, by name.
        5 => subscriptions: Vec<Fate>,
        /// The number of further ones.
        6 => more_subscriptions: u32,
        /// The UUID that consumers see.
        7 => id: String,
    }
}

tagged! {
    /// The state and the history of a message in one subscription.
    #[non_exhaustive]
    pub struct Fate {
        1 => subscription: String,
        2 => explanation: Explanation,
    }
}

impl MessageQuery {
    /// Returns the query without conditions.
    #[must_use]
    pub fn all() -> Self {
        Self::default()
    }

    /// Searches only this topic.
    #[must_use]
    pub fn topic(mut self, topic: impl Into<String>) -> Self {
        self.topic = Some(topic.into());
        self
    }

    /// Finds the message with this ID.
    #[must_use]
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.id = Some(id.into());
        self
    }

    /// Finds the messages with this key.
    #[must_use]
    pub fn key(mut self, key: impl Into<Bytes>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Finds the messages with this idempotency key or unique key.
    #[must_use]
    pub fn idempotency_key(mut self, key: impl Into<Bytes>) -> Self {
        self.idempotency_key = Some(key.into());
        self
    }

    /// Finds messages by their headers.
    #[must_use]
    pub fn filter(mut self, filter: Filter) -> Self {
        self.selection.filter = filter;
        self
    }

    /// Finds messages by text within the key, a header or the payload.
    #[must_use]
    pub fn search(mut self, text: impl Into<String>) -> Self {
        self.selection.search = Some(text.into());
        self
    }

    /// Checks the conditions.
    ///
    /// # Errors
    /// Fails if no message could have one of the keys, or if a condition concerns a single subscription.
    pub fn check(&self) -> Result<(), WireError> {
        let keys = [
            ("key", &self.key, KEY_BYTES_MAX),
            ("idempotency key", &self.idempotency_key, IDEMPOTENCY_KEY_BYTES_MAX),
        ];
        for (name, key, max) in keys {
            let bytes = key.as_ref().map(Bytes::len);
            if let Some(bytes) = bytes.filter(|bytes| !(1..=max).contains(bytes)) {
                let text =
                    format!("the {name} to find has {bytes} bytes, but must have 1 to {max}");
                return Err(WireError::new(ErrorCode::Malformed, text));
            }
        }
        let selection = &self.selection;
        if selection.state.is_some() || selection.reason.is_some() || selection.tests_failure() {
            let text = "a state or a failure belongs to one subscription; list its messages or dead letters instead";
            return Err(WireError::new(ErrorCode::Malformed, text));
        }
        if selection.tests_time() {
            let text =
                "a search takes no times; list a subscription's messages or dead letters instead";
            return Err(WireError::new(ErrorCode::Malformed, text));
        }
        if !selection.offsets.is_empty() {
            let text = "a search takes no offsets; read the messages at those offsets instead";
            return Err(WireError::new(ErrorCode::Malformed, text));
        }
        selection.check()
    }

    /// Returns whether the conditions on the message's bytes hold.
    #[must_use]
    pub fn matches(&self, message: &MessageView<'_>) -> bool {
        let has_claimed = |wanted| message.idempotency_key().map(|key| key.bytes) == Some(wanted);
        self.key.as_deref().is_none_or(|key| key == message.key())
            && self.idempotency_key.as_deref().is_none_or(has_claimed)
            && self.selection.matches_content(message)
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::{Message, Sequence};

    #[test]
    fn keys_are_compared_whole_and_all_conditions_must_hold() {
        let message = Message {
            key: "order-47".into(),
            ..Message::new("Two books").with_unique_key("pay-47")
        };
        let mut bytes = BytesMut::new();
        message.encode(Sequence(1), &mut bytes);
        let (view, _) = MessageView::split(&bytes).unwrap();
        let all = MessageQuery::all;
        let found = all().key("order-47").idempotency_key("pay-47");
        assert!(found.clone().search("BOOKS").matches(&view));
        assert!(!found.search("pens").matches(&view));
        assert!(!all().key("order-4").matches(&view));
        assert!(!all().idempotency_key("order-47").matches(&view));
    }

    #[test]
    fn impossible_keys_and_conditions_of_one_subscription_are_refused() {
        let mut by_code = MessageQuery::all();
        by_code.selection.code = Some(5);
        let too_long = MessageQuery::all().idempotency_key(vec![b'k'; 201]);
        for query in [MessageQuery::all().key(""), too_long, by_code] {
            assert!(query.check().is_err(), "{query:?}");
        }
        assert!(MessageQuery::all().key("k").search("s").check().is_ok());
    }
}
