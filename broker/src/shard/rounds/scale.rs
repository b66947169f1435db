//! Lets groups grow with the fixed cost of a commit, so that a slow sync or a long round trip limits the rate less.
//!
//! Only small commits measure that cost. The time of a large one grows with its size, so on a disk that is short of
//! bandwidth, larger groups would only make every request wait longer.

/// The limits of a group grow by at most this factor.
pub(super) const SCALE_MAX: u64 = 3;
/// The factor rises by one for each this many microseconds of a small commit. That is about the time to apply a full
/// group, so growing adds less to a round than its sync takes.
const STEP_US: u64 = 2_000;
/// A commit of at most this many bytes is small.
const SMALL_COMMIT_BYTES_MAX: usize = 64 << 10;

/// The times of the last small commits, in microseconds. The shortest counts, so one stall changes nothing.
#[derive(Debug, Default)]
pub(in crate::shard) struct GroupScale([u64; 3]);

impl GroupScale {
    pub fn record_commit(&mut self, bytes: usize, took_us: u64) {
        if bytes <= SMALL_COMMIT_BYTES_MAX {
            self.0.rotate_right(1);
            self.0[0] = took_us;
        }
    }

    /// Returns the factor for a group's bytes and work, from 1 to [`SCALE_MAX`].
    pub fn factor(&self) -> u64 {
        SCALE_MAX.min(1 + self.lone_us() / STEP_US)
    }

    /// Returns the time of a small commit that has the disk to itself, in microseconds.
    pub fn lone_us(&self) -> u64 {
        self.0.into_iter().min().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeatedly_slow_small_commits_enlarge_a_group() {
        let mut scale = GroupScale::default();
        let mut factors = |bytes, took_us| {
            [(); 3].map(|()| {
                scale.record_commit(bytes, took_us);
                scale.factor()
            })
        };
        assert_eq!(factors(1 << 20, 40_000), [1, 1, 1]);
        assert_eq!(factors(100, 2_000), [1, 1, 2]);
        assert_eq!(factors(100, 40_000), [2, 2, SCALE_MAX]);
        assert_eq!(factors(100, 1_000), [1, 1, 1]);
    }
}
