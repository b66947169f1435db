//! The single changes that the tests make to a store at rest: a flipped bit, a truncation or a removed file.

use std::fmt;
use std::sync::Arc;

use crate::disk::Contents;

#[derive(Clone, Debug)]
pub struct Mutation {
    pub file: String,
    pub kind: MutationKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MutationKind {
    /// Counted from the lowest bit of the first byte.
    FlippedBit(u64),
    /// The file's length afterwards.
    Truncated(u64),
    Removed,
}

impl Mutation {
    pub fn apply(&self, golden: &Contents) -> Contents {
        let mut contents = golden.clone();
        match self.kind {
            MutationKind::FlippedBit(bit) => {
                let mut bytes = golden[&self.file].to_vec();
                bytes[bit as usize / 8] ^= 1 << (bit % 8);
                contents.insert(self.file.clone(), Arc::new(bytes));
            }
            MutationKind::Truncated(len) => {
                let bytes = golden[&self.file][..len as usize].to_vec();
                contents.insert(self.file.clone(), Arc::new(bytes));
            }
            MutationKind::Removed => {
                contents.remove(&self.file);
            }
        }
        contents
    }

    /// Returns the affected byte range of the file.
    pub fn touched(&self) -> std::ops::Range<u64> {
        match self.kind {
            MutationKind::FlippedBit(bit) => bit / 8..bit / 8 + 1,
            MutationKind::Truncated(len) => len..u64::MAX,
            MutationKind::Removed => 0..u64::MAX,
        }
    }
}

impl fmt::Display for Mutation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            MutationKind::FlippedBit(bit) => {
                write!(f, "{}: bit {} of byte {} flipped", self.file, bit % 8, bit / 8)
            }
            MutationKind::Truncated(len) => write!(f, "{}: truncated to {len} bytes", self.file),
            MutationKind::Removed => write!(f, "{}: removed", self.file),
        }
    }
}
