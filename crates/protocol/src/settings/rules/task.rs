//! The settings of one task. The same type holds those that its code states, those that an operator sets in their place,
//! and those in force. Calls, records and snapshots all carry its tagged fields.

use crate::basics::limits::DELAY_MS_MAX;
use crate::wire::fields::tagged;
use crate::wire::policy::{PolicyError, within};

/// Defines the settings. Each is written `TAG => field: Type, level N`, with the feature level that introduced it. One
/// that an operator may override ends with `, overridden as "NAME"`.
macro_rules! task_rules {
    ($($(#[$meta:meta])* $tag:literal => $field:ident: $type:ty, level $level:literal $(, overridden as $name:literal)?;)*) => {
        tagged! {
            /// The settings of a task. A limit of 0 means no limit, which lets an operator lift one that the code states.
            #[non_exhaustive]
            pub struct TaskRules {
                $($(#[$meta])* $tag => $field: Option<$type>,)*
            }
        }

        impl TaskRules {
            $(
                $(#[$meta])*
                #[must_use]
                pub fn $field(mut self, value: $type) -> Self {
                    self.$field = Some(value);
                    self
                }
            )*

            /// Returns these settings, with those of `base` where they have none. A rate keeps its own burst.
            #[must_use]
            pub fn or(self, mut base: Self) -> Self {
                base.burst = base.burst.filter(|_| self.rate_per_day.is_none());
                Self { $($field: self.$field.or(base.$field),)* }
            }

            /// Returns these settings without those that need a higher feature level.
            #[must_use]
            pub fn at_level(self, level: u32) -> Self {
                Self { $($field: self.$field.filter(|_| $level <= level),)* }
            }

            /// Describes the settings that have a value.
            pub fn given(&self) -> impl Iterator<Item = TaskRule> + use<> {
                [$(self.$field.is_some().then_some(TaskRule {
                    field: stringify!($field),
                    level: $level,
                    overridden_as: [$($name)?].first().copied(),
                }),)*].into_iter().flatten()
            }
        }
    };
}

task_rules! {
    /// The number of failed attempts after which a job is a dead letter. Range: 1 to 65,535.
    1 => max_attempts: u32, level 4;
    /// The first wait before a retry, in milliseconds. It doubles.
    2 => backoff_initial_ms: u64, level 4;
    /// The longest wait before a retry, in milliseconds. At most 30 days.
    3 => backoff_max_ms: u64, level 4;
    /// The codes of the nacks that mean an outage. At most 16, none of them 0.
    4 => breaker_codes: Vec<u32>, level 4;
    /// The most jobs to start per day. At most one million per second.
    5 => rate_per_day: u64, level 4, overridden as "rate";
    /// The most jobs to start at once under the rate. Range: 1 to 1,000,000.
    6 => burst: u32, level 4, overridden as "rate";
    /// The most jobs that run at once. At most 100,000.
    7 => max_in_flight: u32, level 4, overridden as "max_in_flight";
    /// How long a job's outage errors cost it no attempt, in milliseconds. Range: 1 s to 30 days. Default: the
    /// subscription's `breaker_max_ms`.
    8 => outage_max_ms: u64, level 5, overridden as "outage_max";
}

/// Describes a field of [`TaskRules`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TaskRule {
    pub field: &'static str,
    /// The feature level from which a broker applies it.
    pub level: u32,
    /// Its name in a task's list of overridden settings, or `None` if only the code can set it.
    pub overridden_as: Option<&'static str>,
}

impl TaskRules {
    /// Returns a set with no settings.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns whether no setting has a value.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the first and the longest wait, if either is set. The other is then 1 s or 10 minutes, as far as that fits.
    #[must_use]
    pub fn backoff_ms(&self) -> Option<(u64, u64)> {
        let initial_ms = self.backoff_initial_ms.or(self.backoff_max_ms.map(|ms| ms.min(1_000)))?;
        Some((initial_ms, self.backoff_max_ms.unwrap_or(initial_ms.max(600_000))))
    }

    /// Checks that every setting is within its range.
    pub fn check(&self) -> Result<(), PolicyError> {
        optional("max attempts", self.max_attempts, 1, u16::MAX.into())?;
        if let Some((initial_ms, max_ms)) = self.backoff_ms() {
            within("the longest backoff (ms)", max_ms, 0, DELAY_MS_MAX)?;
            within("the first backoff (ms)", initial_ms, 0, max_ms)?;
        }
        let codes = self.breaker_codes.as_deref().unwrap_or_default();
        within("the number of breaker codes", codes.len() as u64, 0, 16)?;
        for code in codes {
            within("a breaker code", (*code).into(), 1, u32::MAX.into())?;
        }
        let per_second = self.rate_per_day.map(|rate| rate.div_ceil(86_400));
        optional("the rate per second", per_second, 0, 1_000_000)?;
        optional("the burst", self.burst, 1, 1_000_000)?;
        optional("outage max (ms)", self.outage_max_ms, 1_000, DELAY_MS_MAX)?;
        optional("max in flight", self.max_in_flight, 0, 100_000)
    }
}

fn optional(
    name: &'static str,
    value: Option<impl Into<u64>>,
    min: u64,
    max: u64,
) -> Result<(), PolicyError> {
    value.map_or(Ok(()), |value| within(name, value.into(), min, max))
}
