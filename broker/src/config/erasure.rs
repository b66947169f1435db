//! The `[erasure]` section of the configuration.

use serde::{Deserialize, Serialize};

use super::{ConfigError, check_range, values};

const DAY_MS: u64 = 86_400_000;

/// The settings for erasing removed messages from the disk.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct ErasureConfig {
    /// The time within which a removed message leaves the log's files, in milliseconds. Range: 10 s to 3,650 days.
    /// Default: 7 days.
    #[serde(deserialize_with = "values::ms")]
    pub within_ms: u64,
}

impl Default for ErasureConfig {
    fn default() -> Self {
        Self { within_ms: 7 * DAY_MS }
    }
}

impl ErasureConfig {
    pub(super) fn check(&self) -> Result<(), ConfigError> {
        check_range("erasure.within_ms", self.within_ms, 10_000..=3_650 * DAY_MS)
    }
}
