//! Filters: conditions on a message's key and headers.
//!
//! A filter is stored and sent as the text of its conditions, so the syntax may gain forms but never change one.

use std::str::FromStr;

use crate::call::{DecodeError, UnknownTags, Value};
use crate::message::{Headers, MessageView};

/// Maximum number of conditions in a filter.
pub const FILTER_CONDITIONS_MAX: usize = 16;
/// Maximum size of a filter's conditions together, in bytes.
pub const FILTER_BYTES_MAX: usize = 4 << 10;

/// Conditions that must all hold for a message. The default has none, and matches every message.
///
/// | condition | holds if the header |
/// |---|---|
/// | `NAME=A,B` | is `A` or `B` |
/// | `NAME!=A,B` | is neither, or is absent |
/// | `NAME^=PREFIX` | starts with `PREFIX` |
/// | `NAME` | is present |
/// | `!NAME` | is absent |
///
/// The name `@key` stands for the message's key. Bytes are compared exactly, with the first header of that name.
///
/// ```
/// # use millpond_protocol::filter::Filter;
/// let filter = Filter::new(["region=eu,us", "@key^=order-"])?;
/// # Ok::<(), millpond_protocol::filter::FilterError>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter(Vec<Condition>);

/// Why a filter is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FilterError {
    #[error(
        "the condition {0:?} is not valid; write NAME=A,B or NAME!=A,B or NAME^=PREFIX or NAME or !NAME, without \
         spaces around the operator; NAME is a header or @key"
    )]
    Syntax(String),
    #[error(
        "the filter is too large; it may have {FILTER_CONDITIONS_MAX} conditions of {FILTER_BYTES_MAX} bytes in total"
    )]
    TooLarge,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Condition {
    text: String,
    name: String,
    test: Test,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Test {
    OneOf(Vec<String>),
    NoneOf(Vec<String>),
    Prefix(String),
    Present,
    Absent,
}

impl Filter {
    /// Parses conditions.
    ///
    /// # Errors
    /// Fails if one is malformed, or if there are more than 16 or they exceed 4 KiB.
    pub fn new(conditions: impl IntoIterator<Item: AsRef<str>>) -> Result<Self, FilterError> {
        let (mut parsed, mut bytes) = (Vec::new(), 0);
        for text in conditions {
            bytes += text.as_ref().len();
            if parsed.len() == FILTER_CONDITIONS_MAX || bytes > FILTER_BYTES_MAX {
                return Err(FilterError::TooLarge);
            }
            parsed.push(text.as_ref().parse()?);
        }
        Ok(Self(parsed))
    }

    /// Returns whether it has no conditions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the conditions as they were written.
    pub fn conditions(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|condition| &*condition.text)
    }

    /// Returns whether every condition holds for the message.
    #[must_use]
    pub fn matches(&self, message: &MessageView<'_>) -> bool {
        self.matches_with(message, &[])
    }

    /// Like [`matches`](Self::matches), for a message to which the broker adds the encoded headers `added` on delivery.
    #[must_use]
    pub fn matches_with(&self, message: &MessageView<'_>, added: &[u8]) -> bool {
        self.0
            .iter()
            .all(|condition| condition.holds(message, added))
    }

    /// Returns whether a condition names one of the headers that the broker adds to a dead letter.
    #[must_use]
    pub fn tests_dead_letter_headers(&self) -> bool {
        self.0
            .iter()
            .any(|condition| condition.name.starts_with("mp-dead-"))
    }
}

impl Condition {
    fn holds(&self, message: &MessageView<'_>, added: &[u8]) -> bool {
        let value = if self.name == KEY {
            Some(message.key()).filter(|key| !key.is_empty())
        } else {
            let mut headers = message.headers().chain(Headers::new(added)).flatten();
            headers.find_map(|(name, value)| (name == self.name).then_some(value))
        };
        let is_among = |list: &[String]| list.iter().any(|one| Some(one.as_bytes()) == value);
        match &self.test {
            Test::OneOf(list) => is_among(list),
            Test::NoneOf(list) => !is_among(list),
            Test::Prefix(prefix) => value.is_some_and(|value| value.starts_with(prefix.as_bytes())),
            Test::Present => value.is_some(),
            Test::Absent => value.is_none(),
        }
    }
}

