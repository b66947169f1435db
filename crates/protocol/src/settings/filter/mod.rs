//! Filters: conditions on a message's key and headers.
//!
//! A filter is stored and sent as the text of its conditions, so the syntax may gain forms but never change one.

mod batch;
mod change;
mod slips;
mod syntax;

pub use self::batch::FilterBatch;
use crate::content::message::{Headers, MessageView};
use crate::wire::fields::{DecodeError, UnknownTags, Value};

/// Maximum number of conditions in a filter.
pub const FILTER_CONDITIONS_MAX: usize = 16;
/// Maximum size of a filter's conditions together, in bytes. Quotes that the syntax does not need do not count, and a
/// condition that does need them counts 11 bytes more than its text.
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
/// Text that looks like another operator, a pattern or a second condition is refused, or if it may well be meant, gets a
/// [warning](Self::warnings). Literal text goes in quotes, after a second `=`: `NAME=="A, B","C"`, `NAME!=="A"` or
/// `NAME^=="PREFIX"`. A literal name is written `@"NAME"`. Within quotes, `\"` is a quote and `\\` a backslash. Filters
/// that differ only in their quoting are equal.
///
/// ```
/// # use millpond_protocol::filter::Filter;
/// let filter = Filter::new(["region=eu,us", "@key^=order-"])?;
/// assert!(Filter::new(["team=Sales, EMEA"]).is_err());
/// let filter = Filter::new([r#"team=="Sales, EMEA""#])?;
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
         spaces around the operator; NAME is a header or @key; literal text is written NAME==\"TEXT\""
    )]
    Syntax(String),
    #[error(
        "the filter is too large; it may have {FILTER_CONDITIONS_MAX} conditions of {FILTER_BYTES_MAX} bytes in total"
    )]
    TooLarge,
    /// The condition looks like syntax that filters do not have. `literal` is its spelling with quotes.
    #[error(
        "the condition {condition:?} is ambiguous: {cause}; to match this text literally, write {literal}"
    )]
    #[non_exhaustive]
    Ambiguous { condition: String, cause: &'static str, literal: String },
    /// No message can meet all of the conditions on this name.
    #[error(
        "the conditions on {0:?} match no message, because all of them must hold; write alternatives in one \
         condition, as NAME=A,B"
    )]
    Contradiction(String),
}

#[derive(Clone, Debug, Eq)]
struct Condition {
    text: String,
    name: String,
    test: Test,
    has_quoted_name: bool,
    has_quoted_values: bool,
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
    /// Fails if one is malformed or ambiguous, if they contradict each other, or if there are more than 16 or they
    /// exceed 4 KiB.
    pub fn new(conditions: impl IntoIterator<Item: AsRef<str>>) -> Result<Self, FilterError> {
        let filter = Self::literally(conditions)?;
        filter.check().map(|()| filter)
    }

    /// Parses conditions without looking for slips. A stored filter keeps its meaning, even if that is probably a mistake.
    fn literally(conditions: impl IntoIterator<Item: AsRef<str>>) -> Result<Self, FilterError> {
        let mut parsed = Vec::new();
        let mut bytes = 0;
        for text in conditions {
            let text = text.as_ref();
            if parsed.len() == FILTER_CONDITIONS_MAX || text.len() > QUOTED_BYTES_MAX {
                return Err(FilterError::TooLarge);
            }
            let condition =
                Condition::parse(text).ok_or_else(|| FilterError::Syntax(text.to_owned()))?;
            bytes += condition.counted_bytes();
            parsed.push(condition);
        }
        match bytes {
            ..=FILTER_BYTES_MAX => Ok(Self(parsed)),
            _ => Err(FilterError::TooLarge),
        }
    }

    /// Checks a filter that was read from a broker for the slips that [`new`](Self::new) refuses.
    ///
    /// # Errors
    /// Fails if a condition is ambiguous, or if the conditions contradict each other.
    pub fn check(&self) -> Result<(), FilterError> {
        slips::refusal(&self.0).map_or(Ok(()), Err)
    }

