//! Writes responses as JSON or as XML. An action describes its result once, and the writer picks the syntax.
//!
//! Element and field names are constants. All other text passes through the escaping in `Writer::string`.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue};
use axum::response::Response;

use super::error::{Kind, SqsError};
use super::text::{is_xml_char, starts_with_any_case};

/// The header that names the action in the JSON protocol.
pub const TARGET: &str = "x-amz-target";
const XML_DECLARATION: &str = r#"<?xml version="1.0"?>"#;
const XML_NAMESPACE: &str = r#"xmlns="http://queue.amazonaws.com/doc/2012-11-05/""#;

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Protocol {
    Json,
    Query,
}

impl Protocol {
    /// Returns the protocol that a request's content type names. Without one of those two, its target header decides.
    pub fn of(headers: &HeaderMap, body: &[u8]) -> Self {
        let content_type = headers.get(CONTENT_TYPE).and_then(|it| it.to_str().ok());
        let is = |name| content_type.is_some_and(|it| starts_with_any_case(it, name));
        // curl calls any body a form unless it is told otherwise.
        let is_form =
            is("application/x-www-form-urlencoded") && !body.trim_ascii_start().starts_with(b"{");
        if is("application/x-amz-json") || headers.contains_key(TARGET) && !is_form {
            Self::Json
        } else {
            Self::Query
        }
    }
}

/// The names of a list or a map: its field in JSON, and the element that XML repeats for each item.
#[derive(Copy, Clone)]
pub struct Repeated(pub &'static str, pub &'static str);

/// The fields of a result.
pub struct Writer {
    protocol: Protocol,
    out: Vec<u8>,
}

impl Writer {
    /// Starts the response to a known action.
    pub fn new(protocol: Protocol, action: &str) -> Self {
        let mut writer = Self::empty(protocol);
        match protocol {
            Protocol::Json => writer.raw(&["{"]),
            Protocol::Query => {
                writer.raw(&[
                    XML_DECLARATION,
                    "<",
                    action,
                    "Response ",
                    XML_NAMESPACE,
                    "><",
                    action,
                    "Result>",
                ]);
            }
        }
        writer
    }

    fn empty(protocol: Protocol) -> Self {
        Self { protocol, out: Vec::with_capacity(256) }
    }

    pub fn text(&mut self, name: &'static str, value: &str) {
        self.field(name, |out| out.string(value));
    }

    pub fn optional_text(&mut self, name: &'static str, value: Option<impl AsRef<str>>) {
        if let Some(value) = value {
            self.text(name, value.as_ref());
        }
    }

    pub fn number(&mut self, name: &'static str, value: u64) {
        self.field(name, |out| out.raw(&[&value.to_string()]));
    }

    pub fn flag(&mut self, name: &'static str, value: bool) {
        self.field(name, |out| out.raw(&[&value.to_string()]));
    }

    /// Writes a list of values, each of which `write` produces with [`Self::string`] or [`Self::object`].
    pub fn list<T>(
        &mut self,
        names: Repeated,
        items: impl IntoIterator<Item = T>,
        mut write: impl FnMut(&mut Self, T),
    ) {
        match self.protocol {
            Protocol::Json => self.field(names.0, |out| {
                out.raw(&["["]);
                for item in items {
                    out.comma();
                    write(out, item);
                }
                out.raw(&["]"]);
            }),
            Protocol::Query => {
                items.into_iter().for_each(|item| self.field(names.1, |out| write(out, item)))
            }
        }
    }

    /// Writes a map, unless it is empty. `key_name` is the XML element of its keys.
    pub fn map<'k, T>(
        &mut self,
        names: Repeated,
        key_name: &'static str,
        entries: impl IntoIterator<Item = (&'k str, T)>,
        mut write: impl FnMut(&mut Self, T),
    ) {
        let mut entries = entries.into_iter().peekable();
        match self.protocol {
            Protocol::Json if entries.peek().is_none() => {}
            Protocol::Json => self.field(names.0, |out| {
                out.object(|out| {
                    for (key, value) in entries {
                        out.comma();
                        out.string(key);
                        out.raw(&[":"]);
                        write(out, value);
                    }
                });
            }),
            Protocol::Query => self.list(names, entries, |out, (key, value)| {
                out.text(key_name, key);
                out.field("Value", |out| write(out, value));
            }),
        }
    }

    /// Writes a value that has fields.
    pub fn object(&mut self, write: impl FnOnce(&mut Self)) {
        let (open, close) = match self.protocol {
            Protocol::Json => ("{", "}"),
            Protocol::Query => ("", ""),
        };
        self.raw(&[open]);
        write(self);
        self.raw(&[close]);
    }

    /// Writes a value that is text.
    pub fn string(&mut self, text: &str) {
        if self.protocol == Protocol::Json {
            return serde_json::to_writer(&mut self.out, text)
                .expect("a vector accepts every write");
        }
        let mut written = 0;
        for (at, character) in text.char_indices() {
            let replacement = match character {
                '&' => "&amp;",
                '<' => "&lt;",
                '>' => "&gt;",
                // A parser would turn a literal carriage return into a line feed.
                '\r' => "&#xD;",
                _ if is_xml_char(character) => continue,
                // Only a message that repeats invalid input gets here.
                _ => "\u{FFFD}",
            };
            self.raw(&[&text[written..at], replacement]);
            written = at + character.len_utf8();
        }
        self.raw(&[&text[written..]]);
    }

