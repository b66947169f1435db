//! Decodes dead letters into one type, whether they were listed or delivered from a dead-letter topic.

use std::str::FromStr;

use bytes::Bytes;
use millpond_protocol::call::FailureCause;
use millpond_protocol::control::{DeadLetterView, DeadReason, HistoryView};
use millpond_protocol::message::{PRIORITY_HEADER, RESERVED_PREFIX};
use millpond_protocol::{MessageView, Offset, Timestamp};
use serde::Deserialize;

use crate::message::json::{self, DecodeError};
use crate::message::received::Received;

/// A dead letter: the original message, where it came from, and why it failed.
///
/// [`Received::dead_letter`] decodes one that was delivered from a dead-letter topic, and
/// [`DeadLetterPage::decoded`](crate::DeadLetterPage::decoded) decodes listed ones.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The offset in the dead-letter topic.
    pub offset: Offset,
    /// The topic that the message was published to.
    pub source_topic: String,
    /// The offset in the source topic.
    pub source_offset: Offset,
    /// The subscription in which the message failed.
    pub subscription: String,
    /// The reason why the message was dead-lettered.
    pub reason: DeadReason,
    /// The application's code from the last nack or reject, or 0.
    pub error_code: u32,
    /// The text of the last nack or reject, or the broker's explanation. At most 1 KiB.
    pub error: String,
    /// The number of failed attempts.
    pub failures: u32,
    /// The number of deliveries.
    pub deliveries: u32,
    /// The number of times that a consumer released the message.
    pub releases: u32,
    /// The number of times that the message has been redriven.
    pub redrives: u32,
    /// The time of the original publish. Unknown if the stored message is corrupt.
    pub published_at: Option<Timestamp>,
    /// The time of the first attempt, if there was one.
    pub first_attempt_at: Option<Timestamp>,
    /// The time at which the message was dead-lettered.
    pub dead_at: Timestamp,
    /// The name of the consumer that failed last, or empty.
    pub consumer: String,
    /// The last 10 failures, oldest first.
    pub history: Vec<HistoryView>,
    /// The error text of each failure in `history`, at most 256 bytes each. Only
    /// [`Client::find_dead_letters`](crate::Client::find_dead_letters) provides them; otherwise the list is empty.
    pub errors: Vec<String>,
    /// The original key, or empty.
    pub key: Bytes,
    /// The publisher's headers, without those that the broker adds.
    pub headers: Vec<(String, Bytes)>,
    /// The original payload.
    pub payload: Bytes,
    /// True if the stored message is corrupt. The key, headers and payload are then empty.
    pub is_corrupt: bool,
}

impl DeadLetter {
    /// Returns the cause of its last failure, if that is neither a settlement nor a timeout.
    #[must_use]
    pub fn cause(&self) -> Option<FailureCause> {
        FailureCause::of(&self.history.last()?.outcome, &self.error)
    }

    /// Decodes the original payload as JSON.
    ///
    /// # Errors
    /// Fails if the payload is not JSON of type `T`.
    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> Result<T, DecodeError> {
        json::decode(&self.payload)
    }
}

impl From<DeadLetterView> for DeadLetter {
    fn from(view: DeadLetterView) -> Self {
        let bytes = &view.message;
        let message = MessageView::split(bytes).ok().map(|(message, _)| message);
        let headers = message.iter().flat_map(MessageView::headers);
        Self {
            key: bytes.slice_ref(message.map_or(&[], |message| message.key())),
            headers: publisher_headers(headers.filter_map(Result::ok)),
            payload: bytes.slice_ref(message.map_or(&[], |message| message.payload())),
            is_corrupt: message.is_none(),
            offset: view.offset,
            source_topic: view.source_topic,
            source_offset: view.source_offset,
            subscription: view.subscription,
            reason: view.reason,
            error_code: view.error_code,
            error: view.error,
            failures: view.failures,
            deliveries: view.deliveries,
            releases: view.releases,
            redrives: view.redrives,
            published_at: Some(view.published_at).filter(|at| at.0 != 0),
            first_attempt_at: view.first_attempt_at,
            dead_at: view.dead_at,
            consumer: view.consumer,
            history: view.history,
            errors: Vec::new(),
        }
    }
}

