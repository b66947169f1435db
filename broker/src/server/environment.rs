//! Loads a broker's settings from its file and its environment variables. No message quotes a token, or the value of a
//! variable that is not known.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::Path;

use super::{Broker, BrokerBuilder};
use crate::config::variables::{self, KEYS, PREFIX};
use crate::config::{self, ConfigError};
use crate::data_dir::first_token::{self, TOKEN_VARIABLE};
use crate::service::access::token;

/// The settings from a file and from variables.
pub struct Loaded {
    /// The settings, to which flags are still to be applied.
    pub builder: BrokerBuilder,
    /// The keys that variables have set.
    pub from_variables: BTreeSet<&'static str>,
    /// The variables that have the broker's prefix, but mean nothing to it.
    pub unknown_variables: Vec<String>,
}

/// Returns the names of all variables that [`load_settings`] reads.
pub fn variable_names() -> impl Iterator<Item = &'static str> {
    KEYS.keys().map(String::as_str).chain([TOKEN_VARIABLE])
}

/// Returns a variable's value without the spaces and the quotes around it, which a platform's form and
/// `docker run --env-file` pass on.
#[must_use]
pub fn unquote(text: &str) -> &str {
    let text = text.trim();
    let within = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote);
    within('"').or_else(|| within('\'')).unwrap_or(text).trim()
}

/// Reads the file at `path`, if there is one, and lets `environment` override it. A blank variable counts as unset.
///
/// # Errors
/// Fails if the file cannot be used, or if a setting or the chosen token is invalid.
pub fn load_settings(
    path: Option<&Path>,
    environment: impl Iterator<Item = (OsString, OsString)>,
) -> Result<Loaded, ConfigError> {
    let named = environment.map(|(name, value)| (name.to_string_lossy().into_owned(), value));
    let own: BTreeMap<_, _> = named.filter(|(name, _)| name.starts_with(PREFIX)).collect();
    let mut overrides = Vec::new();
    let mut unknown_variables = Vec::new();
    let mut hash = None;
    for (name, value) in &own {
        let text = value.to_string_lossy();
        let text = unquote(&text);
        if text.is_empty() {
            continue;
        }
        if let Some((name, key)) = KEYS.get_key_value(name) {
            let name = name.as_str();
            let key = key.as_str();
            overrides.push(variables::read(name, key, setting_text(name, key, value)?)?);
        } else if name == TOKEN_VARIABLE {
            hash = Some(first_token::from_variable(text)?);
        } else if !variables::is_service_link(name, text) {
            unknown_variables.push(token::redact(name));
        }
    }
    let mut builder = Broker::builder(config::load_file(path, &overrides)?);
    builder.cluster_mut().first_token_hash = hash;
    Ok(Loaded {
        builder,
        from_variables: overrides.iter().map(|it| it.key).collect(),
        unknown_variables,
    })
}

/// Returns the text of a setting's variable. Settings are printed and logged, so it must not hold a token, a key, or
/// a secret in place of its file.
fn setting_text<'a>(
    name: &str,
    key: &'static str,
    value: &'a OsString,
) -> Result<&'a str, ConfigError> {
    let problem = match value.to_str() {
        Some(text) if text.contains("-----BEGIN") => {
            format!("must not hold PEM text (from {name}); give the path of a file instead")
        }
        Some(text) if token::redact(text) != text => format!(
            "must not hold an API token (from {name}); to choose the first token, set {TOKEN_VARIABLE}"
        ),
        Some(text) if key.ends_with("_file") && !Path::new(unquote(text)).exists() => {
            format!(
                "names no file that the broker can reach (from {name}); give the path of a file, not its text"
            )
        }
        Some(text) => return Ok(unquote(text)),
        None => format!("is not valid UTF-8 (from {name})"),
    };
    Err(ConfigError::Value { key, problem })
}
