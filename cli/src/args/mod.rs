//! The definitions that commands share, so that the same idea has the same spelling everywhere.
//!
//! `commands/conventions.rs` checks the whole command tree against them.

pub mod spelling;
pub mod verbs;

use clap::{Arg, Args};
use millpond_broker::internal::LostMessages;
use millpond_parse::rate;
use millpond_protocol::Timestamp;

use crate::values::timestamp;

/// The kinds of options. In a derived parser, write them as in `#[arg(long, limit())]`.
pub trait Kinds {
    /// Makes this the maximum number of items that the command prints, receives or changes.
    fn limit(self) -> Self;
    /// Makes this a list of offsets, which are separated by commas or given one by one.
    fn offsets(self) -> Self;
    /// Makes this a whole number of messages per second.
    fn per_second(self) -> Self;
    /// Makes this the rate of a bulk action, whose value is per day.
    fn per_day(self) -> Self;
    /// Makes this a setting that is on or off. [`spelling`] adds the forms `--no-NAME` and `--NAME false`.
    fn switch(self) -> Self;
}

impl Kinds for Arg {
    fn limit(self) -> Self {
        self.short('n').value_name("N")
    }

    fn offsets(self) -> Self {
        self.value_name("N,..").value_delimiter(',')
    }

    fn per_second(self) -> Self {
        self.value_name("RATE").value_parser(rate::parse_per_second)
    }

    fn per_day(self) -> Self {
        self.value_name("RATE").value_parser(rate::parse_per_day)
    }

    fn switch(self) -> Self {
        self.value_name(SWITCH_VALUE)
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
    }
}

#[derive(Copy, Clone, Debug, Default, Args)]
pub struct DryRunArgs {
    /// Check the command and print what it would do, but change nothing.
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Copy, Clone, Debug, Args)]
pub struct WaitArgs {
    /// Wait until the bulk action has finished. This is the default, except for a redrive.
    #[arg(short, long)]
    wait: bool,
    /// Return once the bulk action has started.
    #[arg(long, conflicts_with = "wait")]
    no_wait: bool,
}

impl WaitArgs {
    /// Returns whether to wait for the bulk action, or `None` if the command's default applies.
    #[must_use]
    pub fn choice(self) -> Option<bool> {
        (self.wait || self.no_wait).then_some(self.wait)
    }
}

#[derive(Copy, Clone, Debug, Args)]
pub struct LimitArgs {
    /// List at most N [default: all].
    #[arg(long, limit())]
    limit: Option<usize>,
}

impl LimitArgs {
    /// Returns the first items of a list.
    #[must_use]
    pub fn first<T>(self, mut items: Vec<T>) -> Vec<T> {
        items.truncate(self.limit.unwrap_or(usize::MAX));
        items
    }

    /// Returns the newest items of a list that starts with the oldest.
    #[must_use]
    pub fn newest<T>(self, items: &[T]) -> &[T] {
        &items[items.len().saturating_sub(self.limit.unwrap_or(usize::MAX))..]
    }
}

/// Returns whether an option is a setting that is on or off.
#[must_use]
pub fn is_switch(arg: &Arg) -> bool {
    matches!(arg.get_value_names(), Some([name]) if name.as_str() == SWITCH_VALUE)
}

/// Parses a time. A relative one counts from now, on this machine's clock.
pub fn parse_time(text: &str) -> Result<Timestamp, timestamp::TimeError> {
    timestamp::parse(text, jiff::Timestamp::now())
}

/// Converts the switch `--accept-loss` of a restore.
pub fn lost_messages(is_accepted: bool) -> LostMessages {
    if is_accepted { LostMessages::Accept } else { LostMessages::Refuse }
}

/// Returns the time from now until `at` on this machine's clock, rounded up. It is negative for a time in the past.
#[must_use]
pub fn ms_until(at: Timestamp) -> i64 {
    let at_ms = at.0.div_ceil(1_000) as i64;
    at_ms - jiff::Timestamp::now().as_millisecond()
}

const SWITCH_VALUE: &str = "BOOL";
