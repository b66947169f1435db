//! The `[problems]` section of the configuration.

use serde::{Deserialize, Serialize};

use super::{ConfigError, check_range, values};

const DAY_MS: u64 = 86_400_000;

/// The settings that decide what is listed as a problem.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct ProblemsConfig {
    /// How long a message may be ready, and a paused schedule overdue, before that is a problem, in milliseconds. Range:
    /// 1 s to 365 days. Default: 1 h.
    #[serde(deserialize_with = "values::ms")]
    pub late_after_ms: u64,
}

impl Default for ProblemsConfig {
    fn default() -> Self {
        Self { late_after_ms: 3_600_000 }
    }
}

impl ProblemsConfig {
    pub(super) fn check(&self) -> Result<(), ConfigError> {
        let range = 1_000..=365 * DAY_MS;
        check_range("problems.late_after_ms", self.late_after_ms, range)
    }
}
