//! Checks the core's notifications of lost leases, and the details that it adds to settlements before they are logged.

use std::collections::BTreeSet;

use millpond_protocol::control::{LeaseName, LostReason, Outcome as SettleOutcome};
use millpond_protocol::limits::HISTORY_MAX;
use millpond_protocol::{SessionId, SubscriptionId};
use millpond_queue::{Effect, FailureKind, LeaseKind, Record, SettleEntry};

use crate::rules::apply::Observed;
use crate::state::*;

impl Model {
    /// Checks that every revoked lease is reported exactly once, and that no other lease is.
    pub fn check_losses(&mut self, record: &Record<'_>, applied: &Observed<'_>) {
        let mut reported = BTreeSet::new();
        for effect in applied.effects {
            if let Effect::LeasesLost { session, leases, reason } = effect {
                if leases.iter().any(|lease| lease.delivery.0 == 0) {
                    self.check_purged_range(*session, leases, *reason);
                    continue;
                }
                for lease in leases {
                    // All subscriptions hold their timed leases under the same IDs.
                    assert!(
                        reported.insert((*session, *lease)) || LeaseKind::of(*session).is_some(),
                        "{lease:?} is reported twice by {record:?}"
                    );
                }
            }
        }
        for (session, lease) in &self.lost {
            let known = self.sessions.contains_key(session);
            let is_reported = reported.contains(&(*session, *lease));
            assert!(
                is_reported || !known,
                "{session:?} was not notified that it lost {lease:?} by {record:?}"
            );
        }
        for lost in &reported {
            let is_right = self.lost.contains(lost) || self.maybe_lost.contains(lost);
            assert!(is_right, "{lost:?} is wrongly reported as lost: {record:?}");
        }
    }

    /// Checks the notice that names the first and the last purged offset. Only the active consumer of a stream gets one.
    fn check_purged_range(&self, id: SessionId, range: &[LeaseName], reason: LostReason) {
        assert_eq!(reason, LostReason::Purged);
        let is_range = matches!(range, [first, last] if first.offset <= last.offset);
        assert!(is_range, "{range:?} is not a range");
        // The deletion of the topic has also removed its sessions.
        if let Some(session) = self.sessions.get(&id) {
            assert_eq!(self.subs[&session.sub].line.first(), Some(&id));
        }
    }

    pub fn is_ending(&self, session: SessionId) -> bool {
        self.pending.iter().any(|record| {
            matches!(record, Record::SessionEnd { session: other, .. } if *other == session)
        })
    }

    /// Checks the start time and failure history that `Queue::enrich` added to each settlement.
    pub fn check_enriched(&self, id: SubscriptionId, session: SessionId, items: &[SettleEntry]) {
        for entry in items {
            if !self.holds(id, session, entry.lease) {
                continue;
            }
            let begun = self.sessions[&session].started_at.get(&entry.lease).copied();
            let is_expiring = self.is_expiring(session, entry.lease);
            assert!(
                entry.begun_at == begun || is_expiring,
                "{:?} was started at {begun:?}, not {:?}",
                entry.lease,
                entry.begun_at
            );
            let item = &self.subs[&id].items[entry.lease.offset.0 as usize];
            if item.redrives > 0 {
                continue;
            }
            let now = match &entry.outcome {
                SettleOutcome::Nack { code, .. } => Some((FailureKind::Nack, *code)),
                SettleOutcome::Reject { code, .. } => Some((FailureKind::Reject, *code)),
                // These are not failures, so they carry no history.
                SettleOutcome::Release { .. } | SettleOutcome::Extend => continue,
            };
            let before = item.history.iter().map(|(_, kind, code)| (*kind, *code));
            let all: Vec<_> = before.chain(now).collect();
            let recent = &all[all.len().saturating_sub(HISTORY_MAX)..];
            let reported = entry.history.iter().map(|was| (was.outcome, was.code));
            assert_eq!(reported.collect::<Vec<_>>(), recent, "the history of {:?}", entry.lease);
        }
    }
}
