//! The `mp-` headers that may be published: a priority, an idempotency key, a unique key, and those of `coalesce.rs`.
//!
//! They are headers so that messages keep their layout.

use super::{MessageError, RESERVED_PREFIX};
use crate::basics::limits::{DELAY_MS_MAX, IDEMPOTENCY_KEY_BYTES_MAX, PRIORITY_MAX};

/// The header that holds a message's priority: one digit from 0 to 9.
pub const PRIORITY_HEADER: &str = "mp-priority";
/// The header that holds a key which is claimed for the topic's idempotency window.
pub const IDEMPOTENCY_KEY_HEADER: &str = "mp-idempotency-key";
/// The header that holds a key which is claimed while the message is unfinished.
pub const UNIQUE_KEY_HEADER: &str = "mp-unique-key";
/// The header that holds a key which is claimed until the message starts.
pub const COALESCE_KEY_HEADER: &str = "mp-coalesce-key";
/// The header that makes a message debounced. It holds the longest wait in decimal milliseconds, and follows the key.
pub const DEBOUNCE_MAX_HEADER: &str = "mp-debounce-max-ms";
/// The header that tells a sender's repeated request from another send with the same idempotency key.
pub const SEND_ID_HEADER: &str = "millpond-send-id";
/// The longest quiet time and the longest wait of a debounce, in milliseconds (30 days).
pub const DEBOUNCE_MS_MAX: u64 = DELAY_MS_MAX;

/// A message's idempotency key or unique key.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct IdempotencyKey<'a> {
    pub bytes: &'a [u8],
    /// Whether it is a unique key, whose claim ends when the message is finished.
    pub is_unique: bool,
}

impl<'a> IdempotencyKey<'a> {
    /// Returns the key that this header holds, if it holds one.
    #[inline]
    pub(crate) fn of_header(name: &[u8], bytes: &'a [u8]) -> Option<Self> {
        let is_unique = name == UNIQUE_KEY_HEADER.as_bytes();
        (is_unique || name == IDEMPOTENCY_KEY_HEADER.as_bytes())
            .then_some(Self { bytes, is_unique })
    }
}

/// Returns the key of the message at `index` of a request that has one key for all of its messages: the key itself for
/// the first, then `KEY#2`, `KEY#3` and so on. With the same key, every later message would repeat the first.
///
/// If the number would make a valid key too long, the end of the key is replaced by a hash of all of it.
#[must_use]
pub fn numbered_key(key: &[u8], index: u64) -> Vec<u8> {
    if index == 0 {
        return key.to_vec();
    }
    let number = format!("#{}", index + 1);
    if key.len() > IDEMPOTENCY_KEY_BYTES_MAX
        || key.len() + number.len() <= IDEMPOTENCY_KEY_BYTES_MAX
    {
        return [key, number.as_bytes()].concat();
    }
    let hash = siphasher::sip128::SipHasher13::new().hash(key).as_u128();
    [&key[..IDEMPOTENCY_KEY_BYTES_MAX / 2], format!("~{hash:032x}{number}").as_bytes()].concat()
}

/// Returns whether only the broker may set a header with this name.
#[must_use]
pub fn is_broker_header(name: &str) -> bool {
    has_reserved_prefix(name)
        && ![PRIORITY_HEADER, IDEMPOTENCY_KEY_HEADER, UNIQUE_KEY_HEADER].contains(&name)
        && ![COALESCE_KEY_HEADER, DEBOUNCE_MAX_HEADER].contains(&name)
}

/// Checks the headers of one message, in order.
#[derive(Default)]
pub(crate) struct HeaderCheck {
    has_priority: bool,
    has_key: bool,
    has_unique_key: bool,
    has_coalesce_key: bool,
    has_debounce: bool,
}

impl HeaderCheck {
    #[inline]
    pub fn next(&mut self, name: &str, value: &[u8]) -> Result<(), MessageError> {
        if !has_reserved_prefix(name) {
            return Ok(());
        }
        let is_first = |seen: &mut bool| !std::mem::replace(seen, true);
        let is_key = (1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&value.len());
        let is_valid = match name {
            PRIORITY_HEADER => is_first(&mut self.has_priority) && matches!(value, [b'0'..=b'9']),
            IDEMPOTENCY_KEY_HEADER | UNIQUE_KEY_HEADER => {
                self.has_unique_key = name == UNIQUE_KEY_HEADER;
                is_first(&mut self.has_key) && is_key
            }
            COALESCE_KEY_HEADER => is_first(&mut self.has_coalesce_key) && is_key,
            DEBOUNCE_MAX_HEADER => {
                is_first(&mut self.has_debounce)
                    && self.has_coalesce_key
                    && parse_wait(value).is_some()
            }
            _ => false,
        };
        // A unique key would drop the sends during a run, which a coalesce key is meant to keep.
        if self.has_unique_key && self.has_coalesce_key {
            return Err(MessageError::ReservedHeader(COALESCE_KEY_HEADER.to_owned()));
        }
        if is_valid { Ok(()) } else { Err(MessageError::ReservedHeader(name.to_owned())) }
    }
}

