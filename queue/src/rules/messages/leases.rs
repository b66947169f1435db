//! Finds timed leases, marks leases as started, and recognizes the settlements that ask to keep a message.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use millpond_protocol::control::LeaseName;
use millpond_protocol::{SessionId, SubscriptionId};

use crate::queue::Queue;
use crate::state::session::ProcessingClock;
use crate::state::subscription::lease::{LeaseRun, Leases, Term};

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum StartMode {
    /// Sets the start time only of leases that have not been started.
    First,
    /// Also resets the start time of started leases.
    Restart,
}

impl Queue {
    /// Returns this one lease and its term, if it is a current timed lease.
    pub(crate) fn timed_lease(
        &self,
        id: SubscriptionId,
        lease: LeaseName,
    ) -> Option<(LeaseRun, Term)> {
        let first = lease.offset.0;
        let run = self.subscriptions.get(&id)?.leases.get(first)?;
        let term = run.term.filter(|_| run.delivery == lease.delivery.0)?;
        let end = first + 1;
        Some((LeaseRun { first, end, ..*run }, term))
    }
}

/// Sets the start time of the session's leases that `clock` covers, and returns how many of those leases it holds.
pub(crate) fn set_started(
    leases: &mut Leases,
    session: SessionId,
    clock: ProcessingClock,
    mode: StartMode,
) -> u64 {
    let mut found = 0;
    let mut at = clock.first;
    while at < clock.end
        && let Some(run) = leases.next(at).copied()
        && run.first < clock.end
    {
        let first = run.first.max(at);
        let end = run.end.min(clock.end);
        at = end;
        if run.session != session || run.delivery != clock.delivery {
            continue;
        }
        found += end - first;
        if mode == StartMode::Restart || run.started_at.is_none() {
            leases.set_start_time(first, end, clock.at);
        }
    }
    found
}
