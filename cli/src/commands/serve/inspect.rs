//! `serve --check-config` and `serve --print-config`. Neither creates a file, changes one, or binds a port.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use millpond_broker::internal::{LOG_FOLDER, tls};
use millpond_broker::{BrokerBuilder, ConfigError, config};
use serde_json::json;
use toml::{Table, Value};

use super::owner;
use crate::failure::Failure;
use crate::output::{self, Format};

/// Checks the settings, and the certificates, keys and secrets that they name. `file` is the configuration file.
pub fn check(
    builder: &BrokerBuilder,
    file: Option<&Path>,
    mut warnings: Vec<String>,
    format: Format,
) -> Result<(), Failure> {
    builder.check()?;
    builder.check_files()?;
    let config = builder.config();
    if config.data.metadata().is_ok_and(|data| !data.is_dir()) {
        return Err(Failure::Config(ConfigError::Value {
            key: "data",
            problem: format!("is {}, which is not a directory", config.data.display()),
        }));
    }
    let now_us = u64::try_from(jiff::Timestamp::now().as_microsecond()).unwrap_or_default();
    // Without `tls.cert` this call would generate a certificate in the data directory.
    if config.tls.cert.is_some() {
        tls::server_config(config, now_us)?;
    }
    warnings.extend(config.memory.cgroup_warning());
    warnings.extend(tls::warning(config, now_us));
    // A broker that has always run as root may do so in another user's directory.
    let log = config.data.join(LOG_FOLDER).metadata();
    let runs_as_root = config.process.user.is_none() && log.is_ok_and(|it| it.uid() == 0);
    match owner::find_unreadable(config, file) {
        Ok(Some(problem)) if !runs_as_root => return Err(Failure::Refused(problem)),
        Ok(problem) => warnings.extend(problem),
        Err(error) => {
            warnings.push(format!("cannot check the files as the broker's user: {error}"))
        }
    }
    for warning in &warnings {
        output::warn(format, warning);
    }
    match format {
        Format::Json => output::json(&json!({"valid": true, "warnings": warnings})),
        Format::Human => output::line("the configuration is valid"),
    }
}

/// Prints every setting, including defaults and flags, but hides the URLs of `alerts` and the query of
/// `traces.endpoint`, which may hold a key.
///
/// Nothing else is a secret: `first_token` is a token's name, `tls.key` is a path, and the join token and the chosen
/// first token are not settings.
pub fn print(mut builder: BrokerBuilder, format: Format) -> Result<(), Failure> {
    builder.check()?;
    builder.alerts_mut().redact();
    if let Some(endpoint) = &mut builder.traces_mut().endpoint
        && let Some(start) = endpoint.find('?')
    {
        endpoint.replace_range(start.., "?REDACTED");
    }
    let mut table = Table::try_from(&builder).map_err(|error| Failure::System {
        what: "cannot print the configuration",
        error: io::Error::other(error),
    })?;
    match format {
        Format::Json => output::json(&json!(builder)),
        Format::Human => {
            add_units(&mut table);
            output::line(table.to_string().trim_end())
        }
    }
}

/// Replaces numbers of bytes and milliseconds with strings such as `"512MiB"`.
fn add_units(table: &mut Table) {
    for (key, value) in table {
        match value {
            Value::Table(section) => add_units(section),
            Value::Integer(number) => {
                if let Some(text) = config::with_unit(key, number.unsigned_abs()) {
                    *value = Value::String(text);
                }
            }
            _ => {}
        }
    }
}
