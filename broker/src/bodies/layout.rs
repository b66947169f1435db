//! Remembers where the messages of verified records are, so that a scattered read need not read a whole record.
//!
//! A record holds a batch of up to thousands of messages under one checksum. Its *layout* divides it into blocks of
//! whole messages, which the log can read and verify alone. A layout takes 12 bytes per block, about 1% of the record.
//!
//! A message's own checksum would not do, because it does not show that it is the right message.
//!
//! Layouts borrow their memory from the body cache, up to a quarter of it. When that is full, idle layouts are dropped,
//! then the blocks of the others are merged, and only then are layouts in use dropped. So a growing number of retries
//! makes each read gradually longer.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use millpond_protocol::message::MessageView;
use millpond_protocol::{Offset, Timestamp, TopicId};
use millpond_wal::{BodyPosition, Boundary};
use parking_lot::Mutex;

use super::{Cache, Run, Span};

/// The size of a new block. A block that holds only one message may be larger.
const BLOCK_BYTES: usize = 1 << 10;
/// Blocks are merged up to this size.
const BLOCK_BYTES_MAX: usize = 32 << 10;
/// A smaller record gets no layout, because reading all of it is cheap.
const RECORD_BYTES_MIN: usize = 4 << 10;
/// Layouts may use this fraction of the cache.
const CACHE_DIVISOR: usize = 4;
/// A layout is idle if it has not been used for this long.
const IDLE_AFTER: Duration = Duration::from_secs(60);
/// The memory of a layout apart from its marks, in a tree whose nodes may be half empty.
const LAYOUT_BYTES: usize = 2 * size_of::<(Key, Layout)>() + 16;

/// A topic, and the first offset of a record.
type Key = (TopicId, Offset);

/// The layouts of the records that scattered reads have visited. Only reader threads wait for its lock.
pub(super) struct Layouts {
    cache: Arc<Cache>,
    capacity: usize,
    table: Mutex<LayoutTable>,
}

#[derive(Default)]
struct LayoutTable {
    layouts: BTreeMap<Key, Layout>,
    bytes: usize,
}

struct Layout {
    /// The position of the first message.
    origin: BodyPosition,
    stamp: Timestamp,
    /// The start of each block, and the end of the last one.
    marks: Box<[Mark]>,
    used_at: Instant,
}

#[derive(Copy, Clone)]
struct Mark {
    /// The number of messages before the boundary.
    messages: u32,
    boundary: Boundary,
}

/// Consecutive blocks of one record.
pub(super) struct Blocks {
    pub origin: BodyPosition,
    pub part: Range<Boundary>,
    /// The offset of the first message in the blocks.
    pub base: Offset,
    pub stamp: Timestamp,
}

impl Blocks {
    pub fn bytes(&self) -> usize {
        self.part.end.at() - self.part.start.at()
    }
}

impl Layouts {
    pub fn new(cache: Arc<Cache>) -> Self {
        Self { capacity: cache.capacity() / CACHE_DIVISOR, cache, table: Mutex::default() }
    }

    /// Notes the layout of `run`, which is all the messages of a verified record and starts at `origin`.
    pub fn add(&self, topic: TopicId, run: &Run, origin: BodyPosition, now: Instant) {
        if run.messages.len() < RECORD_BYTES_MIN || run.count < 2 {
            return;
        }
        let Some(marks) = marks_of(run) else { return };
        let layout = Layout { origin, stamp: run.stamp, marks, used_at: now };
        let mut table = self.table.lock();
        table.bytes += layout.bytes();
        if let Some(replaced) = table.layouts.insert((topic, run.base), layout) {
            table.bytes -= replaced.bytes();
        }
        if table.bytes > self.capacity {
            // Shrinking visits every layout, so free enough for many more.
            table.shrink_to(self.capacity / 8 * 7, now);
        }
        self.cache.lend(table.bytes);
    }

    /// Drops the layout that holds `offset`.
    pub fn remove(&self, topic: TopicId, offset: Offset) {
        let mut table = self.table.lock();
        if let Some((base, _)) = table.holding(topic, offset)
            && let Some(removed) = table.layouts.remove(&(topic, base))
        {
            table.bytes -= removed.bytes();
            self.cache.lend(table.bytes);
        }
    }

    /// Returns whether the record that holds `offset` has a layout. Returns false rather than wait for the lock.
    pub fn has(&self, topic: TopicId, offset: Offset) -> bool {
        self.table.try_lock().is_some_and(|mut table| table.holding(topic, offset).is_some())
    }

