//! Applies a change to the current settings.

use millpond_protocol::name::NameError;
use millpond_protocol::policy::PolicyError;
use millpond_protocol::{ErrorCode, WireError};

use super::{Change, Settings, Spelling};

/// A change that can be made, and its result.
#[derive(Clone, Debug)]
pub struct Resolved<S: Settings> {
    /// The settings after the change.
    pub settings: S,
    pub change: Change<S>,
    /// The settings before the change, or `None` at creation.
    pub current: Option<S>,
}

/// The reason that a change cannot be made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    #[error(transparent)]
    Range(#[from] PolicyError),
    #[error("the name of the dead-letter topic is not valid: {0}")]
    Name(NameError),
    /// The setting with this name cannot be changed.
    #[error("--{} is fixed at creation; create another subscription", .0.replace('_', "-"))]
    Fixed(&'static str),
    /// Settings contradict each other. The text names them by their flags.
    #[error("{0}")]
    Conflict(String),
}

/// Returns the settings that result from a change. `current` is `None` at creation.
pub fn resolve<S: Settings>(
    current: Option<&S>,
    change: &Change<S>,
) -> Result<Resolved<S>, SettingsError> {
    change.check()?;
    let mut settings = change.applied_to(current.cloned().unwrap_or_default());
    settings.normalize();
    settings.check()?;
    if let Some(current) = current
        && let Some(setting) = S::TABLE
            .iter()
            .find(|setting| setting.is_fixed && setting.value(current) != setting.value(&settings))
    {
        return Err(SettingsError::Fixed(setting.name));
    }
    Ok(Resolved { settings, change: change.clone(), current: current.cloned() })
}

impl<S: Settings> Change<S> {
    /// Refuses a change that is invalid whatever the current settings: a list or a fixed wait beside any other part of
    /// the backoff.
    pub fn check(&self) -> Result<(), SettingsError> {
        match self.backoff_parts()[..] {
            [other, .., whole @ ("backoff_list" | "backoff_fixed")] => {
                let text =
                    format!("--{whole} cannot be combined with --{other}; remove one of them");
                Err(SettingsError::Conflict(text.replace('_', "-")))
            }
            _ => Ok(()),
        }
    }
}

impl SettingsError {
    /// Returns the message for a front end.
    #[must_use]
    pub fn message(&self, spelling: Spelling) -> String {
        match self {
            Self::Fixed(_) | Self::Conflict(_) => spelling.rewrite(&self.to_string()),
            Self::Range(_) | Self::Name(_) => self.to_string(),
        }
    }

    /// Returns the error with which the broker refuses the change.
    #[must_use]
    pub fn error(&self, spelling: Spelling) -> WireError {
        let code = match self {
            Self::Name(_) => ErrorCode::InvalidName,
            Self::Range(_) | Self::Fixed(_) | Self::Conflict(_) => ErrorCode::InvalidPolicy,
        };
        WireError::new(code, self.message(spelling))
    }
}
