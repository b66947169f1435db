//! Builds the headers of a push request.
//!
//! A publisher chooses the bytes of a message's key and headers. They go out percent-encoded and under a prefix, so they
//! can neither end a line nor become a header such as `Host`. Only a valid content type and trace context are passed on.

use millpond_protocol::message::Headers;
use millpond_protocol::trace::{TRACEPARENT, TRACESTATE};
use millpond_protocol::{MessageView, Offset, TraceContext};
use percent_encoding::{AsciiSet, CONTROLS, NON_ALPHANUMERIC, percent_encode};
use reqwest::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};

/// The limits on the key and the message's headers. Common servers refuse more than 8 KiB or 100 headers in all.
const FORWARDED_BYTES_MAX: usize = 6 << 10;
const FORWARDED_MAX: usize = 64;
const CONTENT_TYPE_BYTES_MAX: usize = 256;
/// The colon, the space and the line break of a header.
const LINE_BYTES: usize = 4;

const ESCAPED_IN_NAMES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');
/// Bytes that are not ASCII are always escaped.
const ESCAPED_IN_VALUES: &AsciiSet = &CONTROLS.add(b' ').add(b'%');

/// The facts about one attempt that are not part of the message.
pub(super) struct Attempt<'a> {
    pub topic: &'a str,
    pub subscription: &'a str,
    pub offset: Offset,
    pub number: u32,
    pub id: &'a str,
    pub timestamp: u64,
    pub signature: &'a str,
}

/// Returns the headers for a message. `extra` holds the encoded headers that a dead letter adds.
pub(super) fn build(attempt: &Attempt<'_>, message: &MessageView<'_>, extra: &[u8]) -> HeaderMap {
    let mut map = HeaderMap::with_capacity(16);
    let own = || message.headers().flatten();
    let is_content_type = |name: &str| name.eq_ignore_ascii_case(CONTENT_TYPE.as_str());
    let given = own().find(|(name, _)| is_content_type(name));
    let content_type = given.and_then(|(_, value)| content_type(value));
    let has_content_type = content_type.is_some();
    let default = HeaderValue::from_static("application/json");
    map.insert(CONTENT_TYPE, content_type.unwrap_or(default));
    // The client would leave this out for an empty body, which some servers refuse.
    map.insert(CONTENT_LENGTH, message.payload().len().into());
    map.insert("webhook-id", printable(attempt.id));
    map.insert("webhook-timestamp", attempt.timestamp.into());
    map.insert("webhook-signature", printable(attempt.signature));
    map.insert("millpond-topic", printable(attempt.topic));
    map.insert("millpond-subscription", printable(attempt.subscription));
    map.insert("millpond-offset", attempt.offset.0.into());
    map.insert("millpond-attempt", attempt.number.into());

    let trace = TraceContext::from_headers(own());
    if let Some(trace) = &trace {
        map.insert(TRACEPARENT, printable(&trace.to_string()));
        if !trace.state().is_empty() {
            map.insert(TRACESTATE, printable(trace.state()));
        }
    }
    let mut bytes_left = FORWARDED_BYTES_MAX;
    if !message.key().is_empty() {
        let key = escaped(message.key());
        bytes_left = bytes_left.saturating_sub(key.len());
        map.insert("millpond-key", key);
    }
    let is_passed_on = |name: &str| {
        let is_trace =
            name.eq_ignore_ascii_case(TRACEPARENT) || name.eq_ignore_ascii_case(TRACESTATE);
        (is_trace && trace.is_some()) || (has_content_type && is_content_type(name))
    };
    let others = own().filter(|(name, _)| !is_passed_on(name));
    forward(&mut map, others.chain(Headers::new(extra).flatten()), bytes_left);
    map
}

