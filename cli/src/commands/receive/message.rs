//! The output form of a received message: the raw payload, or one JSON object per line.

use bytes::Bytes;
use millpond_api::json;
use millpond_client::{Received, Timestamp};
use serde_json::Value;

use crate::output::Format;
use crate::process::exec::CommandInput;

/// The printable fields of a queue delivery, a stream message or a browsed message.
pub struct ReceivedMessage<'a> {
    pub offset: u64,
    pub attempt: u32,
    pub published_at: Timestamp,
    pub key: &'a [u8],
    pub headers: Vec<(&'a str, &'a [u8])>,
    pub payload: &'a Bytes,
}

impl<'a> ReceivedMessage<'a> {
    pub fn new(message: &'a Received, attempt: u32) -> Self {
        Self {
            offset: message.offset().0,
            attempt,
            published_at: message.published_at(),
            key: message.key(),
            headers: message.headers().collect(),
            payload: message.payload(),
        }
    }

    /// Appends the message and a line feed to `out`.
    pub fn write_to(&self, format: Format, out: &mut Vec<u8>) {
        match format {
            Format::Human => out.extend_from_slice(self.payload),
            Format::Json => out.extend_from_slice(self.json().to_string().as_bytes()),
        }
        out.push(b'\n');
    }

    fn json(&self) -> Value {
        json::value(&json::ReceivedMessage {
            offset: self.offset,
            attempt: self.attempt,
            published_at: json::Time(self.published_at),
            content: json::Content::new(self.key, self.headers.clone(), self.payload),
        })
    }

    /// Returns the data that an `--exec` command gets.
    pub fn command_input(&self, topic: &str, subscription: &str) -> CommandInput {
        let header = |(name, value): &(&str, &[u8])| ((*name).to_owned(), value.to_vec());
        CommandInput {
            topic: topic.to_owned(),
            subscription: subscription.to_owned(),
            offset: self.offset,
            attempt: self.attempt,
            key: self.key.to_vec(),
            headers: self.headers.iter().map(header).collect(),
            payload: self.payload.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_has_the_fields_that_scripts_rely_on() {
        let payload = Bytes::from_static(b"hello");
        let received = ReceivedMessage {
            offset: 7,
            attempt: 2,
            published_at: Timestamp(1_000_000),
            key: b"k",
            headers: vec![("color", b"red")],
            payload: &payload,
        };
        let mut out = Vec::new();
        received.write_to(Format::Json, &mut out);
        let json: Value = serde_json::from_slice(&out).unwrap();
        assert_eq!(json["offset"], 7);
        assert_eq!(json["attempt"], 2);
        assert_eq!(json["key"], "k");
        assert_eq!(json["headers"]["color"], "red");
        assert_eq!(json["payload"], "hello");
        out.clear();
        received.write_to(Format::Human, &mut out);
        assert_eq!(out, b"hello\n");
    }
}
