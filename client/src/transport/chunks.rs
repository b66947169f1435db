//! A read buffer that keeps a stream's bytes in the chunks in which they arrived, to avoid copying.

use std::collections::VecDeque;

use bytes::{Buf, Bytes, BytesMut};

use crate::limits::{CHUNK_BYTES_MIN, CHUNKS_KEPT, CHUNKS_MIN, JOINED_BYTES};

/// Bytes that have been received but not yet consumed.
///
/// A read within one chunk returns a slice of it. That slice keeps the whole receive buffer alive: usually the 64 KiB
/// that the kernel returns at once, but up to a stream window if quinn merged datagrams that were reordered or arrived
/// faster than they were read. A read that spans chunks is copied. If the chunks are small on average, all are merged.
#[derive(Default)]
pub struct ChunkBuffer {
    /// Never contains an empty chunk.
    chunks: VecDeque<Bytes>,
    bytes: usize,
    /// The buffer into which reads that span chunks are copied, one after another.
    joined: BytesMut,
}

impl ChunkBuffer {
    /// Appends a chunk. Merges the chunks if there are many small ones, because each may keep a whole datagram alive.
    pub fn push(&mut self, chunk: Bytes) {
        if chunk.is_empty() {
            return;
        }
        self.bytes += chunk.len();
        self.chunks.push_back(chunk);
        if self.chunks.len() > CHUNKS_MIN + self.bytes / CHUNK_BYTES_MIN {
            let all = self.join(self.bytes);
            self.bytes = all.len();
            self.chunks.push_back(all);
        }
    }

    /// Returns the first `N` bytes without consuming them, if that many are buffered.
    pub fn first<const N: usize>(&self) -> Option<[u8; N]> {
        let mut first = [0; N];
        let mut filled = 0;
        for chunk in &self.chunks {
            let part = chunk.len().min(N - filled);
            first[filled..filled + part].copy_from_slice(&chunk[..part]);
            filled += part;
            if filled == N {
                return Some(first);
            }
        }
        None
    }

    /// Consumes `bytes` bytes by copying them into one contiguous buffer.
    #[inline]
    fn join(&mut self, bytes: usize) -> Bytes {
        let mut joined = std::mem::take(&mut self.joined);
        if joined.capacity() < bytes {
            joined = BytesMut::with_capacity(self.bytes.min(JOINED_BYTES).max(bytes));
        }
        while joined.len() < bytes {
            let part = self.chunk().len().min(bytes - joined.len());
            joined.extend_from_slice(&self.chunk()[..part]);
            self.advance(part);
        }
        let out = joined.split().freeze();
        if self.bytes > 0 && joined.capacity() > 0 {
            self.joined = joined;
        }
        out
    }

    fn consumed(&mut self, bytes: usize) {
        assert!(bytes <= self.bytes, "cannot consume more bytes than are buffered");
        self.bytes -= bytes;
        if self.bytes == 0 {
            // Keep the memory use of an idle stream small.
            self.joined = BytesMut::new();
            self.chunks.shrink_to(CHUNKS_KEPT);
        }
    }
}

impl Buf for ChunkBuffer {
    fn remaining(&self) -> usize {
        self.bytes
    }

    fn chunk(&self) -> &[u8] {
        self.chunks.front().map_or(&[], |chunk| &chunk[..])
    }

    fn advance(&mut self, mut bytes: usize) {
        self.consumed(bytes);
        while let Some(chunk) = self.chunks.front_mut() {
            if chunk.len() > bytes {
                chunk.advance(bytes);
                return;
            }
            bytes -= chunk.len();
            self.chunks.pop_front();
        }
    }

    #[inline]
    fn copy_to_bytes(&mut self, bytes: usize) -> Bytes {
        assert!(bytes <= self.bytes, "cannot consume more bytes than are buffered");
        if self.chunk().len() < bytes {
            return self.join(bytes);
        }
        self.consumed(bytes);
        let Some(chunk) = self.chunks.front_mut() else {
            return Bytes::new();
        };
        let part = chunk.split_to(bytes);
        if chunk.is_empty() {
            self.chunks.pop_front();
        }
        part
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn chunks(all: &[Vec<u8>]) -> ChunkBuffer {
        let mut chunks = ChunkBuffer::default();
        for chunk in all {
            chunks.push(Bytes::from(chunk.clone()));
        }
        chunks
    }

    #[test]
    fn a_read_within_one_chunk_is_not_copied() {
        let chunk = Bytes::from(vec![1, 2, 3, 4]);
        let at = chunk.as_ptr();
        let mut chunks = ChunkBuffer::default();
        chunks.push(chunk);
        assert_eq!(chunks.copy_to_bytes(1).as_ptr(), at);
        let rest = chunks.copy_to_bytes(3);
        assert_eq!(rest.as_ptr(), at.wrapping_add(1));
        assert_eq!(rest[..], [2, 3, 4]);
    }

    #[test]
    fn reads_that_span_chunks_share_one_buffer() {
        let mut chunks = chunks(&[vec![1], vec![2, 3], vec![4]]);
        let one = chunks.copy_to_bytes(2);
        let two = chunks.copy_to_bytes(2);
        assert_eq!((&one[..], &two[..]), (&[1, 2][..], &[3, 4][..]));
        assert_eq!(two.as_ptr(), one.as_ptr().wrapping_add(2));
        assert_eq!(chunks.remaining(), 0);
    }

    #[test]
    fn small_chunks_are_merged() {
        let mut chunks = ChunkBuffer::default();
        for n in 0..20_000_u32 {
            chunks.push(Bytes::from(vec![n as u8]));
            assert!(chunks.chunks.len() <= CHUNKS_MIN + chunks.bytes / CHUNK_BYTES_MIN);
        }
        let all = chunks.copy_to_bytes(20_000);
        assert!(all.iter().zip(0..20_000_u32).all(|(&a, n)| a == n as u8));
        assert!(chunks.chunks.capacity() <= 2 * CHUNKS_KEPT);
    }

    proptest! {
        #[test]
        fn the_buffer_reads_like_its_concatenated_chunks(
            all in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..20), 0..20),
            steps in proptest::collection::vec((any::<bool>(), 0..30_usize), 0..30),
        ) {
            let mut chunks = chunks(&all);
            let whole = all.concat();
            let mut rest = &whole[..];
            for (is_skipped, bytes) in steps {
                prop_assert_eq!(chunks.first::<4>(), rest.first_chunk::<4>().copied());
                let bytes = bytes.min(rest.len());
                if is_skipped {
                    chunks.advance(bytes);
                } else {
                    prop_assert_eq!(&chunks.copy_to_bytes(bytes)[..], &rest[..bytes]);
                }
                rest = &rest[bytes..];
                prop_assert_eq!(chunks.remaining(), rest.len());
                prop_assert_eq!(chunks.chunk().is_empty(), rest.is_empty());
            }
        }
    }
}
