//! The settings that [`Config`](super::Config) cannot hold.
//!
//! `Config` and its sections are closed types: programs build and match them exhaustively, so they cannot gain a
//! field. Newer settings belong in [`ExtendedConfig`], which is private and reaches the broker through
//! [`BrokerBuilder`](crate::BrokerBuilder). Both are read from the same TOML file.
//!
//! To add a setting or a section of settings:
//!
//! 1. Add a field with a default to `ExtendedConfig`, and its top-level name to `KEYS`.
//! 2. Validate it in `check`.
//! 3. Add a method that sets it to `BrokerBuilder`. A public type for a section must be `#[non_exhaustive]`.
//! 4. Add its keys to `docs/reference/config.md`.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::process::ProcessConfig;
use super::{
    AlertsConfig, ApiConfig, BackupConfig, ClusterConfig, ConfigError, ErasureConfig,
    ProblemsConfig, PushConfig, TracesConfig,
};

/// Settings that share the configuration file with `Config`.
pub(crate) trait Extension: DeserializeOwned {
    /// The top-level keys and sections that belong to this type. All others belong to `Config`.
    const KEYS: &[&str];

    /// Validates the settings.
    fn check(&self) -> Result<(), ConfigError> {
        Ok(())
    }
}

/// The broker's settings beyond `Config`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct ExtendedConfig {
    pub alerts: AlertsConfig,
    pub api: ApiConfig,
    pub backup: BackupConfig,
    pub cluster: ClusterConfig,
    pub erasure: ErasureConfig,
    pub problems: ProblemsConfig,
    pub process: ProcessConfig,
    pub push: PushConfig,
    pub traces: TracesConfig,
}

impl Extension for ExtendedConfig {
    const KEYS: &[&str] =
        &["alerts", "api", "backup", "cluster", "erasure", "problems", "process", "push", "traces"];

    fn check(&self) -> Result<(), ConfigError> {
        self.alerts.check()?;
        self.api.check()?;
        self.backup.check()?;
        self.erasure.check()?;
        self.problems.check()?;
        self.process.user_ids()?;
        self.push.check()?;
        self.traces.check()?;
        self.cluster.check()
    }
}

/// Claims no keys, so that loading a bare `Config` refuses extended settings instead of dropping them.
#[derive(Deserialize)]
pub(super) struct NoExtension {}

impl Extension for NoExtension {
    const KEYS: &[&str] = &[];
}
