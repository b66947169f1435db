//! The options that select messages or dead letters by their last failure, their contents and their time.

use clap::Args;
use millpond_client::{Filter, Selection};

use super::period::PeriodArgs;
use crate::failure::Failure;
use crate::output::{self, Format};

/// The IDs of the options of [`ConditionArgs`].
pub const CONDITIONS: [&str; 8] =
    ["code", "error", "error_contains", "error_shape", "filter", "search", "since", "until"];

#[derive(Clone, Debug, Default, Args)]
pub struct ConditionArgs {
    /// Select by the code of the last failure.
    #[arg(long, value_name = "N")]
    code: Option<u32>,
    /// Select by the whole error text of the last failure. Its summary of 256 bytes is compared.
    #[arg(long, value_name = "TEXT")]
    error: Option<String>,
    /// Select by a part of that text, in any letter case.
    #[arg(long, value_name = "TEXT")]
    error_contains: Option<String>,
    /// Select the errors that differ from this text only in IDs, numbers and addresses, for which `*` may stand.
    #[arg(long, value_name = "TEXT")]
    error_shape: Option<String>,
    #[command(flatten)]
    content: ContentArgs,
    #[command(flatten)]
    period: PeriodArgs,
}

// The conditions that need no subscription. A doc comment here would replace the help text of the commands.
#[derive(Clone, Debug, Default, Args)]
pub struct ContentArgs {
    /// Select by a header, or by `@key`: `NAME=A,B`, `NAME!=A,B`, `NAME^=PREFIX`, `NAME` (present) or `!NAME`. Can be
    /// repeated up to 16 times.
    #[arg(long, value_name = "COND")]
    filter: Vec<String>,
    /// Select by text in the key, a header or the first 256 KiB of the payload, in any letter case.
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
}

impl ConditionArgs {
    /// Returns the selection of the messages for which every given condition holds. Warns if the
    /// filter is probably a mistake.
    pub fn selection(self, format: Format) -> Result<Selection, Failure> {
        let mut selection = self.period.add_to(Selection::all(), format)?;
        selection.code = self.code;
        selection.error = self.error;
        selection.error_contains = self.error_contains;
        selection.error_shape = self.error_shape;
        self.content.add_to(selection, format)
    }
}

impl ContentArgs {
    /// Adds these conditions to a selection, checks the result, and warns if the filter is probably
    /// a mistake.
    pub fn add_to(self, mut selection: Selection, format: Format) -> Result<Selection, Failure> {
        let invalid = |error| Failure::Conflict(format!("--filter: {error}"));
        selection.filter = Filter::new(&self.filter).map_err(invalid)?;
        selection.search = self.search;
        selection.check().map_err(|error| Failure::Conflict(error.message))?;
        for text in selection.filter.warnings() {
            output::warn(format, format!("--filter: {text}"));
        }
        Ok(selection)
    }
}
