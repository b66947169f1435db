//! Decides which parts of a segment the kernel should prefetch.
//!
//! The records of a topic are interleaved with those of all other topics, so a reader of a backlog
//! touches scattered pages. The kernel does not recognize that as sequential, and would read each
//! page separately.
//!
//! A file is therefore divided into chunks. Once the readers together have visited several pages of
//! a chunk, the whole chunk and the next one are requested. It does not matter which topics they
//! read, how many messages they read at once, or in which order.
//!
//! An isolated read still costs only one page. Requests are only hints, and change no result.

use std::ops::Range;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::read::catalog::{Body, SealedBody, Segment};
use crate::storage::{BLOCK_BYTES, StorageFile};

const CHUNK_BYTES: u64 = 1 << 20;
/// A chunk is requested after this many visits to its pages. By then, reading single pages has
/// taken about as long as reading the whole chunk would.
pub(super) const VISITS_MIN: u8 = 8;
/// Records that are further apart than this are cheaper to read one by one.
pub(super) const SPACING_BYTES_MAX: u64 = CHUNK_BYTES / VISITS_MIN as u64;
/// The number of chunks in one request.
const CHUNKS_MAX: u64 = 2;
/// Visits and requests are forgotten after this time, because the kernel may have evicted the pages.
const FORGET_AFTER: Duration = Duration::from_secs(60);
/// The sizes into which a request is split. Linux truncates a hint at a limit that depends on the
/// device, and that is commonly between these two sizes. The range is therefore hinted twice, and
/// the smaller hints cover whatever the larger ones missed.
const HINT_BYTES: [u64; 2] = [CHUNK_BYTES, 128 << 10];

/// The recent reads of one file. It takes 3 bytes for each chunk.
#[derive(Debug, Default)]
pub(crate) struct ReadAhead(Mutex<Chunks>);

#[derive(Debug, Default)]
struct Chunks {
    all: Vec<Chunk>,
    forget_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Chunk {
    visits: u8,
    last_page: u8,
    is_requested: bool,
}

const _: () = assert!(CHUNK_BYTES / BLOCK_BYTES as u64 <= 1 << u8::BITS);

impl ReadAhead {
    /// Notes a read at a position within the file, and returns the bytes to request.
    fn visit(&self, position: u64, now: Instant) -> Option<Range<u64>> {
        let mut chunks = self.0.lock();
        let nth = position / CHUNK_BYTES;
        let page = (position % CHUNK_BYTES / BLOCK_BYTES as u64) as u8;
        let chunk = chunks.get(nth, now);
        if chunk.visits == VISITS_MIN || (chunk.visits > 0 && chunk.last_page == page) {
            return None;
        }
        chunk.visits += 1;
        chunk.last_page = page;
        match chunk.visits {
            VISITS_MIN => chunks.request(nth..nth + CHUNKS_MAX, now),
            _ => None,
        }
    }

    /// Returns the bytes to request for a reader that will visit many pages of a range within the file.
    fn announce(&self, range: Range<u64>, now: Instant) -> Option<Range<u64>> {
        let first = range.start / CHUNK_BYTES;
        let end = range.end.div_ceil(CHUNK_BYTES).min(first + CHUNKS_MAX);
        self.0.lock().request(first..end, now)
    }

    fn is_requested(&self, position: u64, now: Instant) -> bool {
        self.0.lock().get(position / CHUNK_BYTES, now).is_requested
    }
}

impl Chunks {
    fn get(&mut self, nth: u64, now: Instant) -> &mut Chunk {
        if self.forget_at.is_none_or(|at| at <= now) {
            self.all.clear();
            self.forget_at = Some(now + FORGET_AFTER);
        }
        let nth = nth as usize;
        if nth >= self.all.len() {
            self.all.resize(nth + 1, Chunk::default());
        }
        &mut self.all[nth]
    }

    /// Marks chunks as requested, and returns the byte range of those that had not been requested
    /// before.
    fn request(&mut self, chunks: Range<u64>, now: Instant) -> Option<Range<u64>> {
        let is_new = |nth: &u64| !std::mem::replace(&mut self.get(*nth, now).is_requested, true);
        let bytes = |nth| nth * CHUNK_BYTES..(nth + 1) * CHUNK_BYTES;
        let new = chunks.filter(is_new).map(bytes);
        new.reduce(|first, last| first.start..last.end)
    }
}

impl<F: StorageFile> Segment<F> {
    /// Notes a read of the segment's entries, and reads ahead if that is due.
    pub fn visit(&self, position: u64) {
        self.request(position, |readahead, now| readahead.visit(position, now));
    }