impl Received {
    /// Decodes the `mp-dead-*` headers of a message from a dead-letter topic. Returns `None` for any other message.
    ///
    /// Publishers cannot set these headers, so the information always comes from the broker.
    #[must_use]
    pub fn dead_letter(&self) -> Option<DeadLetter> {
        let reason = self.text_header(REASON_HEADER)?;
        let mut reasons = DeadReason::ALL.into_iter();
        let history = self.text_header("mp-dead-history")?.lines();
        Some(DeadLetter {
            offset: self.offset(),
            source_topic: self.parsed_header("mp-dead-topic")?,
            source_offset: Offset(self.parsed_header("mp-dead-offset")?),
            subscription: self.parsed_header("mp-dead-subscription")?,
            reason: reasons.find(|known| known.as_str() == reason)?,
            error_code: self.parsed_header("mp-dead-error-code")?,
            error: self.parsed_header("mp-dead-error")?,
            failures: self.parsed_header("mp-dead-failures")?,
            deliveries: self.parsed_header("mp-dead-deliveries")?,
            releases: self.parsed_header("mp-dead-releases")?,
            redrives: self.parsed_header("mp-dead-redrives")?,
            published_at: self.parsed_header("mp-dead-published-at").map(Timestamp),
            first_attempt_at: self.parsed_header("mp-dead-first-attempt-at").map(Timestamp),
            dead_at: Timestamp(self.parsed_header("mp-dead-dead-at")?),
            consumer: self.parsed_header("mp-dead-consumer")?,
            history: history.filter_map(parse_history_line).collect(),
            errors: Vec::new(),
            key: Bytes::copy_from_slice(self.key()),
            headers: publisher_headers(self.headers()),
            payload: self.payload().clone(),
            is_corrupt: self.is_damaged(),
        })
    }

    fn text_header(&self, name: &str) -> Option<&str> {
        std::str::from_utf8(self.header(name)?).ok()
    }

    fn parsed_header<T: FromStr>(&self, name: &str) -> Option<T> {
        self.text_header(name)?.parse().ok()
    }
}

fn publisher_headers<'a>(all: impl Iterator<Item = (&'a str, &'a [u8])>) -> Vec<(String, Bytes)> {
    all.filter(|(name, _)| !name.starts_with(RESERVED_PREFIX) || *name == PRIORITY_HEADER)
        .map(|(name, value)| (name.to_owned(), Bytes::copy_from_slice(value)))
        .collect()
}

/// Parses the tab-separated time, duration, consumer, outcome and code. The consumer's name may itself contain tabs, so
/// the other fields are taken from both ends.
fn parse_history_line(line: &str) -> Option<HistoryView> {
    let (at, rest) = line.split_once('\t')?;
    let (duration_ms, rest) = rest.split_once('\t')?;
    let (rest, code) = rest.rsplit_once('\t')?;
    let (consumer, outcome) = rest.rsplit_once('\t')?;
    Some(HistoryView {
        at: Timestamp(at.parse().ok()?),
        duration_ms: duration_ms.parse().ok()?,
        consumer: consumer.to_owned(),
        outcome: outcome.to_owned(),
        code: code.parse().ok()?,
    })
}

/// Every message from a dead-letter topic has this header.
pub(crate) const REASON_HEADER: &str = "mp-dead-reason";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_history_line_may_have_tabs_in_the_consumer_name() {
        let failure = parse_history_line("5\t7\ta\tb\tnack\t9").unwrap();
        assert_eq!((failure.at, failure.duration_ms), (Timestamp(5), 7));
        assert_eq!((&*failure.consumer, &*failure.outcome), ("a\tb", "nack"));
        assert_eq!(failure.code, 9);
        assert_eq!(parse_history_line("5\t7"), None);
    }

    #[test]
    fn a_listed_dead_letter_without_its_message_is_corrupt() {
        let letter = DeadLetter::from(DeadLetterView {
            offset: Offset(0),
            source_topic: "orders".to_owned(),
            source_offset: Offset(3),
            subscription: "billing".to_owned(),
            reason: DeadReason::Damaged,
            error_code: 0,
            error: String::new(),
            failures: 0,
            deliveries: 0,
            releases: 0,
            redrives: 0,
            published_at: Timestamp(0),
            first_attempt_at: None,
            dead_at: Timestamp(1),
            consumer: String::new(),
            history: Vec::new(),
            message: Bytes::new(),
        });
        assert!(letter.is_corrupt && letter.payload.is_empty());
        assert_eq!(letter.published_at, None);
    }
}
