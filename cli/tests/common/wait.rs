//! Waiting for what another process does.

use std::time::{Duration, Instant};

/// Looks again and again until `look` has what is wanted; at the limit it fails with what `look` said last.
#[track_caller]
pub fn until<T>(limit: Duration, mut look: impl FnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + limit;
    loop {
        match look() {
            Ok(found) => return found,
            Err(instead) => assert!(Instant::now() < deadline, "{instead}"),
        }
        std::thread::sleep(PAUSE);
    }
}

const PAUSE: Duration = Duration::from_millis(5);
