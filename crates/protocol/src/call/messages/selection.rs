//! Selections: the conditions by which messages and dead letters are listed, counted and changed.

use std::time::Duration;

use super::counted::Counted;
use super::error_shape::error_shape;
use super::text_search::{contains, contains_escaped, header_contains, payload_contains};
use crate::basics::error::{ErrorCode, WireError};
use crate::basics::error_text::compared_error;
use crate::basics::ids::{Offset, Timestamp};
use crate::basics::limits::{EDIT_OFFSETS_MAX, SEARCH_TEXT_BYTES_MAX, SEARCHED_PAYLOAD_BYTES_MAX};
use crate::content::message::MessageView;
use crate::settings::filter::Filter;
use crate::wire::control::{DeadFilter, DeadReason};
use crate::wire::fields::{named, tagged};

named! {
    /// The state of an unfinished message.
    pub enum PendingState {
        /// It is not due yet, and has not failed.
        Delayed = "delayed",
        /// It has failed, and its retry is not due yet.
        Retrying = "retrying",
        /// It is due, and waits for a consumer.
        Ready = "ready",
        /// A consumer holds it.
        Leased = "leased",
    }
}

tagged! {
    /// Conditions that must all hold for a message or a dead letter. The default selects all.
    #[non_exhaustive]
    pub struct Selection {
        /// For the messages of a subscription only.
        1 => state: Option<PendingState>,
        /// For dead letters only.
        2 => reason: Option<DeadReason>,
        /// The code of the last failure.
        3 => code: Option<u32>,
        /// The error text of the last failure. Its first 256 bytes are compared.
        4 => error: Option<String>,
        /// Text within those bytes, in any letter case.
        5 => error_contains: Option<String>,
        6 => filter: Filter,
        /// Text within the key, a header or the first 256 KiB of the payload, in any letter case. JSON is also searched
        /// as it would be written with other spacing.
        7 => search: Option<String>,
        /// An error text or a [shape](crate::call::error_shape). The last failure's text must have the same shape.
        8 => error_shape: Option<String>,
        /// Only these offsets, at most 1,000. Empty matches every offset.
        9 => offsets: Vec<Offset>,
        /// Only the unfinished jobs that have been failing for at least this many milliseconds.
        10 => failing_for_ms: Option<u64>,
        /// Only the dead letters that died, or the unfinished messages that were published, at or after this time.
        11 => since: Option<Timestamp>,
        /// Only those that did so before this time.
        12 => until: Option<Timestamp>,
        /// Only those that a count has found.
        13 => counted: Option<Counted>,
    }
}

impl Selection {
    /// Returns the selection without conditions.
    #[must_use]
    pub fn all() -> Self {
        Self::default()
    }

    /// Selects the messages in this state.
    #[must_use]
    pub fn state(mut self, state: PendingState) -> Self {
        self.state = Some(state);
        self
    }

    /// Selects the dead letters with this reason.
    #[must_use]
    pub fn reason(mut self, reason: DeadReason) -> Self {
        self.reason = Some(reason);
        self
    }

    /// Selects by the code of the last failure.
    #[must_use]
    pub fn code(mut self, code: u32) -> Self {
        self.code = Some(code);
        self
    }

    /// Selects by the whole error text of the last failure.
    #[must_use]
    pub fn error(mut self, text: impl Into<String>) -> Self {
        self.error = Some(text.into());
        self
    }

    /// Selects by a part of the error text of the last failure.
    #[must_use]
    pub fn error_contains(mut self, text: impl Into<String>) -> Self {
        self.error_contains = Some(text.into());
        self
    }

    /// Selects the errors that differ from this one only in IDs, numbers and addresses.
    #[must_use]
    pub fn error_shape(mut self, text: impl Into<String>) -> Self {
        self.error_shape = Some(text.into());
        self
    }

    /// Selects the unfinished jobs that have been failing for at least this long.
    #[must_use]
    pub fn failing_for(mut self, time: Duration) -> Self {
        self.failing_for_ms = Some(time.as_millis().try_into().unwrap_or(u64::MAX));
        self
    }

    /// Selects the dead letters that died, or the unfinished messages that were published, at or after this time.
    #[must_use]
    pub fn since(mut self, time: Timestamp) -> Self {
        self.since = Some(time);
        self
    }

