//! Reads and replaces the parts of a backoff. Setting a part switches to its kind of backoff.

use millpond_protocol::Backoff;

pub(super) fn initial(backoff: &Backoff) -> Option<u64> {
    exponential(backoff).map(|(initial_ms, _, _)| initial_ms)
}

pub(super) fn multiplier(backoff: &Backoff) -> Option<u32> {
    exponential(backoff).map(|(_, multiplier_milli, _)| multiplier_milli)
}

pub(super) fn max(backoff: &Backoff) -> Option<u64> {
    exponential(backoff).map(|(_, _, max_ms)| max_ms)
}

pub(super) fn list(backoff: &Backoff) -> Option<Vec<u64>> {
    match backoff {
        Backoff::List { waits_ms } => Some(waits_ms.clone()),
        Backoff::Exponential { .. } | Backoff::Fixed { .. } => None,
    }
}

pub(super) fn fixed(backoff: &Backoff) -> Option<u64> {
    match backoff {
        Backoff::Fixed { wait_ms } => Some(*wait_ms),
        Backoff::Exponential { .. } | Backoff::List { .. } => None,
    }
}

/// Also raises the longest wait to fit. A longest wait that is given too is set afterwards.
pub(super) fn with_initial(backoff: &Backoff, initial_ms: u64) -> Backoff {
    let (_, multiplier_milli, max_ms) = parts(backoff);
    from_parts(initial_ms, multiplier_milli, max_ms.max(initial_ms))
}

pub(super) fn with_multiplier(backoff: &Backoff, multiplier_milli: u32) -> Backoff {
    let (initial_ms, _, max_ms) = parts(backoff);
    from_parts(initial_ms, multiplier_milli, max_ms)
}

pub(super) fn with_max(backoff: &Backoff, max_ms: u64) -> Backoff {
    let (initial_ms, multiplier_milli, _) = parts(backoff);
    from_parts(initial_ms, multiplier_milli, max_ms)
}

pub(super) fn with_list(_: &Backoff, waits_ms: Vec<u64>) -> Backoff {
    Backoff::List { waits_ms }
}

pub(super) fn with_fixed(_: &Backoff, wait_ms: u64) -> Backoff {
    Backoff::Fixed { wait_ms }
}

/// Returns the parts of an exponential backoff, or their defaults for another kind.
fn parts(backoff: &Backoff) -> (u64, u32, u64) {
    let parts = exponential(backoff).or_else(|| exponential(&Backoff::default()));
    parts.expect("the default backoff is exponential")
}

fn exponential(backoff: &Backoff) -> Option<(u64, u32, u64)> {
    match *backoff {
        Backoff::Exponential { initial_ms, multiplier_milli, max_ms } => {
            Some((initial_ms, multiplier_milli, max_ms))
        }
        Backoff::Fixed { .. } | Backoff::List { .. } => None,
    }
}

const fn from_parts(initial_ms: u64, multiplier_milli: u32, max_ms: u64) -> Backoff {
    Backoff::Exponential { initial_ms, multiplier_milli, max_ms }
}