impl FromStr for Condition {
    type Err = FilterError;

    fn from_str(text: &str) -> Result<Self, FilterError> {
        let (left, right) = text.split_once('=').unzip();
        let list = |values: &str| values.split(',').map(str::to_owned).collect();
        let (name, test) = match left.zip(right) {
            None => match text.strip_prefix('!') {
                Some(name) => (name, Test::Absent),
                None => (text, Test::Present),
            },
            Some((left, right)) => match (left.strip_suffix('!'), left.strip_suffix('^')) {
                (Some(name), _) => (name, Test::NoneOf(list(right))),
                (_, Some(name)) => (name, Test::Prefix(right.to_owned())),
                _ => (left, Test::OneOf(list(right))),
            },
        };
        // Taken literally, a slip such as `a != b` or `a!==b` would match every message.
        let is_slip = name.is_empty()
            || name.trim() != name
            || (name.starts_with(['!', '@']) && name != KEY)
            || right.is_some_and(|right| right.starts_with(['=', ' ']));
        let (name, text) = (name.to_owned(), text.to_owned());
        match is_slip {
            true => Err(FilterError::Syntax(text)),
            false => Ok(Self { text, name, test }),
        }
    }
}

impl serde::Serialize for Filter {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.conditions())
    }
}

impl Value for Filter {
    fn encode(&self) -> Vec<u8> {
        let texts: Vec<_> = self.conditions().map(str::to_owned).collect();
        texts.encode()
    }

    fn decode(bytes: &[u8], unknown: UnknownTags) -> Result<Self, DecodeError> {
        Self::new(Vec::<String>::decode(bytes, unknown)?).map_err(|_| DecodeError::Malformed)
    }
}

/// The name that stands for the message's key.
const KEY: &str = "@key";

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::{Message, Sequence};

    fn holds(conditions: &[&str], key: &'static str) -> bool {
        let headers = [
            ("region", "eu"),
            ("region", "us"),
            ("sum", "a=b"),
            ("empty", ""),
        ];
        let message = Message {
            key: key.into(),
            headers: headers
                .map(|(name, value)| (name.into(), value.into()))
                .into(),
            ..Message::new("x")
        };
        let mut bytes = BytesMut::new();
        message.encode(Sequence(1), &mut bytes);
        let filter = Filter::new(conditions).unwrap();
        assert_eq!(
            Filter::decode(&filter.encode(), UnknownTags::Refuse).as_ref(),
            Ok(&filter)
        );
        filter.matches(&MessageView::split(&bytes).unwrap().0)
    }

    #[test]
    fn each_form_compares_the_first_header_of_its_name() {
        for condition in [
            "region=ap,eu",
            "region!=us",
            "other!=x",
            "region^=e",
            "region",
            "!other",
            "sum=a=b",
            "empty=",
            "@key^=k",
        ] {
            assert!(holds(&[condition], "k7"), "{condition}");
        }
        for condition in [
            "region=us",
            "region=EU",
            "region!=ap,eu",
            "other^=",
            "other",
            "!empty",
            "other=",
            "!@key",
        ] {
            assert!(!holds(&[condition], "k7"), "{condition}");
        }
        assert!(holds(&["!@key"], "") && holds(&[], ""));
        assert!(!holds(&["region=eu", "@key=k8"], "k7"));
    }

    #[test]
    fn slips_and_large_filters_are_refused() {
        for text in [
            "", "!", "=a", "a != b", "a!= b", "a==b", "a!==b", "!a=b", "@body^=x",
        ] {
            assert_eq!(Filter::new([text]), Err(FilterError::Syntax(text.into())));
        }
        assert!(Filter::new(["a"; 16]).is_ok());
        assert_eq!(Filter::new(["a"; 17]), Err(FilterError::TooLarge));
        assert_eq!(Filter::new(["a".repeat(4_097)]), Err(FilterError::TooLarge));
    }
}
