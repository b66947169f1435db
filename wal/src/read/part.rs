//! Reads a part of a record whose whole body has been verified before.
//!
//! On disk, one checksum covers a whole record. A caller that holds a verified body can note [`Boundary`]s in it, each
//! with the CRC of all bytes before it. The bytes between any two boundaries can then be read and verified alone:
//!
//! ```text
//! crc(bytes[..to]) == crc(bytes[from..to]), continued from crc(bytes[..from])
//! ```
//!
//! Boundaries do not depend on each other, so the caller may forget any of them to save memory.

use std::ops::Range;

use crc32fast::Hasher;

use crate::format::entry::LogIndex;
use crate::read::catalog::Segment;
use crate::read::reader::LogReader;
use crate::read::retire::{Pin, Shared};
use crate::storage::Storage;

/// A position in a segment file, inside a record's body. It becomes invalid when the segment is compacted or removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BodyPosition {
    index: LogIndex,
    segment: [u8; 16],
    generation: u32,
    position: u64,
}

impl BodyPosition {
    pub(crate) fn new<F>(segment: &Segment<F>, index: LogIndex, position: u64) -> Self {
        Self { index, segment: segment.uuid, generation: segment.generation, position }
    }

    /// Returns the position that is `bytes` further into the body.
    #[must_use]
    pub fn advanced(self, bytes: usize) -> Self {
        let position = self.position + bytes as u64;
        Self { position, ..self }
    }
}

/// A distance from a [`BodyPosition`], with the checksum of the bytes up to there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Boundary {
    at: u32,
    crc: u32,
}

impl Boundary {
    /// The boundary at the position itself.
    pub const START: Self = Self { at: 0, crc: 0 };

    /// Returns the boundary after `bytes`, which are the verified bytes that follow this one.
    #[must_use]
    pub fn after(self, bytes: &[u8]) -> Self {
        let mut hasher = Hasher::new_with_initial(self.crc);
        hasher.update(bytes);
        Self {
            // A record is smaller than 4 GiB.
            at: self.at + bytes.len() as u32,
            crc: hasher.finalize(),
        }
    }

    /// Returns the distance in bytes.
    pub fn at(self) -> usize {
        self.at as usize
    }
}

impl<S: Storage> LogReader<S> {
    /// Reads the bytes between two boundaries into `buf`, and returns them if they match the boundaries' checksums.
    ///
    /// Every failure is `None`. To learn the cause, read the whole record with [`LogReader::record`].
    pub fn read_part<'a>(
        &self,
        origin: &BodyPosition,
        part: &Range<Boundary>,
        buf: &'a mut Vec<u8>,
    ) -> Option<&'a [u8]> {
        let segment = self.segment_of(origin)?;
        buf.resize(part.end.at().checked_sub(part.start.at())?, 0);
        let from = origin.advanced(part.start.at());
        segment.fill(from.position, buf).ok()?;
        (part.start.after(buf) == part.end).then_some(buf)
    }

    /// Asks the kernel to prefetch the bytes between two boundaries. Does nothing unless the segment is sealed.
    pub fn prefetch_part(&self, origin: &BodyPosition, part: &Range<Boundary>) {
        if let Some(segment) = self.segment_of(origin)
            && let Some(sealed) = segment.sealed()
        {
            let position = |boundary: Boundary| origin.advanced(boundary.at()).position;
            sealed.will_need(position(part.start)..position(part.end));
        }
    }

    /// Pins the segment that `origin` points into, unless it has been replaced or removed.
    fn segment_of(&self, origin: &BodyPosition) -> Option<Pin<Segment<S::File>>> {
        let catalog = self.catalog.read();
        let segment = catalog.holding(origin.index).and_then(Shared::pin)?;
        let is_same = (segment.uuid, segment.generation) == (origin.segment, origin.generation);
        is_same.then_some(segment)
    }
}
