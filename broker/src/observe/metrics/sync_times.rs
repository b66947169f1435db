//! Tracks how long this broker's own disk takes to sync a small write.
//!
//! A busy machine delays some syncs, but a slow disk delays all of them. So the disk counts as slow only during an
//! unbroken run of slow syncs, and one fast sync ends the run.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::OFlags;

/// A sync that takes longer is slow.
const SLOW: Duration = Duration::from_millis(200);
/// A run of slow syncs must have this many, and this total duration.
const RUN_SYNCS_MIN: u32 = 3;
const RUN_DURATION_MIN: Duration = Duration::from_millis(1_500);
/// An idle broker stops reporting a run after this time.
const VALID_FOR: Duration = Duration::from_secs(600);
/// The duration of a larger write depends on its size.
const SMALL_BYTES_MAX: usize = 256 << 10;
const PROBE_BYTES: usize = 4_096;

#[derive(Debug, Default)]
pub(crate) struct SyncTimes {
    state: Mutex<State>,
    probing: Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    /// The duration of the last sync, and when it ended.
    last: Option<(Duration, Instant)>,
    run_syncs: u32,
    run_duration: Duration,
}

impl SyncTimes {
    /// Records a write of `bytes` and its sync.
    pub fn record(&self, bytes: usize, took: Duration) {
        if bytes > SMALL_BYTES_MAX {
            return;
        }
        let mut state = self.state.lock();
        state.last = Some((took, Instant::now()));
        (state.run_syncs, state.run_duration) = if took > SLOW {
            (state.run_syncs.saturating_add(1), state.run_duration + took)
        } else {
            (0, Duration::ZERO)
        };
    }

    /// Syncs a temporary file in `directory` until the disk is known to be fast or slow, because an idle broker has no
    /// recent syncs. Blocks on the disk. Does nothing while another probe runs.
    pub fn probe(&self, directory: &Path) -> io::Result<()> {
        let Some(_probing) = self.probing.try_lock() else {
            return Ok(());
        };
        // The log also writes with `O_DSYNC`.
        let mut options = File::options();
        options.write(true).create_new(true).custom_flags(OFlags::DSYNC.bits().cast_signed());
        let file = tempfile::Builder::new().make_in(directory, |path| options.open(path))?;
        let file = file.into_file();
        loop {
            let started = Instant::now();
            file.write_all_at(&[0; PROBE_BYTES], 0)?;
            let took = started.elapsed();
            self.record(PROBE_BYTES, took);
            if took <= SLOW || self.slow_average().is_some() {
                return Ok(());
            }
        }
    }

    pub fn last(&self) -> Option<Duration> {
        self.state.lock().last.map(|(took, _)| took)
    }

    /// Returns the average duration of a sync if the disk is slow.
    pub fn slow_average(&self) -> Option<Duration> {
        let state = self.state.lock();
        let (_, at) = state.last?;
        let is_run = state.run_syncs >= RUN_SYNCS_MIN && state.run_duration >= RUN_DURATION_MIN;
        (is_run && at.elapsed() < VALID_FOR).then(|| state.run_duration / state.run_syncs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn average_after(syncs: &[(usize, u64)]) -> Option<u128> {
        let times = SyncTimes::default();
        for &(bytes, ms) in syncs {
            times.record(bytes, Duration::from_millis(ms));
        }
        times.slow_average().map(|average| average.as_millis())
    }

    #[test]
    fn only_an_unbroken_run_of_slow_small_syncs_makes_a_disk_slow() {
        assert_eq!(average_after(&[(100, 300); 5]), Some(300));
        assert_eq!(average_after(&[(100, 300); 4]), None);
        assert_eq!(average_after(&[(100, 9_000); 2]), None);
        assert_eq!(average_after(&[(8 << 20, 900); 9]), None);
        let interrupted = [(100, 900), (100, 900), (100, 1), (100, 900), (100, 900)];
        assert_eq!(average_after(&interrupted), None);
    }
}