/// Returns the milliseconds in a valid value of [`DEBOUNCE_MAX_HEADER`].
pub(crate) fn parse_wait(value: &[u8]) -> Option<u64> {
    let ms = std::str::from_utf8(value).ok()?.parse().ok()?;
    (1..=DEBOUNCE_MS_MAX).contains(&ms).then_some(ms)
}

/// Explains why a header with this name was refused.
pub(crate) fn refusal_text(name: &str) -> String {
    match name {
        PRIORITY_HEADER => format!(
            "the priority is invalid: a message may have one header {name:?}, with one digit from 0 to {PRIORITY_MAX}"
        ),
        IDEMPOTENCY_KEY_HEADER | UNIQUE_KEY_HEADER => format!(
            "the header {name:?} is invalid: a message may have one idempotency key or one unique key, of 1 to \
             {IDEMPOTENCY_KEY_BYTES_MAX} bytes"
        ),
        COALESCE_KEY_HEADER => format!(
            "the header {name:?} is invalid: a message may have one coalesce key of 1 to {IDEMPOTENCY_KEY_BYTES_MAX} \
             bytes, and then no unique key"
        ),
        DEBOUNCE_MAX_HEADER => format!(
            "the header {name:?} is invalid: a debounce needs a coalesce key before it, and times from 1 ms to 30 days"
        ),
        _ => format!(
            "the header {name:?} is reserved: names beginning with \"mp-\" belong to the broker"
        ),
    }
}

#[inline]
fn has_reserved_prefix(name: &str) -> bool {
    let name = name.as_bytes();
    let prefix = RESERVED_PREFIX.as_bytes();
    name.len() >= prefix.len() && name[..prefix.len()].eq_ignore_ascii_case(prefix)
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::{Message, MessageView, Sequence};

    /// Returns the error of the message, on which the client's check and the broker's must agree.
    fn error_of(message: &Message) -> Option<String> {
        let mut bytes = BytesMut::new();
        message.encode(Sequence(1), &mut bytes);
        let (view, _) = MessageView::split(&bytes).unwrap();
        assert_eq!(view.verify(), message.check());
        message.check().err().map(|error| error.to_string())
    }

    #[test]
    fn a_priority_is_one_digit() {
        let empty = Message::default;
        assert_eq!(error_of(&empty().with_priority(10).with_priority(9)), None);
        let invalid = [
            empty().with_priority(10),
            empty().header(PRIORITY_HEADER, ""),
            empty().header(PRIORITY_HEADER, "a"),
            empty().with_priority(1).header(PRIORITY_HEADER, "1"),
        ];
        for message in invalid {
            assert!(error_of(&message).unwrap().contains("one digit from 0 to 9"));
        }
        let other_case = empty().header("MP-Priority", "1");
        assert!(error_of(&other_case).unwrap().contains("is reserved"));
    }

    #[test]
    fn a_message_has_one_key_of_up_to_200_bytes() {
        let empty = Message::default;
        assert_eq!(error_of(&empty().with_idempotency_key([0; 200])), None);
        let invalid = [
            empty().with_idempotency_key(""),
            empty().with_unique_key([0; 201]),
            empty().with_unique_key("a").header(IDEMPOTENCY_KEY_HEADER, "a"),
        ];
        for message in invalid {
            assert!(error_of(&message).unwrap().contains("of 1 to 200 bytes"));
        }
    }

    #[test]
    fn a_later_key_replaces_an_earlier_one_of_either_kind() {
        let message = Message::new("x").header("a", "b");
        let message = message.with_idempotency_key("1").with_unique_key("2");
        let mut bytes = BytesMut::new();
        message.encode(Sequence(1), &mut bytes);
        let key = MessageView::split(&bytes).unwrap().0.idempotency_key();
        assert_eq!(key.map(|key| (key.bytes, key.is_unique)), Some((&b"2"[..], true)));
        assert_eq!(message.idempotency_key(), key);
    }

    #[test]
    fn the_longest_keys_can_be_numbered_and_stay_distinct() {
        let key = |last: u8| [vec![b'k'; IDEMPOTENCY_KEY_BYTES_MAX - 1], vec![last]].concat();
        let keys = [(b'a', 1), (b'b', 1), (b'a', 2), (b'a', u64::MAX - 1)];
        let keys = keys.map(|(last, index)| numbered_key(&key(last), index));
        assert!(keys.iter().all(|key| key.len() <= IDEMPOTENCY_KEY_BYTES_MAX));
        assert_eq!(std::collections::BTreeSet::from(keys).len(), 4);
    }
}
