//! Small histograms of durations, which can be added up and still give the 95th percentile.
//!
//! Bucket `n` has the durations up to 2^(n/3) ms that no lower one has, so each ends 26% above the one before. Only the slow
//! end matters: a histogram keeps its [`BUCKETS`] highest buckets that are in use, and the lowest of those also counts
//! everything below. The percentile is the end of its bucket, and so is never too low. It is at most 26% or 1 ms too high,
//! unless the slowest 5% fill every bucket, for which they must span a factor of more than 25.

use millpond_protocol::call::{Durations, Figures};

const BUCKETS: usize = 16;
const BUCKETS_PER_DOUBLING: f64 = 3.0;

/// The distributions of the waits and the run times in some [`Figures`].
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Histograms {
    pub(crate) waiting: Histogram,
    pub(crate) running: Histogram,
}

/// The buckets in use come first, from the highest to the lowest. The others have the count 0.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Histogram {
    numbers: [u8; BUCKETS],
    counts: [u32; BUCKETS],
}

impl Histograms {
    pub fn merge(&mut self, other: &Self) {
        self.waiting.merge(&other.waiting);
        self.running.merge(&other.running);
    }

    /// Sets the percentiles of the figures that have the same durations.
    pub fn set_percentiles(&self, figures: &mut Figures) {
        for (histogram, durations) in
            [(&self.waiting, &mut figures.waiting), (&self.running, &mut figures.running)]
        {
            durations.p95_us = histogram.p95_us().min(durations.max_us);
        }
    }
}

impl Histogram {
    /// Adds durations that are all equal, such as those of [`Durations::between`].
    pub fn note(&mut self, equal: Durations) {
        if equal.count > 0 {
            let ms = (equal.max_us as f64 / 1_000.0).max(1.0);
            let number = (ms.log2() * BUCKETS_PER_DOUBLING).ceil() as u8;
            self.add(number, u32::try_from(equal.count).unwrap_or(u32::MAX));
        }
    }

    fn merge(&mut self, other: &Self) {
        for (number, count) in other.buckets() {
            self.add(number, count);
        }
    }

    fn add(&mut self, number: u8, count: u32) {
        const LAST: usize = BUCKETS - 1;
        let at = self.buckets().take_while(|it| it.0 > number).count();
        let at = at.min(LAST);
        if self.counts[at] == 0 || self.numbers[at] < number {
            // The lower buckets move down, and the one that drops out joins the new lowest.
            let dropped = self.counts[LAST];
            self.numbers.copy_within(at..LAST, at + 1);
            self.counts.copy_within(at..LAST, at + 1);
            (self.numbers[at], self.counts[at]) = (number, 0);
            self.counts[LAST] = self.counts[LAST].saturating_add(dropped);
        }
        self.counts[at] = self.counts[at].saturating_add(count);
    }

    fn buckets(&self) -> impl Iterator<Item = (u8, u32)> {
        let all = self.numbers.into_iter().zip(self.counts);
        all.take_while(|(_, count)| *count > 0)
    }

    /// Returns the end of the lowest bucket that at most 5% of the durations exceed, or 0 if there are none.
    fn p95_us(&self) -> u64 {
        let total: u64 = self.counts.into_iter().map(u64::from).sum();
        let mut slowest = 0;
        let found = self.buckets().find(|(_, count)| {
            slowest += u64::from(*count);
            slowest > total / 20
        });
        found.map_or(0, |(number, _)| {
            ((f64::from(number) / BUCKETS_PER_DOUBLING).exp2() * 1_000.0).ceil() as u64
        })
    }
}

#[cfg(test)]
mod tests {
    use millpond_protocol::Timestamp;

    use super::*;

    fn histogram(all_ms: &[u64]) -> Histogram {
        let mut histogram = Histogram::default();
        for ms in all_ms {
            histogram.note(Durations::between(Timestamp(0), Timestamp(ms * 1_000), 1));
        }
        histogram
    }

    #[test]
    fn the_percentile_is_at_most_a_bucket_too_high_however_the_durations_were_added() {
        let shapes: [fn(u64) -> u64; 5] = [
            |_| 100,
            |nth| nth,
            |nth| if nth < 950 { 20 } else { 3_600_000 },
            |nth| if nth < 949 { 20 } else { 3_600_000 },
            |nth| 1 << (nth / 40),
        ];
        for shape in shapes {
            let shuffled = Vec::from_iter((0..1_000).map(|nth| shape(nth * 377 % 1_000)));
            let whole = histogram(&shuffled);
            let exact_us = shape(949) * 1_000;
            let allowed = exact_us..=exact_us * 126 / 100;
            assert!(allowed.contains(&whole.p95_us()), "{exact_us}: {whole:?}");

            let mut merged = Histogram::default();
            for part in shuffled.chunks(70) {
                merged.merge(&histogram(part));
            }
            assert_eq!(merged, whole);
            assert_eq!(whole.counts.iter().sum::<u32>(), 1_000);
        }
        assert_eq!(histogram(&[]).p95_us(), 0);
    }
}
