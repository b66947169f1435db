//! Builder methods for [`Message`](crate::Message). They only set its public fields; limits are checked when the
//! message is sent.

use std::time::Duration;

use bytes::Bytes;

use super::{
    IDEMPOTENCY_KEY_HEADER, IdempotencyKey, MessageBuilder, PRIORITY_HEADER, UNIQUE_KEY_HEADER,
};

impl MessageBuilder {
    /// Creates a message whose payload is `value` serialized as JSON.
    ///
    /// # Errors
    /// Fails if `value` has no JSON form, for example a map whose keys are not strings or numbers.
    #[cfg(feature = "json")]
    pub fn json<T: serde::Serialize + ?Sized>(value: &T) -> Result<Self, serde_json::Error> {
        serde_json::to_vec(value).map(Self::new)
    }

    /// Sets the key, at most 1 KiB. Default: none.
    #[must_use]
    pub fn key(mut self, key: impl AsRef<[u8]>) -> Self {
        self.key = Bytes::copy_from_slice(key.as_ref());
        self
    }

    /// Appends a header. A message may have 256 headers and 64 KiB of them in total. Names may repeat, but must not
    /// start with `mp-`.
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl AsRef<[u8]>) -> Self {
        let value = Bytes::copy_from_slice(value.as_ref());
        self.headers.push((name.into(), value));
        self
    }

    /// Delays the first delivery, counted from when the broker stores the message. At most 366 days, rounded up to
    /// whole milliseconds. Default: no delay.
    #[must_use]
    pub fn delay(mut self, delay: Duration) -> Self {
        self.delay_ms = millis_rounded_up(delay);
        self
    }

    /// Sets the time to live, after which an unfinished message becomes a dead letter. It includes the
    /// [`delay`](Self::delay). From 1 ms to 30 days, rounded up to whole milliseconds. Default: the topic's.
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        // In the field, 0 means "use the default". A deadline that has just passed must not turn into no deadline.
        self.ttl_ms = millis_rounded_up(ttl).max(1);
        self
    }

    /// Sets the number of failed attempts after which the message becomes a dead letter. Default, and 0: the
    /// subscription's `max_attempts`.
    #[must_use]
    pub fn max_attempts(mut self, attempts: u16) -> Self {
        self.max_attempts = attempts;
        self
    }

    /// Sets the wait after the first failed attempt; a subscription whose backoff is a list ignores it. Rounded up to
    /// whole milliseconds and clamped to between 1 ms and about 49 days. Default: the subscription's.
    #[must_use]
    pub fn backoff_initial(mut self, wait: Duration) -> Self {
        self.backoff_initial_ms = u32::try_from(millis_rounded_up(wait).max(1)).unwrap_or(u32::MAX);
        self
    }

    /// Sets the priority, from 0 to 9. Subscriptions with priorities deliver higher ones first. Default: 4.
    #[must_use]
    pub fn with_priority(mut self, priority: u8) -> Self {
        self.headers.retain(|(name, _)| name != PRIORITY_HEADER);
        self.header(PRIORITY_HEADER, priority.to_string())
    }

    /// Sets an idempotency key of 1 to 200 bytes, in place of any earlier idempotency key or unique key.
    ///
    /// The first message with the key claims it for the topic's idempotency window, 1 hour by default. Until then a
    /// message with the same key is not stored, whoever sends it. Its receipt has the first message's offset, and
    /// `duplicate` set.
    #[must_use]
    pub fn with_idempotency_key(self, key: impl AsRef<[u8]>) -> Self {
        self.without_idempotency_key().header(IDEMPOTENCY_KEY_HEADER, key)
    }

    /// Like [`with_idempotency_key`](Self::with_idempotency_key), but the claim ends as soon as every queue subscription
    /// has finished the message. It lasts at most for the topic's unique max, 24 hours by default, after the message is
    /// first due.
    #[must_use]
    pub fn with_unique_key(self, key: impl AsRef<[u8]>) -> Self {
        self.without_idempotency_key().header(UNIQUE_KEY_HEADER, key)
    }

    /// Removes the idempotency key or unique key, for example from a copy of a message that must be stored again.
    #[must_use]
    pub fn without_idempotency_key(mut self) -> Self {
        self.headers
            .retain(|(name, value)| IdempotencyKey::of_header(name.as_bytes(), value).is_none());
        self
    }

    /// Returns the idempotency key or unique key.
    #[must_use]
    pub fn idempotency_key(&self) -> Option<IdempotencyKey<'_>> {
        let mut headers = self.headers.iter();
        headers.find_map(|(name, value)| IdempotencyKey::of_header(name.as_bytes(), value))
    }
}

pub(crate) fn millis_rounded_up(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Message, MessageError};

    #[test]
    fn each_builder_method_sets_its_field() {
        let message = Message::new("body")
            .key("k")
            .header("a", "1")
            .header("a", [2])
            .delay(Duration::from_secs(2))
            .ttl(Duration::from_secs(3))
            .max_attempts(4)
            .backoff_initial(Duration::from_millis(5));
        assert_eq!(message.key, "k");
        let header = |value: &'static [u8]| ("a".to_owned(), Bytes::from_static(value));
        assert_eq!(message.headers, [header(b"1"), header(&[2])]);
        assert_eq!((message.delay_ms, message.ttl_ms), (2_000, 3_000));
        assert_eq!((message.max_attempts, message.backoff_initial_ms), (4, 5));
    }

    #[test]
    fn short_durations_round_up_and_never_select_the_default() {
        let message = Message::new("")
            .delay(Duration::from_micros(1_001))
            .ttl(Duration::ZERO)
            .backoff_initial(Duration::ZERO);
        assert_eq!(message.delay_ms, 2);
        assert_eq!((message.ttl_ms, message.backoff_initial_ms), (1, 1));
    }

    #[test]
    fn huge_durations_do_not_wrap_around() {
        let check = |message: Message| message.check().unwrap_err();
        let empty = Message::default;
        let error = check(empty().delay(Duration::MAX));
        assert_eq!(error, MessageError::DelayTooLong(u64::MAX));
        let error = check(empty().ttl(Duration::MAX));
        assert_eq!(error, MessageError::TtlTooLong(u64::MAX));
        let message = empty().backoff_initial(Duration::MAX);
        assert_eq!(message.backoff_initial_ms, u32::MAX);
    }

    #[cfg(feature = "json")]
    #[test]
    fn json_serializes_the_payload_or_reports_why_it_cannot() {
        assert_eq!(Message::json(&("a", 1)).unwrap().payload, r#"["a",1]"#);
        let tuple_keys = std::collections::BTreeMap::from([((1, 2), 3)]);
        assert!(Message::json(&tuple_keys).is_err());
    }
}
