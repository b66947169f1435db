//! Raises the limit on open files. A broker needs one descriptor per HTTP connection, and `receive --exec` a few per
//! running command.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The highest soft limit that every version of macOS accepts, although it reports no hard limit.
const MACOS_OPEN_MAX: u64 = 10_240;

/// Raises the soft limit to the hard limit, or as far as macOS allows. If that fails, the current limit stays.
pub fn raise_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let set = |current| setrlimit(Resource::Nofile, Rlimit { current, maximum });
    if set(maximum).is_err() && current.is_some_and(|current| current < MACOS_OPEN_MAX) {
        let _ = set(Some(MACOS_OPEN_MAX));
    }
}