    /// Selects the dead letters that died, or the unfinished messages that were published, before this time.
    #[must_use]
    pub fn until(mut self, time: Timestamp) -> Self {
        self.until = Some(time);
        self
    }

    /// Selects by key and headers.
    #[must_use]
    pub fn filter(mut self, filter: Filter) -> Self {
        self.filter = filter;
        self
    }

    /// Selects by text within the key, a header or the payload.
    #[must_use]
    pub fn search(mut self, text: impl Into<String>) -> Self {
        self.search = Some(text.into());
        self
    }

    /// Selects only these offsets, at most 1,000. An empty list selects nothing.
    #[must_use]
    pub fn only_offsets(mut self, offsets: impl IntoIterator<Item = Offset>) -> Self {
        self.offsets = offsets.into_iter().collect();
        if self.offsets.is_empty() {
            // The broker takes an empty list as no condition. No message ever has this offset.
            self.offsets.push(Offset(u64::MAX));
        }
        self
    }

    /// Returns the conditions of a filter, which leaves out its limit.
    #[must_use]
    pub fn of_dead_filter(filter: &DeadFilter) -> Self {
        Self { reason: filter.reason, offsets: filter.offsets.clone(), ..Self::all() }
    }

    /// Returns the selection as a filter of protocol 1, if that can express it.
    #[must_use]
    pub fn to_dead_filter(&self, limit: Option<u64>) -> Option<DeadFilter> {
        let filter = DeadFilter { offsets: self.offsets.clone(), reason: self.reason, limit };
        (Self::of_dead_filter(&filter) == *self).then_some(filter)
    }

    /// Checks the lengths of the texts and of the list of offsets.
    ///
    /// # Errors
    /// Fails if one is too long. An empty text to search for is refused too, because it would match everything.
    pub fn check(&self) -> Result<(), WireError> {
        let count = self.offsets.len();
        if count > EDIT_OFFSETS_MAX {
            let text = format!(
                "the selection has {count} offsets, but may have at most {EDIT_OFFSETS_MAX} offsets; select fewer at a time"
            );
            return Err(WireError::new(ErrorCode::TooLarge, text));
        }
        let texts = [&self.error, &self.error_contains, &self.error_shape, &self.search];
        let longest = texts.into_iter().flatten().map(String::len).max();
        if let Some(bytes) = longest.filter(|bytes| *bytes > SEARCH_TEXT_BYTES_MAX) {
            let text = format!(
                "a text to match has {bytes} bytes, but the limit is {SEARCH_TEXT_BYTES_MAX}; shorten it"
            );
            return Err(WireError::new(ErrorCode::TooLarge, text));
        }
        let mut searched = [&self.error_contains, &self.search].into_iter().flatten();
        if searched.any(String::is_empty) {
            let text = "the text to search for is empty; leave it out to match everything";
            return Err(WireError::new(ErrorCode::Malformed, text));
        }
        Ok(())
    }

    /// Returns whether it has a condition on the last failure.
    #[must_use]
    pub fn tests_failure(&self) -> bool {
        self.code.is_some()
            || self.error.is_some()
            || self.error_contains.is_some()
            || self.error_shape.is_some()
    }

    /// Returns whether it has a condition on the message's bytes.
    #[must_use]
    pub fn tests_content(&self) -> bool {
        !self.filter.is_empty() || self.search.is_some()
    }

    /// Returns whether it has a condition on the time of a death or a publish.
    #[must_use]
    pub fn tests_time(&self) -> bool {
        self.since.is_some() || self.until.is_some()
    }

    /// Returns false if the selection is limited to a count that has not found this offset.
    #[must_use]
    pub fn admits(&self, offset: Offset) -> bool {
        self.counted.as_ref().is_none_or(|counted| counted.contains(offset))
    }

    /// Returns whether the conditions on that time hold.
    #[must_use]
    pub fn matches_time(&self, time: Timestamp) -> bool {
        self.since.is_none_or(|since| since <= time) && self.until.is_none_or(|until| time < until)
    }