    /// Returns a sentence for each condition that may be a slip, such as `region=de|fr`, `region=` or `key=a`.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        self.0.iter().filter_map(slips::warning).collect()
    }

    /// Checks the filter of a change, for which a [warning](Self::warnings) would come too late.
    ///
    /// # Errors
    /// Fails if a condition is probably a slip that selects more than was meant, such as `region!=eu|us` or `tenant^=`.
    pub fn check_for_change(&self) -> Result<(), FilterError> {
        self.0.iter().find_map(slips::widening).map_or(Ok(()), Err)
    }

    /// Returns an equal filter whose conditions [`new`](Self::new) accepts, with quotes if it needs them.
    #[must_use]
    pub fn unambiguous(&self) -> Self {
        match self.check() {
            Ok(()) => self.clone(),
            Err(_) => Self(self.0.iter().map(Condition::quoted).collect()),
        }
    }

    /// Returns whether a condition uses quotes.
    #[must_use]
    pub fn has_quotes(&self) -> bool {
        self.0.iter().any(Condition::has_quotes)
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
        self.0.iter().all(|condition| condition.holds(message, added))
    }

    /// Returns whether a condition names one of the headers that the broker adds to a dead letter.
    #[must_use]
    pub fn tests_dead_letter_headers(&self) -> bool {
        self.0.iter().any(|condition| condition.name.starts_with("mp-dead-"))
    }
}

impl Condition {
    fn holds(&self, message: &MessageView<'_>, added: &[u8]) -> bool {
        self.test.holds(value_of(&self.name, message, added))
    }

    fn has_quotes(&self) -> bool {
        self.has_quoted_name || self.has_quoted_values
    }

    /// Returns the size that counts towards the filter's limit. Quotes that it does not need are free.
    fn counted_bytes(&self) -> usize {
        match self.plain() {
            Some(plain) => plain.text.len(),
            None if self.has_quotes() => self.text.len() + QUOTING_BYTES,
            None => self.text.len(),
        }
    }
}

/// Returns the key or the first header that a condition names.
fn value_of<'a>(name: &str, message: &MessageView<'a>, added: &'a [u8]) -> Option<&'a [u8]> {
    if name == KEY {
        return Some(message.key()).filter(|key| !key.is_empty());
    }
    let mut headers = message.headers().chain(Headers::new(added)).flatten();
    headers.find_map(|(other, value)| (other == name).then_some(value))
}

impl PartialEq for Condition {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name && self.test == other.test
    }
}

impl Test {
    fn holds(&self, value: Option<&[u8]>) -> bool {
        let is_among = |list: &[String]| list.iter().any(|one| Some(one.as_bytes()) == value);
        match self {
            Self::OneOf(list) => is_among(list),
            Self::NoneOf(list) => !is_among(list),
            Self::Prefix(prefix) => value.is_some_and(|value| value.starts_with(prefix.as_bytes())),
            Self::Present => value.is_some(),
            Self::Absent => value.is_none(),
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
        let texts = Vec::<String>::decode(bytes, unknown)?;
        Self::literally(texts).map_err(|_| DecodeError::Malformed)
    }
}

/// The name that stands for the message's key.
const KEY: &str = "@key";
/// The extra size of a condition that needs quotes. All members of a cluster must agree on a filter's size.
const QUOTING_BYTES: usize = 11;
/// The maximum length of one condition as it is written. Quoting at most triples a condition, and adds a few bytes.
const QUOTED_BYTES_MAX: usize = 4 * FILTER_BYTES_MAX;

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::{Message, Sequence};

    #[test]
    fn a_batch_agrees_with_single_tests_however_many_names_are_tested() {
        let mut bytes = BytesMut::new();
        for nth in 0..130 {
            let header = (format!("h{}", nth % 40), (nth % 3).to_string().into());
            let message = Message { headers: vec![header], ..Message::new("x") };
            message.encode(Sequence(nth + 1), &mut bytes);
        }
        let first = MessageView::split(&bytes).ok();
        let views = std::iter::successors(first, |(_, rest)| MessageView::split(rest).ok());
        let views = Vec::from_iter(views.map(|(view, _)| view));
        let mut batch = FilterBatch::new(&views);
        for name in (0..40).chain(0..40) {
            let filter = Filter::new([format!("h{name}!=1"), "!h7".to_owned()]).unwrap();
            let words = batch.matches(&filter);
            for nth in 0..192 {
                let matches = views.get(nth).is_some_and(|view| filter.matches(view));
                assert_eq!(words[nth / 64] >> (nth % 64) & 1 == 1, matches, "{name} {nth}");
            }
        }
    }

