//! Divides the process's limit on open files, so that neither clients nor a backlog can take those that the log needs.
//!
//! ```text
//! 1/16                     sealed segments; the log opens any others only while it reads them
//! 1/8                      connections for pushes
//! half, but at most 192    the reserve: open segments, snapshots, listeners, backups and the metrics port
//! the rest, at most 3/4    connections to the API
//! ```

use millpond_wal::storage::KEPT_FILES_DIVISOR;
use rustix::process::{Resource, getrlimit};

const RESERVE_MAX: u64 = 192;

/// The limit on open files.
#[derive(Copy, Clone, Debug)]
pub(crate) struct FileLimit(pub u64);

impl FileLimit {
    pub fn of_process() -> Self {
        Self(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX))
    }

    pub fn for_pushes(self) -> u64 {
        self.0 / 8
    }

    pub fn for_api(self) -> u64 {
        let reserve = RESERVE_MAX.min(self.0 / 2);
        let rest = self.0 - self.0 / KEPT_FILES_DIVISOR - self.for_pushes() - reserve;
        rest.min(self.0 / 4 * 3)
    }

    /// Returns whether more than nine tenths are open. The shares prevent that, unless the program has files of its own.
    pub fn is_near(self, open: u64) -> bool {
        open > self.0 - self.0 / 10
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_limit_lowers_the_share_of_the_api_and_keeps_the_reserve() {
        let shares = [0, 128, 1_024, 4_096].map(|limit| FileLimit(limit).for_api());
        assert_eq!(shares, [0, 40, 640, 3_072]);
    }
}
