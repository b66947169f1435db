//! Counts the messages that `send` has stored, and shows its progress.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use millpond_client::{Offset, SendReceipt};
use serde_json::json;

use crate::failure::Failure;
use crate::output::{self, Format};

/// Totals of the acknowledged messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    pub appended: u64,
    pub duplicates: u64,
    first_offset: Option<Offset>,
    last_offset: Option<Offset>,
}

impl Totals {
    pub fn add(&mut self, receipt: &SendReceipt) {
        if receipt.duplicate {
            self.duplicates += 1;
            return;
        }
        self.appended += 1;
        if let Some(offset) = receipt.offset {
            self.first_offset = Some(self.first_offset.map_or(offset, |first| first.min(offset)));
            self.last_offset = Some(self.last_offset.map_or(offset, |last| last.max(offset)));
        }
    }

    pub fn print(&self, format: Format) -> Result<(), Failure> {
        match format {
            Format::Json => output::json(&json!({
                "appended": self.appended,
                "duplicates": self.duplicates,
                "first_offset": self.first_offset,
                "last_offset": self.last_offset,
            })),
            Format::Human => output::line(self.sentence()),
        }
    }

    pub fn sentence(&self) -> String {
        let counts = format!("appended {}, {} duplicates", self.appended, self.duplicates);
        match (self.first_offset, self.last_offset) {
            (Some(first), Some(last)) => format!("{counts}, offsets {first} to {last}"),
            _ => counts,
        }
    }
}

/// A progress bar, shown on a terminal once a send has taken longer than a second.
pub struct Progress {
    /// Hidden until it is due.
    pub bar: ProgressBar,
    /// The time at which to show the bar. `None` once it is shown, or if there is no terminal.
    show_at: Option<Instant>,
}

impl Progress {
    pub fn new(total_bytes: Option<u64>) -> Self {
        let template = match total_bytes {
            Some(_) => "{bar:30} {bytes} of {total_bytes}, {eta} left: {msg}",
            None => "{spinner} {bytes}: {msg}",
        };
        let bar = ProgressBar::with_draw_target(total_bytes, ProgressDrawTarget::hidden());
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style);
        }
        let show_at = std::io::stderr().is_terminal().then(|| Instant::now() + PROGRESS_DELAY);
        Self { bar, show_at }
    }

    pub fn show(&mut self, more_bytes: u64, totals: &Totals) {
        if self.show_at.take_if(|at| *at <= Instant::now()).is_some() {
            self.bar.set_draw_target(ProgressDrawTarget::stderr());
        }
        self.bar.inc(more_bytes);
        if !self.bar.is_hidden() {
            self.bar.set_message(totals.sentence());
        }
    }

    pub fn clear(&mut self) {
        self.bar.finish_and_clear();
    }
}

/// The delay before the progress bar appears.
const PROGRESS_DELAY: Duration = Duration::from_secs(1);