    /// Returns the blocks that hold the front of `span`: the first one, and as many more as fit into `bytes`.
    pub fn find(&self, span: Span, bytes: usize, now: Instant) -> Option<Blocks> {
        let mut table = self.table.lock();
        let (base, layout) = table.holding(span.topic, span.offset)?;
        layout.used_at = now;
        let nth = (span.offset.0 - base.0) as u32;
        let marks = &layout.marks[layout.block_of(nth)..];
        let first = marks[0];
        let mut last = marks[1];
        for next in &marks[2..] {
            let is_covered = last.messages >= nth.saturating_add(span.count);
            if is_covered || next.boundary.at() - first.boundary.at() > bytes {
                break;
            }
            last = *next;
        }
        Some(Blocks {
            origin: layout.origin,
            part: first.boundary..last.boundary,
            base: Offset(base.0 + u64::from(first.messages)),
            stamp: layout.stamp,
        })
    }
}

impl LayoutTable {
    /// Returns the layout of the record that holds `offset`, and the record's first offset.
    fn holding(&mut self, topic: TopicId, offset: Offset) -> Option<(Offset, &mut Layout)> {
        let (&(of, base), layout) = self.layouts.range_mut(..=(topic, offset)).next_back()?;
        (of == topic && offset.0 - base.0 < u64::from(layout.messages())).then_some((base, layout))
    }

    fn shrink_to(&mut self, bytes: usize, now: Instant) {
        // 1. Drop the idle layouts. Most of them belong to messages that are finished.
        self.layouts.retain(|_, layout| now.saturating_duration_since(layout.used_at) < IDLE_AFTER);
        self.bytes = self.layouts.values().map(Layout::bytes).sum();
        // 2. Merge blocks, the smallest first.
        let mut block_bytes = BLOCK_BYTES;
        while self.bytes > bytes && block_bytes < BLOCK_BYTES_MAX {
            block_bytes *= 2;
            for layout in self.layouts.values_mut() {
                self.bytes -= layout.bytes();
                layout.merge_blocks(block_bytes);
                self.bytes += layout.bytes();
                if self.bytes <= bytes {
                    return;
                }
            }
        }
        if self.bytes <= bytes {
            return;
        }
        // 3. Drop the least recently used.
        let by_use = self.layouts.iter().map(|(key, it)| (it.used_at, *key));
        let mut by_use: Vec<_> = by_use.collect();
        by_use.sort_unstable();
        for (_, key) in by_use {
            if self.bytes > bytes
                && let Some(removed) = self.layouts.remove(&key)
            {
                self.bytes -= removed.bytes();
            }
        }
    }
}

impl Layout {
    /// Joins neighboring blocks as long as the result has at most `block_bytes`.
    fn merge_blocks(&mut self, block_bytes: usize) {
        let mut marks = std::mem::take(&mut self.marks).into_vec();
        // `marks[..kept]` is the result so far. A mark is needed if the block would be too long without it.
        let mut kept = 1;
        for nth in 1..marks.len() {
            let start = marks[kept - 1].boundary.at();
            let next = marks.get(nth + 1);
            if next.is_none_or(|next| next.boundary.at() - start > block_bytes) {
                marks[kept] = marks[nth];
                kept += 1;
            }
        }
        // Shrinking in place would leave many small holes in the heap.
        self.marks = if kept < marks.len() { marks[..kept].into() } else { marks.into() };
    }

    /// Returns the number of the block that holds the `nth` message.
    fn block_of(&self, nth: u32) -> usize {
        // The messages of a batch usually have similar sizes. A right guess saves the cache misses of a search.
        let blocks = self.marks.len() as u64 - 1;
        let guess = (u64::from(nth) * blocks / u64::from(self.messages())) as usize;
        let holds =
            |&at: &usize| (self.marks[at].messages..self.marks[at + 1].messages).contains(&nth);
        let mut near = guess.saturating_sub(1)..=guess;
        near.find(holds)
            .unwrap_or_else(|| self.marks.partition_point(|mark| mark.messages <= nth) - 1)
    }

    fn messages(&self) -> u32 {
        self.marks.last().map_or(0, |end| end.messages)
    }

    fn bytes(&self) -> usize {
        LAYOUT_BYTES + size_of_val(&*self.marks)
    }
}

/// Divides a run into blocks. Returns `None` if it has fewer messages than it claims.
fn marks_of(run: &Run) -> Option<Box<[Mark]>> {
    let mut marks = Vec::new();
    let mut boundary = Boundary::START;
    let mut end = 0;
    for messages in 0..run.count {
        let (view, _) = MessageView::split(&run.messages[end..]).ok()?;
        let length = view.bytes().len();
        if messages == 0 || end + length - boundary.at() > BLOCK_BYTES {
            boundary = boundary.after(&run.messages[boundary.at()..end]);
            marks.push(Mark { messages, boundary });
        }
        end += length;
    }
    marks.push(Mark {
        messages: run.count,
        boundary: boundary.after(&run.messages[boundary.at()..end]),
    });
    Some(marks[..].into())
}
