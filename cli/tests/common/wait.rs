//! Polls for a condition that another process brings about.

use std::time::{Duration, Instant};

/// Calls `poll` until it returns `Ok`. After `limit` it panics with the last error.
#[track_caller]
pub fn until<T>(limit: Duration, mut poll: impl FnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + limit;
    loop {
        match poll() {
            Ok(found) => return found,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        std::thread::sleep(PAUSE);
    }
}

/// Waits for SIGSTOP to take effect. One thread receives it, and on a busy machine the others work on until that one runs.
pub fn until_stopped(pid: u32) {
    until(Duration::from_secs(30), || {
        let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("the process exists");
        for thread in threads.flatten() {
            let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
            let state = stat.rsplit(") ").next().unwrap_or_default();
            if state.starts_with(['R', 'S', 'D']) {
                return Err(format!("a thread has not stopped: {stat}"));
            }
        }
        Ok(())
    });
}

const PAUSE: Duration = Duration::from_millis(5);
