//! The slots of a timing. Intervals are arithmetic, and cron expressions are left to the caller's [`Calendar`].

use millpond_protocol::{ErrorCode, Timestamp, WireError};

use crate::record::Timing;

/// A cron expression in a time zone. The queue has no time zone data of its own.
pub trait Calendar: Sized {
    /// # Errors
    /// Returns a sentence for the user if the expression or the zone is invalid.
    fn new(expression: &str, zone: &str) -> Result<Self, String>;

    /// Returns the first slot that is later than `after`.
    fn next_after(&self, after: Timestamp) -> Option<Timestamp>;

    /// Returns the number of slots in `after < slot <= until`, and the last of them.
    fn count(&self, after: Timestamp, until: Timestamp) -> (u64, Option<Timestamp>);

    /// Returns a time as the header `mp-scheduled-for` has it.
    fn format(slot: Timestamp) -> String;
}

pub enum Slots<C> {
    Every { us: u64 },
    Cron(C),
}

impl<C: Calendar> Slots<C> {
    pub fn new(timing: &Timing) -> Result<Self, WireError> {
        match timing {
            Timing::Every { ms } => Ok(Self::Every { us: ms.saturating_mul(1_000).max(1) }),
            Timing::Cron { expression, zone } => C::new(expression, zone)
                .map(Self::Cron)
                .map_err(|text| WireError::new(ErrorCode::InvalidPolicy, text)),
        }
    }

    /// Returns the first slot of a timing that is set at `now`. Slots are whole milliseconds.
    pub fn first_after(&self, now: Timestamp) -> Result<Timestamp, WireError> {
        let text = "the cron expression matches no date; check its day of the month and its month";
        self.after(Timestamp(now.0 - now.0 % 1_000))
            .ok_or_else(|| WireError::new(ErrorCode::InvalidPolicy, text))
    }

    /// Returns the slot that follows `slot`.
    pub fn after(&self, slot: Timestamp) -> Option<Timestamp> {
        match self {
            Self::Every { us } => slot.0.checked_add(*us).map(Timestamp),
            Self::Cron(calendar) => calendar.next_after(slot),
        }
    }

    /// Moves `next` to the first slot after `now`. Returns the number of slots that it has passed and the last of them,
    /// or `None` if it was not due.
    pub fn pass(&self, next: &mut Option<Timestamp>, now: Timestamp) -> Option<(u64, Timestamp)> {
        let first = next.filter(|first| *first <= now)?;
        let (later, last) = match self {
            Self::Every { us } => {
                let later = (now.0 - first.0) / us;
                (later, Timestamp(first.0 + later * us))
            }
            Self::Cron(calendar) => {
                let (later, last) = calendar.count(first, now);
                (later, last.unwrap_or(first))
            }
        };
        *next = self.after(last);
        Some((later + 1, last))
    }
}
