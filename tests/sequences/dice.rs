//! The random choices of one sequence.

use millpond_drill::load::Rng;

pub struct Dice(Rng);

impl Dice {
    /// Returns dice that depend only on the seed and the name of their purpose, so that a replay rolls the same.
    pub fn new(seed: u64, name: &str) -> Self {
        Self(Rng(Rng(seed).below(u64::MAX) ^ u64::from(crc32fast::hash(name.as_bytes()))))
    }

    pub fn coin(&mut self) -> bool {
        self.0.below(1_000) < 500
    }

    /// Returns a number in `0..bound`, or 0 if `bound` is 0.
    pub fn below(&mut self, bound: usize) -> usize {
        self.0.below(bound.max(1) as u64) as usize
    }

    pub fn pick<T>(&mut self, choices: impl IntoIterator<Item = T>) -> T {
        self.pick_any(choices).expect("there is a choice")
    }

    pub fn pick_any<T>(&mut self, choices: impl IntoIterator<Item = T>) -> Option<T> {
        let choices: Vec<T> = choices.into_iter().collect();
        let nth = self.below(choices.len());
        choices.into_iter().nth(nth)
    }

    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in 1..items.len() {
            items.swap(last, self.0.below(last as u64 + 1) as usize);
        }
    }
}
