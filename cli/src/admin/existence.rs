//! Reporting for `--if-not-exists` and `--if-exists`, when the object already exists or is already gone.

use millpond_api::json;
use millpond_client::ErrorCode;
use serde_json::{Value, json};

use crate::admin::confirm::ConfirmArgs;
use crate::failure::Failure;
use crate::output::{self, Format};

/// Reports that `what` exists already, and warns about each setting in `config` and `rules` of `object` that differs from the
/// `requested` one. With JSON, it prints `object` with the names of those settings.
pub fn report_existing(
    format: Format,
    what: &str,
    mut object: Value,
    requested: &Value,
) -> Result<(), Failure> {
    let (names, details): (Vec<_>, Vec<_>) =
        json::differences(&object, requested).into_iter().unzip();
    if !details.is_empty() {
        output::warn(
            format,
            format!(
                "{what} has different settings, which were not changed: {}",
                details.join("; ")
            ),
        );
    }
    object["created"] = json!(false);
    object["differences"] = json!(names);
    match format {
        Format::Json => output::json(&object),
        Format::Human => output::line(format!("{what} already exists")),
    }
}

/// Reports that there was nothing to delete.
pub fn report_missing(
    format: Format,
    kind: &str,
    name: &str,
    confirm: ConfirmArgs,
) -> Result<(), Failure> {
    if confirm.is_dry_run() {
        let action = format!("change nothing, because {kind} {name:?} does not exist");
        return output::dry_run(format, &action, json!({"existed": false}));
    }
    match format {
        Format::Json => output::json(&json::Deleted::MISSING),
        Format::Human => {
            output::line(format!("{kind} {name:?} does not exist; nothing was changed"))
        }
    }
}

/// Returns whether a failure says that a topic, a subscription or a token does not exist.
#[must_use]
pub fn is_missing(failure: &Failure) -> bool {
    use ErrorCode::{UnknownSubscription, UnknownToken, UnknownTopic};
    matches!(failure, Failure::Client(error) if matches!(error.code(), Some(UnknownTopic | UnknownSubscription | UnknownToken)))
}
