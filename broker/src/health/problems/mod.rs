//! Decides the problems of topics, schedules, subscriptions and tasks: the one list behind the console, `millpond status`,
//! `millpond doctor`, the webhook and the metrics.
//!
//! They are no findings, because the broker itself works: none of them affects `/ready`. Each is listed once, under its
//! task if it has one, and otherwise under the subscription. The queue decides those of tasks, `row` those of
//! subscriptions and `topics` the rest. All become a [`Problem`], whose commands are in `remedy`.

mod flows;
mod list;
mod problem;
mod remedy;
mod row;
mod scan;
mod streaks;
mod survey;
mod topics;
mod waits;

use std::sync::OnceLock;

use parking_lot::Mutex;

use self::flows::Flows;
pub(crate) use self::list::{ProblemSet, list};
pub(crate) use self::problem::{Code, Errors, Problem, Subject};
pub use self::remedy::{RemedyStep, remedy, task_remedy};
pub(crate) use self::row::Row;
pub(crate) use self::scan::{Page, Scan};
use self::streaks::Streaks;
pub(crate) use self::survey::Tasks;
use self::waits::WaitingTasks;
pub(crate) use self::waits::{Release, Waits};

/// The signs of problems that the broker keeps outside the queue, in memory only.
#[derive(Default)]
pub(crate) struct Symptoms {
    pub streaks: Mutex<Streaks>,
    pub flows: Mutex<Flows>,
    pub waits: WaitingTasks,
    /// The setting `problems.late_after_ms`, from the start of the broker on.
    pub late_after_ms: OnceLock<u64>,
}

impl Symptoms {
    /// Returns how long a message may be ready before that is a problem.
    pub fn late_after_ms(&self) -> Option<u64> {
        self.late_after_ms.get().copied()
    }
}
