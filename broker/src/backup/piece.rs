//! Pieces: the objects that hold the bytes of a part.
//!
//! A piece's name has its range and its checksum, so a listing tells which bytes are stored, and no index can go stale.
//! Pieces may overlap, because an interrupted backup and the next one can end a growing segment at different bytes.
//! Plain and compressed pieces may be mixed in one part.

use std::ops::Range;

use bytes::Bytes;
use millpond_protocol::call::BACKUP_READ_BYTES_MAX;
use xxhash_rust::xxh3::Xxh3;

/// The size of the largest piece. Each is one plain `PUT`, so there are no multipart uploads to abandon.
pub(super) const PIECE_BYTES_MAX: u64 = BACKUP_READ_BYTES_MAX as u64;

/// The fastest ordinary level. Most of the gain is the log's padding, which every level removes.
const ZSTD_LEVEL: i32 = 1;

/// A byte range of the part with a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Piece {
    pub range: Range<u64>,
    /// The checksum of the object, so a damaged one never reaches the decompressor.
    digest: u128,
    /// The size of the frame, if the piece is compressed.
    frame_bytes: Option<u64>,
    /// The size of the object, which differs from [`Self::object_bytes`] if it is truncated.
    pub stored_bytes: u64,
}

/// One step through the range of a part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Tile {
    /// This piece supplies this range.
    Stored(Piece, Range<u64>),
    /// No intact piece has this range. A truncated one may claim it.
    Gap(Range<u64>, Option<Piece>),
}

impl Piece {
    /// Returns the piece for these bytes, and its object. It is compressed if that is allowed and saves space.
    pub fn pack(key: &str, start: u64, bytes: Bytes, may_compress: bool) -> (Self, Bytes) {
        let range = start..start + bytes.len() as u64;
        let frame = may_compress.then(|| compress(&bytes)).flatten();
        let frame_bytes = frame.as_ref().map(|frame| frame.len() as u64);
        let object = frame.unwrap_or(bytes);
        let piece = Self {
            range,
            digest: digest(key, start, &object),
            frame_bytes,
            stored_bytes: object.len() as u64,
        };
        (piece, object)
    }

    /// Returns the bytes of the range, or `None` if the object is corrupt. It allocates no more than the range.
    pub fn unpack(&self, key: &str, object: Bytes) -> Option<Bytes> {
        if digest(key, self.range.start, &object) != self.digest {
            return None;
        }
        let length = self.bytes() as usize;
        let bytes = match self.frame_bytes {
            Some(_) => zstd::bulk::decompress(&object, length).ok()?.into(),
            None => object,
        };
        (bytes.len() == length).then_some(bytes)
    }

    /// Parses the last component of an object's name. Returns `None` for any name that [`Self::name`] does not return.
    pub fn parse(name: &str, stored_bytes: u64) -> Option<Self> {
        let mut fields = name.trim_end_matches(".zst").split('-');
        let number = |field: &str| u64::from_str_radix(field, 16).ok();
        let piece = Self {
            range: number(fields.next()?)?..number(fields.next()?)?,
            digest: u128::from_str_radix(fields.next()?, 16).ok()?,
            frame_bytes: fields.next().and_then(number),
            stored_bytes,
        };
        let is_bounded = |bytes| (1..=PIECE_BYTES_MAX).contains(&bytes);
        (piece.name() == name && is_bounded(piece.bytes()) && is_bounded(piece.object_bytes()))
            .then_some(piece)
    }

    pub fn name(&self) -> String {
        let Range { start, end } = self.range;
        let name = format!("{start:012x}-{end:012x}-{:032x}", self.digest);
        match self.frame_bytes {
            Some(bytes) => format!("{name}-{bytes:x}.zst"),
            None => name,
        }
    }

    /// Returns the size of the range.
    pub fn bytes(&self) -> u64 {
        self.range.end.saturating_sub(self.range.start)
    }

    /// Returns the size of the intact object.
    pub fn object_bytes(&self) -> u64 {
        self.frame_bytes.unwrap_or(self.bytes())
    }
}

/// The digest covers the piece's place too, so that a misplaced object fails it.
fn digest(key: &str, start: u64, object: &[u8]) -> u128 {
    let mut digest = Xxh3::new();
    digest.update(key.as_bytes());
    digest.update(&start.to_le_bytes());
    digest.update(object);
    digest.digest128()
}

/// Returns `None` unless the frame is smaller than the bytes.
fn compress(bytes: &[u8]) -> Option<Bytes> {
    let frame = zstd::bulk::compress(bytes, ZSTD_LEVEL).ok()?;
    (frame.len() < bytes.len()).then(|| frame.into_boxed_slice().into())
}

