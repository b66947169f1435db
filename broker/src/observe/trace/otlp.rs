//! The Protocol Buffers encoding of OTLP's trace messages, as far as the broker uses them.
//!
//! The field numbers are those of `opentelemetry/proto/{trace,common,resource,collector/trace}/v1`. A span is encoded
//! once, when it ends, and a request is its spans one after another.

use millpond_protocol::TraceContext;
use prost::Message;

const STATUS_ERROR: i32 = 2;

#[derive(Copy, Clone)]
pub enum Kind {
    Internal = 1,
    Producer = 4,
    Consumer = 5,
}

/// A span that has not ended yet.
#[derive(Message)]
pub struct Span {
    #[prost(bytes = "vec", tag = "1")]
    trace_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    span_id: Vec<u8>,
    #[prost(string, tag = "3")]
    trace_state: String,
    #[prost(bytes = "vec", tag = "4")]
    parent_span_id: Vec<u8>,
    #[prost(string, tag = "5")]
    name: String,
    #[prost(int32, tag = "6")]
    kind: i32,
    #[prost(fixed64, tag = "7")]
    start_ns: u64,
    #[prost(fixed64, tag = "8")]
    end_ns: u64,
    #[prost(message, repeated, tag = "9")]
    attributes: Vec<KeyValue>,
    #[prost(message, optional, tag = "15")]
    status: Option<Status>,
}

impl Span {
    /// Starts a span in the trace of `parent`. If `id` is the parent's own, the span is the root.
    pub fn new(parent: &TraceContext, id: [u8; 8], kind: Kind, name: [&str; 2]) -> Self {
        let is_root = id == parent.span_id();
        Self {
            trace_id: parent.trace_id().into(),
            span_id: id.into(),
            trace_state: parent.state().to_owned(),
            parent_span_id: if is_root { Vec::new() } else { parent.span_id().into() },
            name: name.join(" "),
            kind: kind as i32,
            ..Self::default()
        }
    }

    /// Adds a string attribute.
    pub fn text(&mut self, key: &str, value: &str) -> &mut Self {
        self.attributes.push(KeyValue::text(key, value));
        self
    }

    /// Adds an integer attribute.
    pub fn number(&mut self, key: &str, value: u64) -> &mut Self {
        let number = Some(i64::try_from(value).unwrap_or(i64::MAX));
        let value = AnyValue { text: None, number };
        self.attributes.push(KeyValue { key: key.to_owned(), value });
        self
    }

    /// Sets the status to an error.
    pub fn fail(&mut self, message: &str) {
        self.status = Some(Status { message: message.to_owned(), code: STATUS_ERROR });
    }

    /// Sets the times, in nanoseconds since 1970, and returns the encoded span.
    pub fn finish(mut self, start_ns: u64, end_ns: u64) -> Vec<u8> {
        self.start_ns = start_ns;
        self.end_ns = end_ns.max(start_ns);
        self.encode_to_vec()
    }
}

/// Encodes an `ExportTraceServiceRequest` with one resource and one scope.
pub fn request(resource: &[(String, String)], spans: &[Vec<u8>]) -> Vec<u8> {
    let attributes = resource.iter().map(|(key, value)| KeyValue::text(key, value)).collect();
    let scope =
        Scope { name: "millpond".to_owned(), version: env!("CARGO_PKG_VERSION").to_owned() };
    let scope_spans = ScopeSpans { scope, spans: spans.to_vec() };
    let resource_spans = ResourceSpans { resource: Resource { attributes }, scope_spans };
    ExportRequest { resource_spans }.encode_to_vec()
}

/// Returns the number of spans that an `ExportTraceServiceResponse` reports as rejected, if it reports any.
pub fn rejected_spans(response: &[u8]) -> Option<u64> {
    let partial_success = ExportResponse::decode(response).ok()?.partial_success?;
    partial_success.rejected_spans.try_into().ok()
}

#[derive(Message)]
struct ExportRequest {
    #[prost(message, required, tag = "1")]
    resource_spans: ResourceSpans,
}

#[derive(Message)]
struct ResourceSpans {
    #[prost(message, required, tag = "1")]
    resource: Resource,
    #[prost(message, required, tag = "2")]
    scope_spans: ScopeSpans,
}

#[derive(Message)]
struct Resource {
    #[prost(message, repeated, tag = "1")]
    attributes: Vec<KeyValue>,
}

#[derive(Message)]
struct ScopeSpans {
    #[prost(message, required, tag = "1")]
    scope: Scope,
    /// Already encoded. On the wire, bytes and a nested message look the same.
    #[prost(bytes = "vec", repeated, tag = "2")]
    spans: Vec<Vec<u8>>,
}

#[derive(Message)]
struct Scope {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    version: String,
}

#[derive(Message)]
struct Status {
    #[prost(string, tag = "2")]
    message: String,
    #[prost(int32, tag = "3")]
    code: i32,
}

#[derive(Message)]
struct ExportResponse {
    #[prost(message, optional, tag = "1")]
    partial_success: Option<PartialSuccess>,
}

#[derive(Message)]
struct PartialSuccess {
    #[prost(int64, tag = "1")]
    rejected_spans: i64,
}

#[derive(Message)]
struct AnyValue {
    #[prost(string, optional, tag = "1")]
    text: Option<String>,
    #[prost(int64, optional, tag = "3")]
    number: Option<i64>,
}

#[derive(Message)]
struct KeyValue {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(message, required, tag = "2")]
    value: AnyValue,
}

impl KeyValue {
    fn text(key: &str, value: &str) -> Self {
        Self { key: key.to_owned(), value: AnyValue { text: Some(value.to_owned()), number: None } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_spans_are_found_behind_other_fields_and_never_in_a_cut_response() {
        // An unknown field 7, and then a partial success with the message "x" and 300 rejected spans.
        let response = b"\x38\x01\x0a\x06\x12\x01x\x08\xac\x02";
        assert_eq!(rejected_spans(response), Some(300));
        for end in 0..response.len() {
            assert_eq!(rejected_spans(&response[..end]), None, "{end}");
        }
        assert_eq!(rejected_spans(&[0xff; 20]), None);
    }
}
