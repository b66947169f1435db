//! The `mp-` headers with which several messages lead to one run: a coalesce key, and the longest wait of a debounce.
//!
//! A coalesce key is separate from the idempotency key, which still makes a resend harmless. The quiet time of a
//! debounced message is its delay.

use std::time::Duration;

use bytes::Bytes;

use crate::content::message::headers::parse_wait;
pub use crate::content::message::headers::{
    COALESCE_KEY_HEADER, DEBOUNCE_MAX_HEADER, DEBOUNCE_MS_MAX,
};
use crate::content::message::options::millis_rounded_up;
use crate::content::message::{MessageBuilder, MessageView};

/// The default for the longest wait, as a multiple of the quiet time.
const DEFAULT_MAX_FACTOR: u64 = 10;

/// How a message combines with a waiting one that has the same coalesce key.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Coalescing<'a> {
    pub key: &'a [u8],
    /// The longest wait, if the message replaces the waiting one. Otherwise it is a repeat of that one.
    pub debounce_max_ms: Option<u64>,
}

impl MessageBuilder {
    /// Sets a coalesce key of 1 to 200 bytes, with which many sends lead to one run.
    ///
    /// Every send is followed by a run that starts after it, and runs of one key do not overlap. A message with another
    /// payload replaces the waiting one, and takes its place in line. One that is equal and asks for no more is not stored:
    /// its receipt has the waiting message's offset, and `duplicate` set. The message may also have an idempotency key, but
    /// no unique key.
    ///
    /// ```
    /// # use millpond_protocol::Message;
    /// # use std::time::Duration;
    /// let rebuild = Message::new("7").with_coalesce_key("index-7");
    /// let save = Message::new("draft 3").with_coalesce_key("doc-7").with_debounce(Duration::from_secs(5));
    /// ```
    #[must_use]
    pub fn with_coalesce_key(mut self, key: impl AsRef<[u8]>) -> Self {
        self.headers.retain(|(name, _)| name != COALESCE_KEY_HEADER);
        let key = Bytes::copy_from_slice(key.as_ref());
        self.headers.insert(0, (COALESCE_KEY_HEADER.into(), key));
        self
    }

    /// Debounces a message that has a [coalesce key](Self::with_coalesce_key): it replaces the message with that key
    /// which is not due yet, and is due after `quiet`, at most 30 days. This sets the message's delay.
    ///
    /// The [longest wait](Self::with_debounce_max) defaults to ten times `quiet`.
    #[must_use]
    pub fn with_debounce(self, quiet: Duration) -> Self {
        let message = self.delay(quiet);
        let mut names = message.headers.iter().map(|(name, _)| name);
        if names.any(|name| name == DEBOUNCE_MAX_HEADER) {
            return message;
        }
        // A quiet time beyond the limit makes the header invalid, so that it is refused rather than cut short.
        let max_ms = message.delay_ms.saturating_mul(DEFAULT_MAX_FACTOR);
        let max_ms = max_ms.min(DEBOUNCE_MS_MAX).max(message.delay_ms);
        message.header(DEBOUNCE_MAX_HEADER, max_ms.to_string())
    }

    /// Sets how long after the first message of a series a [debounced](Self::with_debounce) one is due at the latest.
    /// From 1 ms to 30 days.
    #[must_use]
    pub fn with_debounce_max(mut self, wait: Duration) -> Self {
        self.headers.retain(|(name, _)| name != DEBOUNCE_MAX_HEADER);
        self.header(DEBOUNCE_MAX_HEADER, millis_rounded_up(wait).to_string())
    }

    /// Removes the coalesce key and the longest wait, for example from a copy of a message that must be stored again.
    #[must_use]
    pub fn without_coalesce_key(mut self) -> Self {
        self.headers.retain(|(name, _)| name != COALESCE_KEY_HEADER && name != DEBOUNCE_MAX_HEADER);
        self
    }
}

impl<'a> MessageView<'a> {
    /// Returns the message's coalesce key, with the longest wait if it is debounced.
    #[must_use]
    #[inline]
    pub fn coalescing(&self) -> Option<Coalescing<'a>> {
        let mut headers = self.headers();
        let mut value_of = |wanted: &str| {
            std::iter::from_fn(|| headers.take_bytes())
                .find_map(|(name, value)| (name == wanted.as_bytes()).then_some(value))
        };
        Some(Coalescing {
            key: value_of(COALESCE_KEY_HEADER)?,
            debounce_max_ms: value_of(DEBOUNCE_MAX_HEADER).and_then(parse_wait),
        })
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::{Message, Sequence};

    const SECOND: Duration = Duration::from_secs(1);
    const DAY: Duration = Duration::from_secs(86_400);

    /// Returns the delay and the longest wait as a broker reads them, or why it refuses the message.
    fn read(message: &Message) -> Result<(u64, Option<u64>), String> {
        let mut bytes = BytesMut::new();
        message.encode(Sequence(1), &mut bytes);
        let (view, _) = MessageView::split(&bytes).unwrap();
        assert_eq!(view.verify(), message.check());
        view.verify().map_err(|error| error.to_string())?;
        let coalescing = view.coalescing().unwrap();
        assert_eq!(coalescing.key, b"k");
        Ok((view.delay_ms().into(), coalescing.debounce_max_ms))
    }

    fn keyed() -> Message {
        Message::new("x").with_coalesce_key("k")
    }

    #[test]
    fn the_options_of_a_debounce_may_be_set_in_any_order() {
        assert_eq!(read(&keyed().with_idempotency_key("i")), Ok((0, None)));
        let default = read(&keyed().with_debounce(SECOND));
        assert_eq!(default, Ok((1_000, Some(10_000))));
        let longest = read(&keyed().with_debounce(20 * DAY)).unwrap().1;
        assert_eq!(longest, Some(DEBOUNCE_MS_MAX));
        let forward = keyed().with_debounce(SECOND).with_debounce_max(3 * SECOND);
        let backward = Message::new("x").with_debounce_max(3 * SECOND);
        let backward = backward.with_debounce(SECOND).with_coalesce_key("k");
        for message in [forward, backward] {
            assert_eq!(read(&message), Ok((1_000, Some(3_000))));
            assert!(message.without_coalesce_key().headers.is_empty());
        }
    }

    #[test]
    fn an_invalid_combination_is_refused_with_its_reason() {
        let unique = Message::new("x").with_unique_key("u");
        for (message, reason) in [
            (keyed().with_coalesce_key(""), "1 to 200 bytes"),
            (keyed().with_coalesce_key([0; 201]), "1 to 200 bytes"),
            (keyed().header(COALESCE_KEY_HEADER, "b"), "one coalesce key"),
            (keyed().with_unique_key("u"), "no unique key"),
            (unique.header(COALESCE_KEY_HEADER, "k"), "no unique key"),
            (Message::new("x").with_debounce(SECOND), "needs a coalesce"),
            (keyed().with_debounce(Duration::ZERO), "1 ms to 30 days"),
            (keyed().with_debounce_max(31 * DAY), "1 ms to 30 days"),
            (keyed().header(DEBOUNCE_MAX_HEADER, "5s"), "1 ms to 30 days"),
        ] {
            let refusal = read(&message).unwrap_err();
            assert!(refusal.contains(reason), "{refusal}");
        }
    }
}
