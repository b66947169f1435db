//! W3C trace context, which travels in a message's `traceparent` and `tracestate` headers.
//!
//! ```text
//! 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01
//! version, trace ID, span ID, flags
//! ```
//!
//! Tracing must never fail a message, so an invalid context is treated as a missing one.

use std::fmt;

use crate::basics::limits::{HEADERS_BYTES_ASSURED, HEADERS_MAX};
use crate::content::message::MessageBuilder;

/// The name of the header that identifies the trace and the span.
pub const TRACEPARENT: &str = "traceparent";
/// The name of the header that carries vendors' data.
pub const TRACESTATE: &str = "tracestate";
/// Maximum size of a `tracestate` that is passed on, in bytes.
pub const STATE_BYTES_MAX: usize = 512;
/// The size of a `traceparent` of version 0, in bytes.
const PARENT_BYTES: usize = 55;
/// The size of the two length fields of an encoded header, in bytes.
const LENGTHS_BYTES: usize = 6;
const SAMPLED: u8 = 1;
/// The flags that have a meaning: sampled, and random trace ID. The others must be sent as zero.
const KNOWN_FLAGS: u8 = 3;

/// The position of a span in a distributed trace. It displays as the value of a `traceparent` header.
///
/// ```
/// use millpond_protocol::{Message, TraceContext};
///
/// let text = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
/// let context = TraceContext::parse(text).expect("the text is valid");
/// let message = Message::new("order 1").trace_context(&context);
/// assert_eq!(message.headers, [("traceparent".to_owned(), text.into())]);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceContext {
    trace_id: [u8; 16],
    span_id: [u8; 8],
    flags: u8,
    state: String,
}

impl TraceContext {
    /// Creates the context of a sampled span. Returns `None` if an ID is all zeros.
    #[must_use]
    pub fn new(trace_id: [u8; 16], span_id: [u8; 8]) -> Option<Self> {
        (trace_id != [0; 16] && span_id != [0; 8]).then_some(Self {
            trace_id,
            span_id,
            flags: SAMPLED,
            state: String::new(),
        })
    }

    /// Parses the value of a `traceparent` header. Returns `None` if it is invalid.
    #[must_use]
    pub fn parse(traceparent: impl AsRef<[u8]>) -> Option<Self> {
        let text = traceparent.as_ref().trim_ascii();
        let (text, rest) = text.split_at_checked(PARENT_BYTES)?;
        let [version] = from_hex(&text[..2])?;
        // A later version may append fields.
        let is_complete = rest.is_empty() || (version > 0 && rest[0] == b'-');
        if version == u8::MAX || !is_complete || [2, 35, 52].iter().any(|&at| text[at] != b'-') {
            return None;
        }
        let [flags] = from_hex(&text[53..])?;
        Some(Self {
            flags: flags & KNOWN_FLAGS,
            ..Self::new(from_hex(&text[3..35])?, from_hex(&text[36..52])?)?
        })
    }

    /// Reads the first `traceparent` and every `tracestate` among `headers`, whose names may have any letter case.
    #[must_use]
    pub fn from_headers<'a>(
        headers: impl IntoIterator<Item = (&'a str, &'a [u8])>,
    ) -> Option<Self> {
        let mut parent = None;
        let mut state = Vec::new();
        for (name, value) in headers {
            if name.eq_ignore_ascii_case(TRACEPARENT) {
                parent.get_or_insert(value);
            } else if name.eq_ignore_ascii_case(TRACESTATE) {
                state.extend((!state.is_empty()).then_some(b','));
                state.extend(value.iter().take(STATE_BYTES_MAX + 1));
            }
        }
        Some(Self::parse(parent?)?.with_state(state))
    }

    /// Sets whether the trace is being recorded. The broker exports spans only if it is.
    #[must_use]
    pub fn with_sampled(mut self, is_sampled: bool) -> Self {
        self.flags = (self.flags & !SAMPLED) | u8::from(is_sampled);
        self
    }

    /// Sets the value of `tracestate`. It is left out if it has more than 512 bytes, or is not printable ASCII.
    #[must_use]
    pub fn with_state(mut self, state: impl AsRef<[u8]>) -> Self {
        let state = state.as_ref();
        let is_printable = |byte: &u8| matches!(byte, b'\t' | b' '..=b'~');
        self.state = if state.len() <= STATE_BYTES_MAX && state.iter().all(is_printable) {
            String::from_utf8_lossy(state.trim_ascii()).into_owned()
        } else {
            String::new()
        };
        self
    }

    /// Returns the ID of the trace.
    #[must_use]
    pub fn trace_id(&self) -> [u8; 16] {
        self.trace_id
    }

    /// Returns the ID of the span.
    #[must_use]
    pub fn span_id(&self) -> [u8; 8] {
        self.span_id
    }

    /// Returns whether the trace is being recorded.
    #[must_use]
    pub fn is_sampled(&self) -> bool {
        self.flags & SAMPLED != 0
    }

    /// Returns the value of `tracestate`, which may be empty.
    #[must_use]
    pub fn state(&self) -> &str {
        &self.state
    }

    /// Returns the `traceparent` header, and the `tracestate` header unless it is empty.
    pub fn headers(&self) -> impl Iterator<Item = (String, String)> + use<> {
        let state = (!self.state.is_empty()).then(|| (TRACESTATE.to_owned(), self.state.clone()));
        std::iter::once((TRACEPARENT.to_owned(), self.to_string())).chain(state)
    }

    /// Returns by how many bytes the headers enlarge an encoded message that already has headers.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        let state = match self.state.len() {
            0 => 0,
            bytes => LENGTHS_BYTES + TRACESTATE.len() + bytes,
        };
        LENGTHS_BYTES + TRACEPARENT.len() + PARENT_BYTES + state
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let trace = u128::from_be_bytes(self.trace_id);
        let span = u64::from_be_bytes(self.span_id);
        write!(f, "00-{trace:032x}-{span:016x}-{:02x}", self.flags)
    }
}