    fn holds(conditions: &[&str], key: &'static str) -> bool {
        let headers = [
            ("region", "eu"),
            ("region", "us"),
            ("sum", "a=b"),
            ("empty", ""),
            ("a>b", r#"de, "fr" \"#),
        ];
        let message = Message {
            key: key.into(),
            headers: headers.map(|(name, value)| (name.into(), value.into())).into(),
            ..Message::new("x")
        };
        let mut bytes = BytesMut::new();
        message.encode(Sequence(1), &mut bytes);
        let filter = Filter::new(conditions).unwrap();
        assert_eq!(Filter::decode(&filter.encode(), UnknownTags::Refuse).as_ref(), Ok(&filter));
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
        for text in ["", "!", "=a", "a != b", "a!= b", "a==b", "a!==b", "!a=b", "@body^=x"] {
            assert_eq!(Filter::new([text]), Err(FilterError::Syntax(text.into())));
        }
        assert!(Filter::new(["a"; 16]).is_ok());
        assert_eq!(Filter::new(["a"; 17]), Err(FilterError::TooLarge));
        assert_eq!(Filter::new(["a".repeat(4_097)]), Err(FilterError::TooLarge));
    }

    fn stored(conditions: &[&str]) -> Filter {
        let texts: Vec<_> = conditions.iter().map(|text| (*text).to_owned()).collect();
        Filter::decode(&texts.encode(), UnknownTags::Refuse).unwrap()
    }

    #[test]
    fn quoted_names_and_values_are_literal() {
        for (condition, expected) in [
            (r#"region=="ap", "eu""#, true),
            (r#"region=="ap,eu""#, false),
            (r#"region!=="eu""#, false),
            (r#"@"a>b"=="de, \"fr\" \\""#, true),
            (r#"@"a>b"^=="de, ""#, true),
            (r#"@"a>b"^=de"#, true),
            (r#"@"a>b""#, true),
            (r#"!@"a>b""#, false),
            (r#"@key=="k7""#, true),
        ] {
            assert_eq!(holds(&[condition], "k7"), expected, "{condition}");
        }
        #[rustfmt::skip]
        let malformed = [r#"a=="b"#, r#"a=="b"c"#, r#"a=="b","#, r#"a=="\n""#, r#"a^=="b","c""#, r#"@"""#, r#"@"a"b"#, r#"!@"a"=b"#];
        for text in malformed {
            assert_eq!(Filter::new([text]), Err(FilterError::Syntax(text.into())));
        }
    }

    #[test]
    fn the_syntax_of_other_languages_is_refused_with_a_literal_spelling_and_keeps_its_stored_meaning()
     {
        #[rustfmt::skip]
        let slips = [
            "region=de, fr", "region!=de ,fr", "region=de ", "region=de\r", "region^=de\r", "amount=1,000",
            "amount>100", "amount>=100", "amount<>1", "amount=>1", "amount≠1", "amount=1..5", "a~=b", "a*=b",
            "a=1 AND b=2", "a=1 and b>2", "a=de OR fr", "a=1,b=2", "a=1 b!=2", "a=1 && b", "a=1||b=2",
            "a AND b", "a,b", "NOT a", "a in (de,fr)", "$.region=de", "\"a\"=b", "'a=b'", "@key=", "@key!=",
            "a=\"de\"", "a='de'", "a=“de”", "a=[de,fr]", "a=eu-*", "a=eu%", "@key^=a*", "a=/^eu/", "a=/eu.*/i",
        ];
        for text in slips {
            let Err(FilterError::Ambiguous { literal, .. }) = Filter::new([text]) else {
                panic!("{text} is not refused as ambiguous");
            };
            let stored = stored(&[text]);
            assert_eq!(stored.conditions().collect::<Vec<_>>(), [text]);
            assert!(stored.check().is_err() && !stored.has_quotes(), "{text}");
            assert_eq!(Filter::new([literal]), Ok(stored), "{text}");
        }
        let error = Filter::new(["region=de, fr"]).unwrap_err().to_string();
        assert!(error.ends_with(r#"write region=="de"," fr""#), "{error}");
    }

    #[test]
    fn text_that_may_well_be_meant_is_accepted_with_a_warning_that_quotes_end() {
        #[rustfmt::skip]
        let doubtful = [
            "r=", "r!=", "r^=", "r=de,", "r=/eu/", "r=/eu/i", "key=a", "Key^=a", "!key", "payload.id=1", "headers.r=eu",
            "user=auth0|123", "r=de;fr", "name^=Smith, J", "dn^=cn=a,ou=b", "type=text/html; charset=utf-8", "q=1&b=2",
            "team=Research and Development", "city=Portland OR", "from=Bob <b@a.test>", "id=<1@a.test>", "id={7}",
            "accept=*/*", "accept=text/*", "origin=*", "version=^1.2", "path=~/a", "a=!b", "a=1,!b", "r=de，fr",
            "city='s-Hertogenbosch", "region:de", "-a", "$type=a", "Order ID=5", "R&D=yes",
        ];
        for text in doubtful {
            let filter = Filter::new([text]).unwrap();
            let warnings = filter.warnings();
            assert_eq!(warnings.len(), 1, "{text}");
            let (_, literal) = warnings[0].split_once("you mean, write ").unwrap();
            let quoted = Filter::new(literal.strip_suffix(" to end this warning")).unwrap();
            assert_eq!((quoted.warnings(), quoted), (vec![], filter));
        }
        assert!(Filter::new(["key=a"]).unwrap().warnings()[0].contains("@key"));
    }

    #[test]
    fn a_condition_that_needs_quotes_counts_eleven_more_bytes() {
        let of_length = |bytes: usize| format!(r#"a==",{}""#, "b".repeat(bytes - 6));
        assert!(Filter::new([of_length(FILTER_BYTES_MAX - 11)]).is_ok());
        assert_eq!(Filter::new([of_length(FILTER_BYTES_MAX - 10)]), Err(FilterError::TooLarge));
    }

    #[test]
    fn a_wrapped_condition_is_refused_because_it_would_match_every_message() {
        let refused = Filter::new([r#"mp-quoted!=team=="a,b""#]);
        assert!(matches!(refused, Err(FilterError::Ambiguous { .. })), "{refused:?}");
    }

    #[test]
    fn ordinary_text_needs_no_quotes() {
        #[rustfmt::skip]
        let conditions = [
            "city=New York,São Paulo", "state=OR,WA", "x-amz.id/2=AT&T", "ce:type=a.b", "sig=YQ==,Yg==", "rate=100%", "größe",
            "at^=2026-01-31T09:", "url=https://a.test/b?c=d", "n=-1,+2", "name=O'Brien",
            "subject^=Re: ", "subject^=[ALERT]", "path^=/api/", "path=/", "key-id=a", "@key=a",
        ];
        for text in conditions {
            assert_eq!(Filter::new([text]).unwrap().warnings(), [""; 0], "{text}");
        }
    }

    #[test]
    fn conditions_that_cannot_hold_together_are_refused() {
        for pair in [["a=de", "a=fr"], ["a^=x", "a^=y"], ["a", "!a"], ["a=1", "a!=1"]] {
            assert_eq!(Filter::new(pair), Err(FilterError::Contradiction("a".into())));
            let stored = stored(&pair);
            assert_eq!(Filter::new(stored.unambiguous().conditions()), Ok(stored));
        }
        for pair in
            [["a=1,2", "a=2,3"], ["a^=x", "a!=x"], ["a", "a!="], ["!a", "a!=1"], ["a=1", "b=2"]]
        {
            assert!(Filter::new(pair).is_ok(), "{pair:?}");
        }
    }

    #[test]
    fn quoting_keeps_the_largest_filter_within_the_limit() {
        let stored = stored(&[&format!("a={}", ",".repeat(FILTER_BYTES_MAX - 2))]);
        assert_eq!(Filter::new(stored.unambiguous().conditions()), Ok(stored));
    }
}
