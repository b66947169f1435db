//! Reads many short spans of messages, such as jittered retries, in one blocking call.
//!
//! Each span comes from the first of these that has it:
//!
//! 1. The cache.
//! 2. A few blocks of its record, if the record has a layout.
//! 3. The whole record, which then gets a layout.
//!
//! Blocks are verified against checksums that were computed from the verified record. If they do not match, or cannot
//! be read for any other reason, the layout is dropped and step 3 finds the cause.

use std::time::{Duration, Instant};

use bytes::Bytes;
use millpond_protocol::{Offset, TopicId};
use millpond_wal::storage::Storage;

use super::{Bodies, BodyError, RECORD_BYTES_FREE, ReadSize, Run, measure, read_rows};

/// A span of at most this many messages is short enough for a scattered read.
pub const SPAN_MESSAGES_MAX: u32 = 64;
/// The maximum number of spans in one call.
pub const SPANS_MAX: usize = 1_024;
/// A call ends early after this time, so that other clients get their turn on the reader threads.
const CALL_TIME_MAX: Duration = Duration::from_millis(2);
/// A read of blocks that takes longer than this has probably waited for the disk.
const DISK_WAIT_MIN: Duration = Duration::from_micros(50);
/// After such a wait, this many of the following spans are prefetched, so that the disk reads them in parallel.
const PREFETCH_SPANS: usize = 32;
/// The memory of a returned run, apart from its messages.
const RUN_BYTES: usize = size_of::<(TopicId, Run)>();

/// Consecutive offsets of one topic.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Span {
    pub topic: TopicId,
    pub offset: Offset,
    pub count: u32,
}

/// Performs [`Bodies::read_scattered`]. Blocks.
pub(super) fn read<S: Storage>(
    bodies: &Bodies<S>,
    spans: &[Span],
    bytes: usize,
) -> Result<Vec<(TopicId, Run)>, BodyError> {
    let started = Instant::now();
    let mut reader = SpanReader { bodies, now: started, buffer: Vec::new(), has_waited: false };
    let mut out = Vec::with_capacity(spans.len());
    let mut used = 0;
    let mut prefetched = 0;
    for (nth, mut span) in spans.iter().copied().enumerate() {
        if std::mem::take(&mut reader.has_waited) && nth >= prefetched {
            prefetched = spans.len().min(nth + PREFETCH_SPANS);
            reader.prefetch(&spans[nth..prefetched]);
        }
        // A span may continue in the next record.
        while span.count > 0 {
            let left = bytes.saturating_sub(used);
            // Stop before a run of the average size would be read in vain.
            if !out.is_empty() && (left < used / out.len() || reader.now - started > CALL_TIME_MAX)
            {
                return Ok(out);
            }
            let runs = match reader.read_front(span, left) {
                Ok(runs) => runs,
                // The next call starts here, and reports the error.
                Err(_) if !out.is_empty() => return Ok(out),
                Err(error) => return Err(error),
            };
            for run in runs {
                if !out.is_empty() && used + run.messages.len() > bytes {
                    return Ok(out);
                }
                used += RUN_BYTES + run.messages.len();
                span.offset = run.end();
                span.count -= run.count;
                let is_stuck = run.count == 0;
                out.push((span.topic, detached(run)));
                if is_stuck {
                    return Ok(out);
                }
            }
        }
    }
    Ok(out)
}

/// Copies the messages of a run if they would keep a much larger buffer alive.
pub(super) fn detached(run: Run) -> Run {
    if run.messages.len() < run.pinned / 2 {
        Run { messages: Bytes::copy_from_slice(&run.messages), pinned: run.messages.len(), ..run }
    } else {
        run
    }
}

struct SpanReader<'a, S: Storage> {
    bodies: &'a Bodies<S>,
    /// The time after the last read from the log.
    now: Instant,
    /// Holds the blocks that were read last.
    buffer: Vec<u8>,
    /// The last read of blocks seems to have waited for the disk.
    has_waited: bool,
}

impl<S: Storage> SpanReader<'_, S> {
    /// Reads about `bytes` from the front of `span`, and at least one message.
    fn read_front(&mut self, span: Span, bytes: usize) -> Result<Vec<Run>, BodyError> {
        let Bodies { cache, layouts, reader, .. } = self.bodies;
        if let Some(runs) = cache.read(span.topic, span.offset, span.count, bytes) {
            return Ok(runs);
        }
        let before = self.now;
        if let Some(run) = self.read_blocks(span, bytes) {
            self.now = Instant::now();
            self.has_waited = self.now - before > DISK_WAIT_MIN;
            return Ok(vec![run]);
        }
        let end = span.offset.0 + u64::from(span.count);
        let runs = read_rows(reader, span, ReadSize::Bytes(bytes), |record, origin| {
            // A record whose messages are all wanted now may never be needed again.
            if record.base < span.offset || end < record.end().0 {
                layouts.add(span.topic, record, origin, before);
            }
        });
        self.now = Instant::now();
        runs
    }

    /// Reads the front of `span` through its record's layout. Returns `None` if the whole record must be read.
    fn read_blocks(&mut self, span: Span, bytes: usize) -> Option<Run> {
        let Bodies { layouts, reader, .. } = self.bodies;
        let blocks = layouts.find(span, bytes.min(RECORD_BYTES_FREE), self.now)?;
        if blocks.bytes() > RECORD_BYTES_FREE {
            // The block is one large message, for which the caller may have to reserve memory first.
            return None;
        }
        let Some(read) = reader.read_part(&blocks.origin, &blocks.part, &mut self.buffer) else {
            layouts.remove(span.topic, span.offset);
            return None;
        };
        let (_, skipped) = measure(read, (span.offset.0 - blocks.base.0) as u32, usize::MAX);
        let (count, length) = measure(&read[skipped..], span.count, bytes);
        Some(Run {
            base: span.offset,
            count,
            stamp: blocks.stamp,
            messages: Bytes::copy_from_slice(&read[skipped..][..length]),
            pinned: length,
        })
    }

    fn prefetch(&self, spans: &[Span]) {
        let Bodies { layouts, reader, .. } = self.bodies;
        for span in spans {
            if let Some(blocks) = layouts.find(*span, 0, self.now) {
                reader.prefetch_part(&blocks.origin, &blocks.part);
            }
        }
    }
}

#[cfg(test)]
mod tests;
