//! One simulated file: the contents that readers see, and the contents that a power loss would leave.
//!
//! The bytes and the length exist twice: cached (the page cache) and durable (the disk). A dirty sector may reach the
//! disk at any time, and has certainly reached it only after a sync. After a failed sync, the two copies of a sector
//! can differ although it is not dirty.

use std::collections::BTreeMap;
use std::ops::Range;

use super::fault_counts::Loss;
use super::pages::{PAGE_BYTES, Pages, SECTORS_PER_PAGE, page_slices};
use super::rng::Rng;

#[derive(Clone, Debug, Default)]
pub(super) struct Inode {
    cached: Pages,
    durable: Pages,
    /// For each page, one bit per dirty sector. No entry has an empty mask.
    dirty: BTreeMap<u64, u8>,
    cached_len: u64,
    durable_len: u64,
    /// Space that `preallocate` reserved.
    reserved_len: u64,
    /// Bytes that the disk cannot read.
    unreadable: Vec<Range<u64>>,
    pub(super) opens: usize,
}

impl Inode {
    pub(super) fn len(&self) -> u64 {
        self.cached_len
    }

    pub(super) fn write(&mut self, offset: u64, data: &[u8], rng: &mut Rng) {
        if data.is_empty() {
            return;
        }
        for slice in page_slices(offset, data.len()) {
            let dirty = self.dirty.entry(slice.page).or_insert(0);
            let overwritten = *dirty & slice.sectors();
            *dirty |= slice.sectors();
            // The kernel may write back at any time, so the version being overwritten may already be on the disk.
            if overwritten != 0 && rng.percent(WRITEBACK_PERCENT) {
                for sector in bits(overwritten) {
                    self.durable.copy_sector(&self.cached, slice.page, sector);
                }
            }
        }
        self.cached.write(offset, data);
        self.cached_len = self.cached_len.max(offset + data.len() as u64);
    }

    /// Writes whole pages through to the disk. No other part of the file becomes durable.
    pub(super) fn write_durable(&mut self, offset: u64, data: &[u8]) {
        if data.is_empty() {
            return;
        }
        self.cached.write(offset, data);
        for slice in page_slices(offset, data.len()) {
            self.durable.copy_page(&self.cached, slice.page);
            self.dirty.remove(&slice.page);
        }
        let end = offset + data.len() as u64;
        self.cached_len = self.cached_len.max(end);
        self.durable_len = self.durable_len.max(end);
    }

    pub(super) fn set_len(&mut self, len: u64) {
        for page in self.cached.pages_from(len / PAGE_BYTES as u64) {
            self.dirty.insert(page, u8::MAX);
        }
        self.cached.cut(len);
        self.cached_len = len;
        self.reserved_len = self.reserved_len.min(len);
    }

    pub(super) fn preallocate(&mut self, bytes: u64) {
        self.reserved_len = self.reserved_len.max(bytes);
        self.cached_len = self.cached_len.max(bytes);
    }

    pub(super) fn read(&self, offset: u64, buf: &mut [u8]) -> usize {
        let bytes = self.readable(offset, buf.len());
        self.cached.read(offset, &mut buf[..bytes]);
        bytes
    }

    /// Reads what the disk would hold after the dirty sectors were written back. This reveals the losses of a failed
    /// sync.
    pub(super) fn read_uncached(&self, offset: u64, buf: &mut [u8]) -> usize {
        let bytes = self.readable(offset, buf.len());
        self.durable.read(offset, &mut buf[..bytes]);
        for slice in page_slices(offset, bytes) {
            let Some(&dirty) = self.dirty.get(&slice.page) else {
                continue;
            };
            let mut disk = Pages::default();
            for sector in bits(u8::MAX) {
                let newest = if dirty & (1 << sector) == 0 { &self.durable } else { &self.cached };
                disk.copy_sector(newest, slice.page, sector);
            }
            disk.read(offset + slice.done as u64, &mut buf[slice.done..slice.done + slice.bytes]);
        }
        bytes
    }

    pub(super) fn sync(&mut self) {
        for (page, sectors) in std::mem::take(&mut self.dirty) {
            if sectors == u8::MAX {
                self.durable.copy_page(&self.cached, page);
            } else {
                for sector in bits(sectors) {
                    self.durable.copy_sector(&self.cached, page, sector);
                }
            }
        }
        self.durable.cut(self.cached_len);
        self.durable_len = self.cached_len;
    }

    /// Simulates a failed sync, and returns the number of sectors lost. Some sectors reach the disk and the others
    /// never will. All are marked clean, so the next sync has nothing to do and succeeds.
    pub(super) fn sync_failing(&mut self, rng: &mut Rng) -> u64 {
        let mut lost = 0;
        for (page, sectors) in std::mem::take(&mut self.dirty) {
            for sector in bits(sectors) {
                // Lose at least one sector, or the failure would have no effect.
                if lost > 0 && rng.percent(50) {
                    self.durable.copy_sector(&self.cached, page, sector);
                } else {
                    lost += 1;
                }
            }
        }
        if rng.percent(50) {
            self.durable.cut(self.cached_len);
            self.durable_len = self.cached_len;
        }
        lost
    }

    pub(super) fn is_at_risk(&self) -> bool {
        !self.dirty.is_empty() || self.durable_len != self.cached_len
    }