    /// Ends the response that [`Self::new`] started for `action`.
    pub fn finish(mut self, action: &str) -> Response {
        let id = request_id();
        match self.protocol {
            Protocol::Json => self.raw(&["}"]),
            Protocol::Query => {
                self.raw(&["</", action, "Result>"]);
                self.field("ResponseMetadata", |out| out.text("RequestId", &id));
                self.raw(&["</", action, "Response>"]);
            }
        }
        self.into_response(id)
    }

    fn field(&mut self, name: &'static str, write: impl FnOnce(&mut Self)) {
        match self.protocol {
            Protocol::Json => {
                self.comma();
                self.raw(&["\"", name, "\":"]);
                write(self);
            }
            Protocol::Query => {
                self.raw(&["<", name, ">"]);
                write(self);
                self.raw(&["</", name, ">"]);
            }
        }
    }

    /// Separates a JSON item from the previous one, if there is one. No complete value ends with an opening bracket.
    fn comma(&mut self) {
        if !matches!(self.out.last(), Some(b'{' | b'[')) {
            self.out.push(b',');
        }
    }

    fn raw(&mut self, parts: &[&str]) {
        for part in parts {
            self.out.extend_from_slice(part.as_bytes());
        }
    }

    fn into_response(self, request_id: String) -> Response {
        let content_type = match self.protocol {
            Protocol::Json => "application/x-amz-json-1.0",
            Protocol::Query => "text/xml; charset=utf-8",
        };
        let mut response = Response::new(Body::from(self.out));
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        headers.insert("x-amzn-requestid", request_id.try_into().expect("a request ID is ASCII"));
        response
    }
}

/// Returns the response that reports an error.
pub fn error_response(protocol: Protocol, error: &SqsError) -> Response {
    let kind = error.kind;
    let id = request_id();
    let fault = if kind.status().is_server_error() { "Receiver" } else { "Sender" };
    let mut out = Writer::empty(protocol);
    match protocol {
        Protocol::Json => out.object(|out| {
            out.text("__type", kind.json_type());
            out.text("message", &error.message);
        }),
        Protocol::Query => {
            let message = match kind {
                Kind::QueueDoesNotExist => {
                    "The specified queue does not exist for this wsdl version."
                }
                _ => &error.message,
            };
            out.raw(&[XML_DECLARATION, "<ErrorResponse ", XML_NAMESPACE, ">"]);
            out.field("Error", |out| {
                out.text("Type", fault);
                out.text("Code", kind.code());
                out.text("Message", message);
            });
            out.text("RequestId", &id);
            out.raw(&["</ErrorResponse>"]);
        }
    }
    let mut response = out.into_response(id);
    *response.status_mut() = kind.status();
    let code = format!("{};{fault}", kind.code()).try_into();
    response.headers_mut().insert("x-amzn-query-error", code.expect("error codes are ASCII"));
    response
}

/// Returns a new ID in the shape of a UUID: a random number for this process, and a counter.
fn request_id() -> String {
    static PROCESS: LazyLock<u64> = LazyLock::new(|| getrandom::u64().unwrap_or_default());
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let high = *PROCESS;
    let low = NEXT.fetch_add(1, Ordering::Relaxed);
    let first = high >> 32;
    let second = (high >> 16) as u16;
    let third = high as u16;
    format!("{first:08x}-{second:04x}-{third:04x}-{:04x}-{:012x}", low >> 48, low << 16 >> 16)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(protocol: Protocol) -> String {
        let mut out = Writer::empty(protocol);
        out.object(|out| {
            out.list(Repeated("Items", "Item"), ["{", "]]><a>&\r\0"], |out, text| {
                out.object(|out| out.text("Body", text));
            });
            out.map(Repeated("None", "No"), "Key", [], Writer::string);
            out.map(Repeated("Tags", "Tag"), "Key", [("\"", "["), ("b", "")], Writer::string);
            out.number("Count", 2);
        });
        String::from_utf8(out.out).unwrap()
    }

    #[test]
    fn text_stays_text_in_json() {
        let expected = r#"{"Items":[{"Body":"{"},{"Body":"]]><a>&\r\u0000"}],"Tags":{"\"":"[","b":""},"Count":2}"#;
        assert_eq!(sample(Protocol::Json), expected);
    }

    #[test]
    fn text_stays_text_in_xml() {
        let expected = "<Item><Body>{</Body></Item><Item><Body>]]&gt;&lt;a&gt;&amp;&#xD;\u{FFFD}</Body></Item>\
            <Tag><Key>\"</Key><Value>[</Value></Tag><Tag><Key>b</Key><Value></Value></Tag><Count>2</Count>";
        assert_eq!(sample(Protocol::Query), expected);
    }
}
