//! Why a message waits in its retry entry, and the state that users see for that.
//!
//! From `Level::Failures` on, the rule that makes a message wait stores the reason. For an older entry it is derived. The
//! reason stays while the message is leased again, so a lease that ends without a settlement does not change it.

use millpond_protocol::call::PendingState;

use super::{NEVER, Retry, SettlementKind};

/// A misfit waits for 1 s, and for twice as long each further time, up to this.
const MISFIT_DELAY_S_MAX: u16 = 30;
/// How long a misfit waits for a deployment in all.
const MISFIT_WAIT_S: u16 = 3_600;

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    /// It has failed, or has replaced a job that had.
    Backoff,
    /// It has failed, and that cost no attempt.
    Outage,
    /// Its consumer has released it.
    Released,
    /// An operator or a rule has set its due time before its first failure or release.
    Postponed,
    /// Its worker could not run it. `waited_s` is the sum of the delays of such releases in a row. Unlike the time since
    /// the first of them, that does not grow while the workers are off.
    Misfit { waited_s: u16 },
    /// It is a follow-up that waits for its parts.
    Parts,
}

impl Wait {
    /// Returns the state of a message that is not due yet. Handles, listings and counts all show this one.
    pub fn state(self) -> PendingState {
        match self {
            Self::Backoff | Self::Outage => PendingState::Retrying,
            Self::Released | Self::Postponed | Self::Misfit { .. } | Self::Parts => {
                PendingState::Delayed
            }
        }
    }

    /// Returns the reason that follows this one if the job is released as a misfit.
    pub fn after_misfit(self, delay_ms: u64) -> Self {
        let delay_s = u16::try_from(delay_ms.div_ceil(1_000)).unwrap_or(u16::MAX);
        let waited_s = self.misfit_s().saturating_add(delay_s);
        Self::Misfit { waited_s }
    }

    /// Returns the delay with which a worker that cannot run the job is to release it, or 0 once it has waited long enough.
    pub fn next_misfit_delay_ms(self) -> u32 {
        match self.misfit_s() {
            MISFIT_WAIT_S.. => 0,
            waited_s => 1_000 * u32::from((waited_s + 1).min(MISFIT_DELAY_S_MAX)),
        }
    }

    fn misfit_s(self) -> u16 {
        match self {
            Self::Misfit { waited_s } => waited_s,
            _ => 0,
        }
    }
}

impl Retry {
    /// Returns why it waits, or for a leased message why it last did.
    pub fn wait(&self) -> Wait {
        match self.due() {
            Some(NEVER) => Wait::Parts,
            _ => self.own_wait(),
        }
    }

    /// Returns whether it is retrying until it is due, and not merely delayed.
    pub fn is_retrying(&self) -> bool {
        self.wait().state() == PendingState::Retrying
    }

    /// Returns whether it waits as a misfit. An entry without a stored reason only shows that it was released.
    pub fn may_be_misfit(&self) -> bool {
        match self.stored_wait {
            Some(wait) => matches!(wait, Wait::Misfit { .. }),
            None => self.settled == Some(SettlementKind::Release),
        }
    }

    /// Stores the reason, which needs `Level::Failures`.
    pub fn set_wait(&mut self, wait: Wait) {
        debug_assert!(wait != Wait::Parts, "the due time stores that reason");
        self.stored_wait = Some(wait);
    }

    /// Stores the reason that it has so far, for a change of only its due time. That needs `Level::Failures`.
    pub fn keep_wait(&mut self) {
        self.set_wait(self.own_wait());
    }

    /// Returns the reason that applies unless it waits for its parts.
    fn own_wait(&self) -> Wait {
        match self.stored_wait {
            _ if self.inherits_backoff => Wait::Backoff,
            Some(wait) => wait,
            // The state of a derived reason decides rows of `Level::Outages`, in `tasks/postponed.rs`.
            None if self.latest_outage().is_some() => Wait::Outage,
            None if self.failures > 0 || self.outage().is_some() => Wait::Backoff,
            None if self.delivery > 0 => Wait::Released,
            None => Wait::Postponed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misfit_waits_ever_longer_for_an_hour_in_all() {
        let mut wait = Wait::Released;
        let mut delays_s = Vec::new();
        while let delay_ms @ 1.. = wait.next_misfit_delay_ms() {
            delays_s.push(delay_ms / 1_000);
            wait = wait.after_misfit(delay_ms.into());
        }
        assert_eq!(delays_s[..7], [1, 2, 4, 8, 16, 30, 30]);
        assert!((3_600..3_630).contains(&delays_s.iter().sum::<u32>()));
        assert_eq!(wait.after_misfit(u64::MAX).next_misfit_delay_ms(), 0);
    }
}