    /// Simulates a power loss. Some unsynced sectors and one of the possible lengths survive. Blocks that were never
    /// synced may hold the bytes of `donor`, as if that file had used them before.
    pub(super) fn lose_power(&mut self, donor: Option<&Inode>, rng: &mut Rng) -> Loss {
        let unsynced_from = self.durable_len.div_ceil(PAGE_BYTES as u64);
        let pattern = SurvivalPattern::draw(rng);
        let total: u32 = self.dirty.values().map(|mask| mask.count_ones()).sum();
        let cut = rng.below(u64::from(total) + 1);
        let mut loss = Loss::default();
        for (page, sectors) in std::mem::take(&mut self.dirty) {
            for sector in bits(sectors) {
                if pattern.keeps(loss.kept + loss.lost, cut, rng) {
                    self.durable.copy_sector(&self.cached, page, sector);
                    loss.kept += 1;
                    loss.hole |= loss.lost > 0;
                    continue;
                }
                loss.lost += 1;
                if page >= unsynced_from && rng.percent(GARBAGE_PERCENT) {
                    self.leave_garbage(page, sector, donor, rng);
                    loss.stale += u64::from(donor.is_some());
                    loss.noise += u64::from(donor.is_none());
                }
            }
        }
        let low = self.durable_len.min(self.cached_len);
        let high = self.durable_len.max(self.cached_len);
        self.durable_len = match rng.below(3) {
            0 => self.durable_len,
            1 => self.cached_len,
            _ => low + rng.below(high - low + 1),
        };
        loss.length = self.durable_len != self.cached_len;
        self.durable.cut(self.durable_len);
        self.cached = self.durable.clone();
        self.cached_len = self.durable_len;
        self.reserved_len = self.reserved_len.min(self.durable_len);
        self.opens = 0;
        loss
    }

    /// Bit rot: the same wrong bytes in the cache and on the disk.
    pub(super) fn corrupt(&mut self, offset: u64, bytes: usize) {
        let bytes = self.readable(offset, bytes);
        for pages in [&mut self.cached, &mut self.durable] {
            let mut data = vec![0; bytes];
            pages.read(offset, &mut data);
            data.iter_mut().for_each(|b| *b ^= 0x5a);
            pages.write(offset, &data);
        }
    }

    pub(super) fn fail_reads(&mut self, bytes: Range<u64>) {
        self.unreadable.push(bytes);
    }

    /// Returns whether a read overlaps a bad sector.
    pub(super) fn fails_to_read(&self, offset: u64, bytes: usize) -> bool {
        let end = offset.saturating_add(bytes as u64);
        let meets = |bad: &Range<u64>| bad.start < end && offset < bad.end;
        self.unreadable.iter().any(meets)
    }

    /// Returns the disk space that the file takes.
    pub(super) fn used_bytes(&self) -> u64 {
        let reserved_pages = self.reserved_len.div_ceil(PAGE_BYTES as u64);
        let beyond = self.cached.pages_from(reserved_pages).count() as u64;
        (reserved_pages + beyond) * PAGE_BYTES as u64
    }

    /// Returns the additional disk space that a write would need.
    pub(super) fn bytes_needed(&self, offset: u64, bytes: usize) -> u64 {
        let reserved_pages = self.reserved_len.div_ceil(PAGE_BYTES as u64);
        let fresh = |page: &u64| {
            *page >= reserved_pages && self.cached.pages_from(*page).next() != Some(*page)
        };
        let pages = page_slices(offset, bytes).map(|slice| slice.page).filter(fresh);
        pages.count() as u64 * PAGE_BYTES as u64
    }

    fn leave_garbage(&mut self, page: u64, sector: u32, donor: Option<&Inode>, rng: &mut Rng) {
        match donor {
            // Stale but valid bytes are the hardest case: an old entry at the expected position.
            Some(donor) => self.durable.copy_sector(&donor.durable, page, sector),
            None => {
                let noise = rng.next().to_le_bytes().repeat(crate::storage::SECTOR_BYTES / 8);
                let at = page * PAGE_BYTES as u64 + u64::from(sector) * noise.len() as u64;
                self.durable.write(at, &noise);
            }
        }
    }

    fn readable(&self, offset: u64, bytes: usize) -> usize {
        let rest = self.cached_len.saturating_sub(offset);
        usize::try_from(rest).map_or(bytes, |rest| rest.min(bytes))
    }
}

/// Selects the dirty sectors of a file that survive a power loss.
enum SurvivalPattern {
    None,
    All,
    /// Those before the cut: the usual torn tail.
    Before,
    /// Those after the cut: a hole followed by valid bytes, which ext4 does produce.
    After,
    Any {
        percent: u64,
    },
}

impl SurvivalPattern {
    fn draw(rng: &mut Rng) -> SurvivalPattern {
        match rng.below(8) {
            0 => SurvivalPattern::None,
            1 => SurvivalPattern::All,
            2 | 3 => SurvivalPattern::Before,
            4 => SurvivalPattern::After,
            5 => SurvivalPattern::Any { percent: 5 },
            6 => SurvivalPattern::Any { percent: 50 },
            _ => SurvivalPattern::Any { percent: 95 },
        }
    }

    fn keeps(&self, seen: u64, cut: u64, rng: &mut Rng) -> bool {
        match self {
            SurvivalPattern::None => false,
            SurvivalPattern::All => true,
            SurvivalPattern::Before => seen < cut,
            SurvivalPattern::After => seen >= cut,
            SurvivalPattern::Any { percent } => rng.percent(*percent),
        }
    }
}

fn bits(mask: u8) -> impl Iterator<Item = u32> {
    (0..SECTORS_PER_PAGE).filter(move |bit| mask & (1 << bit) != 0)
}

const WRITEBACK_PERCENT: u64 = 12;
const GARBAGE_PERCENT: u64 = 25;