    /// Reads ahead for a reader that will visit many pages of a range of entries.
    pub fn announce(&self, range: Range<u64>) {
        self.request(range.start, |readahead, now| readahead.announce(range, now));
    }

    /// Requests a few pages of entries, unless their chunk has been requested.
    pub fn announce_pages(&self, range: Range<u64>) {
        self.request(range.start, |readahead, now| {
            (!readahead.is_requested(range.start, now)).then_some(range)
        });
    }

    /// Requests the bytes that `decide` returns. `position` is the reader's position in the file.
    /// It may come from a corrupt index, and so may be out of range.
    fn request(
        &self,
        position: u64,
        decide: impl FnOnce(&ReadAhead, Instant) -> Option<Range<u64>>,
    ) {
        match &self.body {
            Body::Open { file, open_index, readahead } => {
                let Some(range) = decide(readahead, Instant::now()) else {
                    return;
                };
                // Stop at the last entry. The rest of the file has yet to be written, and a direct
                // write is slower if its pages are cached.
                let last = open_index.read().locations.last().copied();
                let end = last.map_or(0, |last| last.position() + last.bytes() as u64);
                hints(range.start..range.end.min(end)).for_each(|hint| file.will_need(hint));
            }
            Body::Sealed(sealed) if position < sealed.footer.entries_end => {
                sealed.request(decide(&sealed.readahead, Instant::now()));
            }
            Body::Sealed(_) | Body::Lost { .. } => {}
        }
    }
}

impl<F: StorageFile> SealedBody<F> {
    /// Notes a read of a block of the index, and reads ahead if that is due.
    pub fn visit_index(&self, position: u64) {
        self.request(self.readahead.visit(position, Instant::now()));
    }

    fn request(&self, range: Option<Range<u64>>) {
        range.into_iter().flat_map(hints).for_each(|hint| self.will_need(hint));
    }

    /// Gives the kernel one hint, whatever has been requested before.
    pub fn will_need(&self, range: Range<u64>) {
        let range = range.start..range.end.min(self.footer.file_bytes());
        match &self.map {
            Some(map) => map.will_need(range.start as usize..range.end as usize),
            None => self.file.will_need(range),
        }
    }
}

/// Splits a range into hints, so that the kernel prefetches all of it. See `HINT_BYTES`.
fn hints(Range { start, end }: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let [_, smallest] = HINT_BYTES;
    let sizes = HINT_BYTES.into_iter();
    let sizes = sizes.filter(move |&bytes| bytes == smallest || end > start + smallest);
    sizes.flat_map(move |bytes| {
        let starts = (start..end).step_by(bytes as usize);
        starts.map(move |at| at..end.min(at + bytes))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: u64 = BLOCK_BYTES as u64;

    fn requests(
        readahead: &ReadAhead,
        pages: impl IntoIterator<Item = u64>,
        now: Instant,
    ) -> Vec<(u64, u64)> {
        let visit = |page| readahead.visit(page * PAGE, now);
        let chunks = |bytes: Range<u64>| (bytes.start / CHUNK_BYTES, bytes.end / CHUNK_BYTES);
        pages.into_iter().filter_map(visit).map(chunks).collect()
    }

    #[test]
    fn a_dense_reader_stays_a_chunk_ahead_and_requests_each_chunk_once() {
        let readahead = ReadAhead::default();
        let now = Instant::now();
        let pages = || (0..768).step_by(20);
        let expected = [(0, 2), (2, 3), (3, 4)];
        assert_eq!(requests(&readahead, pages(), now), expected);
        assert_eq!(requests(&readahead, pages(), now), []);
        assert_eq!(requests(&readahead, pages(), now + FORGET_AFTER), expected);
    }

    #[test]
    fn sparse_reads_and_rereads_of_one_page_request_nothing() {
        let readahead = ReadAhead::default();
        let now = Instant::now();
        assert_eq!(requests(&readahead, (0..10_000).step_by(50), now), []);
        assert_eq!(requests(&readahead, [7; 100], now), []);
    }

    #[test]
    fn the_smallest_hints_cover_the_whole_range() {
        let all = Vec::from_iter(hints(0..CHUNK_BYTES + PAGE));
        assert_eq!(all[..2], [0..CHUNK_BYTES, CHUNK_BYTES..CHUNK_BYTES + PAGE]);
        let bytes = all[2..].iter().map(|hint| hint.end - hint.start);
        assert_eq!(bytes.clone().max(), Some(128 << 10));
        assert_eq!(bytes.sum::<u64>(), CHUNK_BYTES + PAGE);
        assert_eq!(hints(0..PAGE).count(), 1);
    }
}
