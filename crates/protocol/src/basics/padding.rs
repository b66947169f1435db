//! Padding: how a client returns QUIC flow-control credit that it no longer needs.
//!
//! QUIC cannot revoke credit, so the broker must keep memory for it until it is used. A client that allows the broker
//! one bidirectional stream offers to use it up on request:
//!
//! ```text
//! broker to client   u32, little-endian: the number of bytes wanted; then the end of the stream
//! client to broker   that many bytes of any value; then the end of the stream
//! ```
//!
//! This is optional in protocol version 1. A client that allows no such stream is never asked.

/// Length of the broker's request.
pub const REQUEST_BYTES: usize = 4;
/// Maximum padding for one request. The broker asks again if it needs more.
pub const PADDING_BYTES_MAX: u32 = 16 << 20;

/// Encodes a request for `bytes` of padding, at most [`PADDING_BYTES_MAX`].
#[must_use]
pub fn encode_request(bytes: u64) -> [u8; REQUEST_BYTES] {
    (bytes.min(u64::from(PADDING_BYTES_MAX)) as u32).to_le_bytes()
}

/// Returns the bytes of padding to send for a request, at most [`PADDING_BYTES_MAX`].
#[must_use]
pub fn decode_request(request: [u8; REQUEST_BYTES]) -> usize {
    u32::from_le_bytes(request).min(PADDING_BYTES_MAX) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_has_fixed_bytes_and_a_limit() {
        assert_eq!(encode_request(0x01_0203), [3, 2, 1, 0]);
        assert_eq!(decode_request([3, 2, 1, 0]), 0x01_0203);
        assert_eq!(encode_request(u64::MAX), PADDING_BYTES_MAX.to_le_bytes());
        assert_eq!(decode_request([0xff; 4]), PADDING_BYTES_MAX as usize);
    }
}
