//! Helpers for both ends of a baseline's QUIC streams.

use anyhow::Result;
use bytes::Bytes;
use millpond_client::limits;

/// Reads a stream to its end and discards the data.
pub async fn discard(receive: &mut quinn::RecvStream) -> Result<()> {
    let mut chunks = vec![Bytes::new(); limits::READ_CHUNKS];
    while receive.read_chunks(&mut chunks).await?.is_some() {}
    Ok(())
}

/// The first byte that the sink sends on a window, read or consume stream.
pub const READY: [u8; 1] = *b"y";