/// Covers `range` with as few pieces as possible, in order.
pub(super) fn tile(mut pieces: Vec<Piece>, range: Range<u64>) -> Vec<Tile> {
    pieces.sort_unstable_by_key(|piece| (piece.range.start, piece.range.end, piece.digest));
    let (intact, truncated): (Vec<_>, Vec<_>) =
        pieces.into_iter().partition(|piece| piece.stored_bytes == piece.object_bytes());
    let mut intact = intact.into_iter().peekable();
    let mut tiles = Vec::new();
    let mut at = range.start;
    while at < range.end {
        // Of the pieces that start at or before this byte, take the one that reaches furthest.
        let started = std::iter::from_fn(|| intact.next_if(|piece| piece.range.start <= at));
        let best = started.max_by_key(|piece| piece.range.end);
        let from = at;
        match best.filter(|piece| piece.range.end > from) {
            Some(piece) => {
                at = piece.range.end.min(range.end);
                tiles.push(Tile::Stored(piece, from..at));
            }
            None => {
                at = intact.peek().map_or(range.end, |next| next.range.start.min(range.end));
                let claimant = truncated.iter().find(|piece| piece.range.contains(&from));
                tiles.push(Tile::Gap(from..at, claimant.cloned()));
            }
        }
    }
    tiles
}

/// Splits a range at the multiples of the largest piece, so that a repeated upload writes the same objects.
pub(super) fn split(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let from = move |start: u64| {
        let end = (start + 1).next_multiple_of(PIECE_BYTES_MAX).min(range.end);
        (start < end).then_some(start..end)
    };
    std::iter::successors(from(range.start), move |previous| from(previous.end))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn piece(range: Range<u64>) -> Piece {
        Piece::pack("key", range.start, vec![7; range.count()].into(), false).0
    }

    fn compressed(bytes: usize) -> (Piece, Bytes) {
        Piece::pack("key", 0, vec![7; bytes].into(), true)
    }

    #[test]
    fn a_compressed_piece_is_known_by_its_name_and_shows_truncation_in_a_listing() {
        let (piece, object) = compressed(4_096);
        let name = piece.name();
        let size = object.len() as u64;
        assert!(size < 100);
        assert_eq!(Piece::parse(&name, size), Some(piece.clone()));
        assert_eq!(piece.unpack("key", object).unwrap(), vec![7; 4_096]);
        let whole = tile(vec![piece.clone()], 0..4_096);
        assert_eq!(whole, [Tile::Stored(piece, 0..4_096)]);
        let short = Piece::parse(&name, size - 1).unwrap();
        let found = tile(vec![short.clone()], 0..4_096);
        assert_eq!(found, [Tile::Gap(0..4_096, Some(short))]);
        assert_eq!(Piece::parse(&format!("{name}.zst"), size), None);
    }

    #[test]
    fn bytes_that_do_not_shrink_are_stored_as_they_are() {
        let (piece, object) = compressed(3);
        assert_eq!((piece.frame_bytes, &object[..]), (None, &[7; 3][..]));
    }

    #[test]
    fn a_frame_with_a_right_checksum_must_still_fill_exactly_its_range() {
        let (piece, object) = compressed(1 << 20);
        for end in [4_096, 2 << 20] {
            let claimed = Piece { range: 0..end, ..piece.clone() };
            assert_eq!(claimed.unpack("key", object.clone()), None);
        }
        assert_eq!(piece.unpack("other", object), None);
    }

    #[test]
    fn overlaps_are_skipped_and_gaps_and_truncated_pieces_are_found() {
        let short = Piece { stored_bytes: 3, ..piece(20..30) };
        let pieces = vec![
            piece(30..50),
            piece(0..5),
            piece(0..10),
            piece(5..20),
            short.clone(),
            piece(60..90),
        ];
        let expected = [
            Tile::Stored(piece(0..10), 0..10),
            Tile::Stored(piece(5..20), 10..20),
            Tile::Gap(20..30, Some(short)),
            Tile::Stored(piece(30..50), 30..50),
            Tile::Gap(50..60, None),
            Tile::Stored(piece(60..90), 60..70),
        ];
        assert_eq!(tile(pieces, 0..70), expected);
        assert_eq!(tile(Vec::new(), 3..9), [Tile::Gap(3..9, None)]);
    }

    #[test]
    fn a_name_holds_the_piece_and_nothing_else_parses() {
        let name = piece(16..32).name();
        assert_eq!(Piece::parse(&name, 16), Some(piece(16..32)));
        for other in
            ["", "notes.txt", "10-20-ff", &format!("{name}-1"), &name.replacen("010", "030", 1)]
        {
            assert_eq!(Piece::parse(other, 16), None, "{other}");
        }
    }

    #[test]
    fn ranges_are_split_at_fixed_positions() {
        let max = PIECE_BYTES_MAX;
        let ranges: Vec<_> = split(5..2 * max + 1).collect();
        assert_eq!(ranges, [5..max, max..2 * max, 2 * max..2 * max + 1]);
        assert_eq!(split(max..max).count(), 0);
    }
}
