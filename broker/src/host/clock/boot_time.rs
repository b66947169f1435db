//! A reading of the boot clock.

/// The microseconds since boot, as [`Clock::boottime_us`](super::Clock::boottime_us) counts them.
///
/// It stands for `Instant`, which a simulated clock cannot produce. Unlike a `Timestamp`, it is never stored, and goes on
/// while broker time is moved by hand. The default is the boot itself.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BootTime(pub u64);

impl BootTime {
    pub fn plus_us(self, us: u64) -> Self {
        Self(self.0.saturating_add(us))
    }

    /// Returns the microseconds from `earlier` to this time, or 0 if that is not earlier.
    pub fn us_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// Returns the microseconds from this time to `later`, or 0 if that is not later.
    pub fn us_until(self, later: Self) -> u64 {
        later.us_since(self)
    }
}
