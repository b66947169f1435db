//! The `Settlement` of version 0.2.0, which is also the form that the log stores.

use millpond_protocol::control::LeaseName;

use crate::{Settlement, internal};

impl From<Settlement> for internal::Settlement {
    fn from(settlement: Settlement) -> Self {
        match settlement {
            Settlement::Ack => Self::Ack,
            Settlement::Nack { delay_ms, code, reason } => Self::Nack { delay_ms, code, reason },
            Settlement::Reject { kind, code, reason } => Self::Reject { kind, code, reason },
            Settlement::Release { delay_ms } => Self::Release { delay_ms },
            Settlement::Extend { lease_ms } => Self::Extend { lease_ms },
            Settlement::Delete => Self::Delete,
            Settlement::Hide { ms } => Self::Hide { ms },
            Settlement::GiveBack => Self::GiveBack,
        }
    }
}

/// Converts the settlements of a released method to the engine's.
pub(super) fn requested(
    settlements: impl IntoIterator<Item = (LeaseName, Settlement)>,
) -> impl Iterator<Item = (LeaseName, internal::Settlement)> {
    let settlements = settlements.into_iter();
    settlements.map(|(lease, settlement)| (lease, settlement.into()))
}
