//! Fuzzes the parser of the SQS Query protocol. Its output is bounded in depth and size, and any text that is encoded as
//! a parameter comes back unchanged.

use serde_json::Value;

use crate::sqs::query;

pub fn check(input: &[u8]) {
    // The first line is the query string, and the rest is the body.
    let at = input.iter().position(|&byte| byte == b'\n').unwrap_or(0);
    match query::parse(&input[..at], &input[at..][usize::from(at > 0)..]) {
        Ok(fields) => {
            let (depth, text_bytes) = measure(&Value::Object(fields));
            // An item without an index adds a level that its name does not have.
            assert!(depth <= 2 * query::DEPTH_MAX);
            assert!(text_bytes <= input.len());
        }
        Err(error) => assert!(error.to_string().len() < 1_024),
    }

    let escape = |&byte: &u8| match byte {
        b' ' => "+".to_owned(),
        b'%' | b'&' | b'+' | 0x80.. => format!("%{byte:02x}"),
        _ => char::from(byte).to_string(),
    };
    let sample = &input[..input.len().min(64)];
    let body = "MessageBody=".to_owned() + &sample.iter().map(escape).collect::<String>();
    let parsed = query::parse(b"", body.as_bytes()).ok();
    let decoded = parsed.as_ref().and_then(|fields| fields["MessageBody"].as_str());
    assert_eq!(decoded, str::from_utf8(sample).ok());
}

/// Returns the depth of a document and the total length of its strings.
fn measure(value: &Value) -> (usize, usize) {
    let children: Vec<_> = match value {
        Value::Array(items) => items.iter().collect(),
        Value::Object(fields) => fields.values().collect(),
        _ => return (0, value.as_str().map_or(0, str::len)),
    };
    let add =
        |sum: (usize, usize), (depth, bytes): (usize, usize)| (sum.0.max(depth + 1), sum.1 + bytes);
    children.into_iter().map(measure).fold((1, 0), add)
}
