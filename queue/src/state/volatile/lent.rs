//! Keeps dead letters in memory for the accessor of version 0.1.0, which returns a reference.

use std::sync::OnceLock;

use millpond_protocol::{Offset, TopicId};

use crate::state::dead_letter::DeadLetter;

/// Decoded dead letters that `Queue::dead_letter` has lent out. It is a binary tree that can grow while it is
/// borrowed, and is emptied when the next record is applied.
#[derive(Debug, Default)]
pub(crate) struct LentDeadLetters(OnceLock<Box<Lent>>);

#[derive(Debug)]
struct Lent {
    key: (TopicId, Offset),
    letter: DeadLetter,
    /// Chosen by the next bit of the offset.
    below: [LentDeadLetters; 2],
}

impl LentDeadLetters {
    pub(crate) fn clear(&mut self) {
        self.0.take();
    }

    pub(crate) fn lend(&self, key: (TopicId, Offset), letter: &DeadLetter) -> &DeadLetter {
        let mut tree = self;
        let mut bits = key.1.0;
        loop {
            let lent = tree.0.get_or_init(|| {
                let letter = letter.clone();
                let below = Default::default();
                Box::new(Lent { key, letter, below })
            });
            if lent.key == key {
                return &lent.letter;
            }
            tree = &lent.below[bits as usize % 2];
            bits = bits >> 1;
        }
    }
}