/// Adds each header that fits under its prefixed name, then the aliases that fit, and the number of those that do not.
///
/// nginx and gunicorn drop a name that has anything but letters, digits and hyphens, so such a name also gets an alias. That
/// has a prefix of its own, because a WSGI server that keeps both would join `a_b` and `a-b`.
fn forward<'a>(
    map: &mut HeaderMap,
    headers: impl Iterator<Item = (&'a str, &'a [u8])>,
    mut bytes_left: usize,
) {
    let mut forwarded = 0;
    let mut omitted = 0_u32;
    let mut add = |name: String, value: &[u8]| {
        let value = escaped(value);
        let bytes = name.len() + value.len() + LINE_BYTES;
        match HeaderName::try_from(name) {
            Ok(name) if bytes <= bytes_left && forwarded < FORWARDED_MAX => {
                map.append(name, value);
                bytes_left -= bytes;
                forwarded += 1;
                true
            }
            _ => {
                omitted += 1;
                false
            }
        }
    };
    let is_unsafe = |c: char| !c.is_ascii_alphanumeric() && c != '-';
    let mut aliased = Vec::new();
    for (name, value) in headers {
        let encoded = percent_encode(name.as_bytes(), ESCAPED_IN_NAMES);
        if add(format!("millpond-header-{encoded}"), value) && name.contains(is_unsafe) {
            aliased.push((name, value));
        }
    }
    for (name, value) in aliased {
        add(format!("millpond-alias-{}", name.replace(is_unsafe, "-")), value);
    }
    if omitted > 0 {
        map.insert("millpond-headers-omitted", omitted.into());
    }
}

fn content_type(value: &[u8]) -> Option<HeaderValue> {
    let is_printable = value.iter().all(|byte| matches!(byte, b' '..=b'~'));
    let value = value.trim_ascii();
    let is_valid = is_printable && (1..=CONTENT_TYPE_BYTES_MAX).contains(&value.len());
    HeaderValue::from_bytes(value).ok().filter(|_| is_valid)
}

fn escaped(bytes: &[u8]) -> HeaderValue {
    let text = percent_encode(bytes, ESCAPED_IN_VALUES).to_string();
    HeaderValue::try_from(text).expect("percent-encoding leaves only visible ASCII")
}

/// Converts text that has been validated, or that the broker has made.
fn printable(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).unwrap_or_else(|_| escaped(text.as_bytes()))
}

#[cfg(test)]
mod tests {
    use bytes::{Bytes, BytesMut};
    use millpond_protocol::message::put_header;
    use millpond_protocol::{MessageBuilder, Sequence};
    use percent_encoding::percent_decode;

    use super::*;

    const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    fn built(key: &[u8], headers: &[(&str, &[u8])], extra: &[u8]) -> HeaderMap {
        let mut message = MessageBuilder::new("body");
        message.key = Bytes::copy_from_slice(key);
        let owned =
            |(name, value): &(&str, &[u8])| ((*name).to_owned(), Bytes::copy_from_slice(value));
        message.headers = headers.iter().map(owned).collect();
        let mut encoded = BytesMut::new();
        message.encode(Sequence(1), &mut encoded);
        let attempt = Attempt {
            topic: "orders",
            subscription: "billing",
            offset: Offset(7),
            number: 2,
            id: "id_billing",
            timestamp: 1_000,
            signature: "v1,a v1,b",
        };
        build(&attempt, &MessageView::split(&encoded).unwrap().0, extra)
    }

    #[test]
    fn a_plain_message_has_only_the_fixed_headers() {
        let map = built(b"", &[], b"");
        let expected = [
            ("content-type", "application/json"),
            ("content-length", "4"),
            ("webhook-id", "id_billing"),
            ("webhook-timestamp", "1000"),
            ("webhook-signature", "v1,a v1,b"),
            ("millpond-topic", "orders"),
            ("millpond-subscription", "billing"),
            ("millpond-offset", "7"),
            ("millpond-attempt", "2"),
        ];
        assert_eq!(map.len(), expected.len());
        for (name, value) in expected {
            assert_eq!(map[name], value);
        }
    }

