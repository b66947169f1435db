//! The options that select messages by time, and others that name a past time.

use clap::Args;
use jiff::tz::TimeZone;
use millpond_client::{Selection, Timestamp};

use crate::failure::Failure;
use crate::output::{self, Format};
use crate::values::{past, timestamp};

// A doc comment here would replace the help text of the commands.
#[derive(Clone, Debug, Default, Args)]
pub struct PeriodArgs {
    /// Select those that died or finished at or after this time, or if unfinished, were sent then. Write it as `14:05`,
    /// `yesterday 2pm`, `2h ago` or `2026-01-31 14:05 UTC`. Without a zone, it is this machine's.
    #[arg(long, value_name = "TIME", value_parser = check)]
    since: Option<String>,
    /// Select those before this time, as for --since. A time of day alone follows the time that --since names.
    #[arg(long, value_name = "TIME", value_parser = check)]
    until: Option<String>,
}

impl PeriodArgs {
    /// Adds the period to a selection, and tells the user how its times were read.
    pub fn add_to(&self, mut selection: Selection, format: Format) -> Result<Selection, Failure> {
        let period = past::parse_period(self.since.as_deref(), self.until.as_deref(), &now());
        let (since, until) = period.map_err(Failure::Conflict)?;
        let ends = [("since", since), ("until", until)];
        if since.zip(until).is_some_and(|(since, until)| until <= since) {
            return Err(Failure::Conflict(format!(
                "--until must be later than --since, but they mean {}",
                describe(&ends)
            )));
        }
        announce(&ends, format);
        selection.since = since;
        selection.until = until;
        Ok(selection)
    }
}

/// Parses a past time, which may leave its zone and date to this machine. Show the result with [`announce`].
pub fn parse(text: &str) -> Result<Timestamp, String> {
    past::parse(text, &now())
}

/// Tells the user how the given times were read. Each has the word that goes before it.
pub fn announce(times: &[(&str, Option<Timestamp>)], format: Format) {
    let text = describe(times);
    if format == Format::Human && !text.is_empty() {
        output::note(text);
    }
}

fn describe(times: &[(&str, Option<Timestamp>)]) -> String {
    let one = |&(word, time): &(&str, Option<Timestamp>)| {
        Some(format!("{word} {}", past::describe(time?, &local_zone())))
    };
    Vec::from_iter(times.iter().filter_map(one)).join(", ")
}

/// Keeps the text of a valid time, because the meaning of --until depends on --since.
fn check(text: &str) -> Result<String, String> {
    parse(text).map(|_| text.to_owned())
}

fn now() -> jiff::ZonedDateTime {
    jiff::Timestamp::now().to_zoned_datetime(local_zone())
}

/// Returns this machine's time zone. A container may lack the zones' files, so `TZ` is first looked up in the built-in ones.
/// If `TZ` names no zone, the result is the unknown zone, in which no time is read.
fn local_zone() -> TimeZone {
    match std::env::var("TZ") {
        Ok(name) => timestamp::time_zone(&name).unwrap_or_else(|_| TimeZone::system()),
        Err(_) => TimeZone::try_system().unwrap_or(TimeZone::UTC),
    }
}
