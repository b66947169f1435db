//! The released forms of the types that the engine changes. They hold no rules, and only convert.
//!
//! A new variant or method of the engine needs no change here. To change a closed type that the crate's root still
//! shares with the engine, copy it into a `released!` block, and export that copy from the root instead.

mod convert;
mod edits;
mod outputs;
mod queue;
mod record;
pub(crate) mod renamed;
mod settlement;
#[cfg(test)]
pub(crate) mod tests;

pub use crate::internal::LoggedSettlement as Settlement;
pub use edits::{
    BulkActionPlan, BulkActionRate, BulkOperation, BulkRecord, Change, EditRecord, NextStep, Search,
};
pub use outputs::{Effect, Outcome, Proposal, SchedulePlan, Survey, Taker};
pub use queue::Queue;
pub use record::{Expired, LaneRecord, NamedRecord, Record, WithRules};