impl MessageBuilder {
    /// Makes the message part of a trace, by adding the `traceparent` and `tracestate` headers.
    ///
    /// Does nothing if the message has a `traceparent` header already, or if its headers would exceed 256 or 64 KiB.
    #[must_use]
    pub fn trace_context(mut self, context: &TraceContext) -> Self {
        let mut names = self.headers.iter().map(|(name, _)| name);
        let has_own = names.any(|name| name.eq_ignore_ascii_case(TRACEPARENT));
        let count = self.headers.len() + 1 + usize::from(!context.state.is_empty());
        let bytes = self.headers_bytes() + context.encoded_bytes();
        if !has_own && count <= HEADERS_MAX && bytes <= HEADERS_BYTES_ASSURED {
            let headers = context.headers().map(|(name, value)| (name, value.into()));
            self.headers.extend(headers);
        }
        self
    }
}

/// Decodes exactly `BYTES` bytes from lower-case hexadecimal.
fn from_hex<const BYTES: usize>(text: &[u8]) -> Option<[u8; BYTES]> {
    let digit = |letter: u8| match letter {
        b'0'..=b'9' => Some(letter - b'0'),
        b'a'..=b'f' => Some(letter - b'a' + 10),
        _ => None,
    };
    let mut bytes = [0; BYTES];
    for (index, byte) in bytes.iter_mut().enumerate() {
        *byte = (digit(*text.get(2 * index)?)? << 4) | digit(*text.get(2 * index + 1)?)?;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Message;

    const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-00ad6b7169203331-01";

    fn context() -> TraceContext {
        TraceContext::parse(PARENT).unwrap()
    }

    #[test]
    fn a_later_version_and_unknown_flags_are_passed_on_as_version_0() {
        let later = format!(" cc{}f1-more\n", &PARENT[2..53]);
        assert_eq!(TraceContext::parse(later).unwrap().to_string(), PARENT);
        assert!(context().is_sampled());
        assert!(context().with_sampled(false).to_string().ends_with("-00"));
    }

    #[test]
    fn an_invalid_parent_is_no_context() {
        for text in [
            String::new(),
            PARENT[..54].to_owned(),
            PARENT.to_uppercase(),
            PARENT.replace('-', "_"),
            PARENT.replace("0a", "é"),
            format!("{PARENT}-more"),
            format!("01{}0", &PARENT[2..]),
            format!("ff{}", &PARENT[2..]),
            format!("00-{}{}", "0".repeat(32), &PARENT[35..]),
            format!("{}{}-01", &PARENT[..36], "0".repeat(16)),
        ] {
            assert_eq!(TraceContext::parse(&text), None, "{text}");
        }
    }

    #[test]
    fn states_are_joined_and_an_unusable_one_is_left_out() {
        let state = |values: [&str; 2]| {
            let states = values.map(|value| ("TraceState", value.as_bytes()));
            let headers = states.into_iter().chain([("Traceparent", PARENT.as_bytes())]);
            TraceContext::from_headers(headers).unwrap().state
        };
        assert_eq!(state(["a=1", "b=2"]), "a=1,b=2");
        assert_eq!(state(["a=1", "b=\r\nHost: x"]), "");
        assert_eq!(state(["a=1", &"b".repeat(STATE_BYTES_MAX)]), "");
    }

    #[test]
    fn a_context_never_replaces_another_or_makes_a_message_invalid() {
        let context = context().with_state("a=1");
        let filled = |bytes| Message::new("x").header("h", vec![0; bytes - LENGTHS_BYTES - 1]);
        let room = HEADERS_BYTES_ASSURED - context.encoded_bytes();
        let many = (1..HEADERS_MAX).fold(Message::new("x"), |all, _| all.header("h", ""));
        for (message, added) in [
            (filled(room), 2),
            (filled(room + 1), 0),
            (many, 0),
            (Message::new("x").header("TRACEPARENT", "own"), 0),
        ] {
            let traced = message.clone().trace_context(&context);
            assert_eq!(traced.headers.len(), message.headers.len() + added);
            assert_eq!(traced.check(), Ok(()));
        }
    }
}
