//! The `[backup]` section of the configuration.

use serde::{Deserialize, Deserializer, Serialize};

use super::{ConfigError, Location, check_range, values};

const DAY_MS: u64 = 86_400_000;

/// The settings of backups.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct BackupConfig {
    /// The location of the continuous backup: `file:///DIR` or `s3://BUCKET/PREFIX`. Default: `None`, which is off.
    pub to: Option<String>,
    /// How far the continuous backup should lag at most, in milliseconds. Range: 100 ms to 1 day. Default: 1 min.
    #[serde(deserialize_with = "values::ms")]
    pub lag_ms: u64,
    /// How far back moments stay restorable, in milliseconds. Older backups are pruned. Range: 1 s to 3,650 days.
    /// Default: `None`, which prunes nothing.
    #[serde(deserialize_with = "some_ms")]
    pub keep_ms: Option<u64>,
    /// Whether backups include the broker's private keys, also those of `millpond backup create`. Default: false.
    pub with_keys: bool,
    /// The most bytes of deleted log files that running backups keep on the disk. Range: 1 MiB to 1 TiB. Default: 4 GiB.
    #[serde(deserialize_with = "values::bytes")]
    pub pinned_bytes: u64,
}

impl Default for BackupConfig {
    fn default() -> Self {
        Self { to: None, lag_ms: 60_000, keep_ms: None, with_keys: false, pinned_bytes: 4 << 30 }
    }
}

impl BackupConfig {
    pub(super) fn check(&self) -> Result<(), ConfigError> {
        self.location()?;
        if let Some(keep_ms) = self.keep_ms {
            check_range("backup.keep_ms", keep_ms, 1_000..=3_650 * DAY_MS)?;
        }
        check_range("backup.lag_ms", self.lag_ms, 100..=DAY_MS)?;
        check_range("backup.pinned_bytes", self.pinned_bytes, 1 << 20..=1 << 40)
    }

    /// Returns the location of the continuous backup, or `None` if it is off.
    pub(crate) fn location(&self) -> Result<Option<Location>, ConfigError> {
        let location = self.to.as_deref().map(str::parse).transpose();
        location.map_err(|problem: &str| ConfigError::Value {
            key: "backup.to",
            problem: problem.to_owned(),
        })
    }
}

fn some_ms<'de, D: Deserializer<'de>>(input: D) -> Result<Option<u64>, D::Error> {
    values::ms(input).map(Some)
}
