//! Tells when the reader of a pipe has taken what was written to standard output.
//!
//! A pipe accepts far more than a reader such as `head -1` ever reads, and discards the rest when that reader exits.

use std::io;
use std::time::{Duration, Instant};

use rustix::fs::{FileType, fstat};
use rustix::io::ioctl_fionread;

use super::is_closed;
use crate::failure::Failure;

/// Returns true if standard output is a pipe.
pub fn is_stdout() -> bool {
    fstat(io::stdout()).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Fifo)
}

/// Waits until the pipe of standard output is empty. Fails if its reader has left something unread.
pub async fn emptied() -> Result<(), Failure> {
    let started = Instant::now();
    loop {
        // This is checked first, because a reader may take the last bytes and leave between the two calls.
        let is_abandoned = is_closed();
        match ioctl_fionread(io::stdout()).map_err(|error| Failure::Stdout(error.into()))? {
            0 => return Ok(()),
            _ if is_abandoned => return Err(Failure::Stdout(io::ErrorKind::BrokenPipe.into())),
            _ => {}
        }
        // No event says that a pipe is empty, so this polls.
        match started.elapsed() {
            waited if waited < SPIN_MAX => std::thread::yield_now(),
            waited => tokio::time::sleep(PAUSE_MAX.min(waited / 8)).await,
        }
    }
}

/// How long to poll without a pause. A waiting reader needs some microseconds, and the shortest pause is a millisecond.
const SPIN_MAX: Duration = Duration::from_micros(500);
/// The longest pause between two polls.
const PAUSE_MAX: Duration = Duration::from_millis(50);
