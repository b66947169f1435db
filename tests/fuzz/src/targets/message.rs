//! Fuzzes the message layout. A message that verifies has exactly one encoding, except for the older layout of a plain
//! message. No length field is trusted beyond the end of the input.

use bytes::{Bytes, BytesMut};
use millpond_protocol::message::{FIXED_BYTES, PLAIN_BYTES};
use millpond_protocol::{Message, MessageView};

pub fn check(input: &[u8]) {
    walk(input);
    // Repeat with a repaired checksum.
    let mut repaired = input.to_vec();
    if repaired.len() >= 8 {
        let word = u32::from_le_bytes([repaired[0], repaired[1], repaired[2], repaired[3]]);
        let length = word as usize & !PLAIN;
        let is_plain = word as usize & PLAIN != 0;
        let end = length.clamp(8, repaired.len());
        let crc = crc32fast::hash(&repaired[8..end]);
        let crc = if is_plain { !crc } else { crc };
        repaired[4..8].copy_from_slice(&crc.to_le_bytes());
        walk(&repaired);
    }
}

/// The bit in the length field that marks a plain message.
const PLAIN: usize = 1 << 31;

fn walk(input: &[u8]) {
    let mut rest = input;
    while let Ok((view, remainder)) = MessageView::split(rest) {
        assert_eq!(view.bytes().len() + remainder.len(), rest.len());
        if view.verify().is_ok() {
            let again = again(&view);
            let bytes = view.bytes();
            let is_old = view.fixed_bytes() == FIXED_BYTES
                && bytes.len() - again.len() == FIXED_BYTES - PLAIN_BYTES;
            assert!(is_old || again[..] == *bytes);
        }
        for header in view.headers() {
            let _ = header;
        }
        rest = remainder;
    }
}

/// Encodes the message again from the fields of its view.
fn again(view: &MessageView<'_>) -> BytesMut {
    let headers = view.headers().map(|header| {
        let (name, value) = header.expect("it was verified");
        (name.to_owned(), Bytes::copy_from_slice(value))
    });
    let message = Message {
        key: Bytes::copy_from_slice(view.key()),
        headers: headers.collect(),
        payload: Bytes::copy_from_slice(view.payload()),
        delay_ms: view.full_delay_ms(),
        ttl_ms: view.ttl_ms().into(),
        max_attempts: view.max_attempts(),
        backoff_initial_ms: view.backoff_initial_ms(),
    };
    assert_eq!(message.check(), Ok(()), "a message that verifies must be valid to send");
    let mut out = BytesMut::new();
    message.encode(view.sequence(), &mut out);
    out
}