    /// Returns whether the conditions on the last failure hold.
    #[must_use]
    pub fn matches_failure(&self, code: u32, error: &str) -> bool {
        let is_within = |text: &str| contains(error.as_bytes(), &text.to_lowercase());
        self.code.is_none_or(|wanted| wanted == code)
            && (self.error.as_deref())
                .is_none_or(|wanted| compared_error(wanted) == compared_error(error))
            && self.error_contains.as_deref().is_none_or(is_within)
            && (self.error_shape.as_deref())
                .is_none_or(|like| error_shape(like) == error_shape(error))
    }

    /// Returns whether the conditions on the message's bytes hold.
    #[must_use]
    pub fn matches_content(&self, message: &MessageView<'_>) -> bool {
        self.matches_content_with(message, &[])
    }

    /// Like [`matches_content`](Self::matches_content), for a message to which the broker adds the encoded headers
    /// `added`. The filter sees them. A search does not, or a topic's name would be found in each of its dead letters.
    #[must_use]
    pub fn matches_content_with(&self, message: &MessageView<'_>, added: &[u8]) -> bool {
        let is_found = |text: &str| {
            let text = text.to_lowercase();
            let payload = message.payload();
            let payload = &payload[..payload.len().min(SEARCHED_PAYLOAD_BYTES_MAX)];
            let mut headers = message.headers().flatten();
            headers.any(|(name, value)| header_contains(name, value, &text))
                || contains_escaped(message.key(), &text)
                || payload_contains(payload, &text)
        };
        self.filter.matches_with(message, added) && self.search.as_deref().is_none_or(is_found)
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::{Message, Sequence};

    #[test]
    fn an_error_is_compared_by_its_first_256_bytes() {
        let long = "é".repeat(200);
        let exact = Selection::all().error(long.clone());
        assert!(exact.matches_failure(0, &format!("{long} and more")));
        assert!(!exact.matches_failure(0, "é"));
        let part = Selection::all().code(5).error_contains("TIMED");
        assert!(part.matches_failure(5, "it timed out"));
        assert!(!part.matches_failure(6, "it timed out"));
        assert!(part.matches_failure(5, &format!("x{long} timed out")));
    }

    #[test]
    fn a_search_covers_key_headers_and_the_start_of_the_payload() {
        let padding = vec![0xff; SEARCHED_PAYLOAD_BYTES_MAX];
        let message = Message {
            key: "Key-1".into(),
            headers: vec![("tenant".into(), "ACME".into())],
            ..Message::new([b"\xffCaf\xc3\x89", &padding[..], b"tail"].concat())
        };
        let mut bytes = BytesMut::new();
        message.encode(Sequence(1), &mut bytes);
        let (view, _) = MessageView::split(&bytes).unwrap();
        let finds = |text: &str| Selection::all().search(text).matches_content(&view);
        assert!(finds("key-1") && finds("Tenant") && finds("acme") && finds("café"));
        assert!(!finds("tail"));
        assert!(Selection::all().search("").check().is_err());
        assert!(Selection::all().error("e".repeat(1_025)).check().is_err());
    }

    #[test]
    fn a_short_text_is_not_found_in_generated_headers() {
        let finds = |name: &str, value: &str, text: &str| {
            let mut message = Message::new("");
            let mut bytes = BytesMut::new();
            message.headers.push((name.into(), value.to_owned().into()));
            message.encode(Sequence(1), &mut bytes);
            let (view, _) = MessageView::split(&bytes).unwrap();
            Selection::all().search(text).matches_content(&view)
        };
        for (name, value) in [
            ("mp-idempotency-key", "9b1c0e52-7d3a-4716-8f20-5a6be1c9d044"),
            ("mp-idempotency-key", "9b1c0e527d3a47168f205a6be1c9d044"),
            ("traceparent", "00-9b1c0e527d3a47168f205a6be1c9d044-5a6be1c9d0449b1c-01"),
            ("mp-scheduled-for", "2026-01-31T09:30:00.471000Z"),
        ] {
            assert!(!finds(name, value, "471") && !finds(name, value, "e"), "{value}");
            assert!(finds(name, value, value) && finds("order", value, "471"), "{value}");
        }
        assert!(finds("mp-idempotency-key", "order-471", "471"));
        assert!(finds("sqs:OrderId:Number", "471", "471"));
    }
}