    #[test]
    fn every_byte_of_a_key_or_value_survives_as_visible_text() {
        let all = Vec::from_iter(0..=u8::MAX);
        let map = built(&all, &[("all", &all)], b"");
        for name in ["millpond-key", "millpond-header-all"] {
            let sent = map[name].as_bytes();
            assert!(sent.iter().all(u8::is_ascii_graphic));
            assert_eq!(Vec::from_iter(percent_decode(sent)), all);
        }
    }

    #[test]
    fn a_publisher_cannot_set_a_header_of_the_request() {
        let headers: [(&str, &[u8]); 5] = [
            ("Host", b"a"),
            ("host", b"b"),
            ("webhook-id", b"c"),
            ("x: y\r\né", b"d"),
            ("content-type", b"text/plain\r\nhost: e"),
        ];
        let map = built(b"", &headers, b"");
        assert!(!map.contains_key("host"));
        assert_eq!(Vec::from_iter(map.get_all("millpond-header-host")), ["a", "b"]);
        assert_eq!(map["webhook-id"], "id_billing");
        assert_eq!(map["millpond-header-x%3a%20y%0d%0a%c3%a9"], "d");
        assert_eq!(map["content-type"], "application/json");
        assert_eq!(map["millpond-header-content-type"], "text/plain%0D%0Ahost:%20e");
    }

    #[test]
    fn a_valid_content_type_and_trace_context_are_passed_on() {
        let headers: [(&str, &[u8]); 3] = [
            ("Content-Type", b"text/plain; charset=utf-8"),
            ("traceparent", PARENT.as_bytes()),
            ("tracestate", b"a=1"),
        ];
        let map = built(b"", &headers, b"");
        assert_eq!(map["content-type"], "text/plain; charset=utf-8");
        assert_eq!([&map["traceparent"], &map["tracestate"]], [PARENT, "a=1"]);
        assert!(!map.keys().any(|name| name.as_str().starts_with("millpond-header")));

        let map = built(b"", &[("traceparent", b"junk")], b"");
        assert!(!map.contains_key("traceparent"));
        assert_eq!(map["millpond-header-traceparent"], "junk");
    }

    #[test]
    fn headers_beyond_the_limits_are_counted() {
        let large = [b'a'; 4 << 10];
        let map = built(b"", &[("a", &large), ("b", &large), ("c", b"small")], b"");
        assert!(map.contains_key("millpond-header-a") && map.contains_key("millpond-header-c"));
        assert_eq!(map["millpond-headers-omitted"], "1");

        let map = built(b"", &[("a", &b"1"[..]); 100], b"");
        assert_eq!(map.get_all("millpond-header-a").iter().count(), FORWARDED_MAX);
        assert_eq!(map["millpond-headers-omitted"], "36");
    }

    #[test]
    fn a_name_that_servers_drop_also_has_an_alias_which_displaces_no_header() {
        let map =
            built(b"", &[("tenant_id", b"a"), ("event.type", b"b"), ("tenant-id", b"c")], b"");
        let names = ["header-tenant_id", "alias-tenant-id", "alias-event-type", "header-tenant-id"];
        let values = names.map(|name| Vec::from_iter(map.get_all(format!("millpond-{name}"))));
        assert_eq!(values, [["a"], ["a"], ["b"], ["c"]]);

        let large = [b'a'; 2_500];
        let map = built(b"", &[("a_b", &large), ("c", &large)], b"");
        assert!(map.contains_key("millpond-header-c"));
        assert_eq!(map["millpond-headers-omitted"], "1");
    }

    #[test]
    fn a_dead_letter_adds_its_own_headers() {
        let mut extra = Vec::new();
        put_header(&mut extra, "mp-dead-reason", b"rejected");
        assert_eq!(built(b"", &[], &extra)["millpond-header-mp-dead-reason"], "rejected");
    }
}
