//! Measures in time how far a member is behind its leader.
//!
//! Under load a member may never have the last committed entry. So the leader notes that entry as a goal, and sets the
//! next goal when the member reaches it. The member then has everything that was committed when the goal was set.

use std::time::Duration;

use tokio::time::Instant;

/// See the module.
#[derive(Copy, Clone, Default)]
pub struct Lag {
    goal: u64,
    goal_set_at: Option<Instant>,
    /// The member has every entry that was committed by this time.
    complete_at: Option<Instant>,
}

impl Lag {
    /// Takes note of the member's last entry and of the last committed one. Returns the lag, once it is known.
    pub fn observe(&mut self, confirmed: u64, committed: u64) -> Option<Duration> {
        let now = Instant::now();
        if confirmed >= self.goal {
            self.complete_at = if confirmed >= committed { Some(now) } else { self.goal_set_at };
            self.goal = committed;
            self.goal_set_at = Some(now);
        }
        self.complete_at.map(|at| now - at)
    }
}
