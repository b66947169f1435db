//! The settings of tasks in a snapshot. A row has level 4's layout. The tasks whose settings do not fit that are listed again
//! after the rows, with tagged fields. At level 4 there are none, and the list is left out. From level 6, a second list may
//! follow, with the tasks that release their jobs, and from level 7 a third, with the times for which tasks were held.

use millpond_protocol::Timestamp;
use millpond_protocol::rules::TaskRules;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::task::HeldTime;
use super::{Stored, Task};
use crate::record::{StoredRules, TaskLimits, TaskPolicy};

/// All the settings of one task.
#[derive(Debug, Serialize, Deserialize)]
pub struct RowRules {
    row: u16,
    policy: Option<StoredRules>,
    overrides: StoredRules,
}

impl Stored {
    /// Returns the settings of the tasks whose rows cannot hold them all.
    pub fn rules_beyond_rows(&self) -> Vec<RowRules> {
        let rows = (0..).zip(&self.rows).filter(|(_, task)| !fits_row(task));
        Vec::from_iter(rows.map(|(row, task)| RowRules {
            row,
            policy: task.policy.clone().map(StoredRules),
            overrides: StoredRules(task.overrides.clone()),
        }))
    }

    /// Reverses [`Self::rules_beyond_rows`]. Returns `None` if a row is missing.
    pub fn with_rules(mut self, all: Vec<RowRules>) -> Option<Self> {
        for rules in all {
            let task = self.rows.get_mut(usize::from(rules.row))?;
            task.policy = rules.policy.map(|it| it.0);
            task.overrides = rules.overrides.0;
        }
        Some(self)
    }

    /// Returns each row that has a `released_since`.
    pub fn releases(&self) -> Vec<(u16, Timestamp)> {
        let rows = (0..).zip(&self.rows);
        Vec::from_iter(rows.filter_map(|(row, task)| Some((row, task.released_since?))))
    }

    /// Reverses [`Self::releases`]. Returns `None` if a row is missing.
    pub fn with_releases(mut self, all: Vec<(u16, Timestamp)>) -> Option<Self> {
        for (row, since) in all {
            self.rows.get_mut(usize::from(row))?.released_since = Some(since);
        }
        Some(self)
    }

    /// Returns each row that has a held time.
    pub fn held_times(&self) -> Vec<(u16, HeldTime)> {
        let rows = (0..).zip(&self.rows);
        Vec::from_iter(rows.filter_map(|(row, task)| Some((row, task.held?))))
    }

    /// Reverses [`Self::held_times`]. Returns `None` if a row is missing.
    pub fn with_held_times(mut self, all: Vec<(u16, HeldTime)>) -> Option<Self> {
        for (row, held) in all {
            self.rows.get_mut(usize::from(row))?.held = Some(held);
        }
        Some(self)
    }
}

fn fits_row(task: &Task) -> bool {
    let fits = |policy: &TaskRules| *policy == TaskPolicy::from(policy).into();
    task.policy.as_ref().is_none_or(fits)
        && task.overrides == TaskLimits::from(&task.overrides).into()
}

pub(super) mod policy {
    use super::*;

    pub fn serialize<S: Serializer>(rules: &Option<TaskRules>, out: S) -> Result<S::Ok, S::Error> {
        rules.as_ref().map(TaskPolicy::from).serialize(out)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Option<TaskRules>, D::Error> {
        Ok(Option::<TaskPolicy>::deserialize(input)?.map(TaskRules::from))
    }
}

pub(super) mod overrides {
    use super::*;

    pub fn serialize<S: Serializer>(rules: &TaskRules, out: S) -> Result<S::Ok, S::Error> {
        TaskLimits::from(rules).serialize(out)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<TaskRules, D::Error> {
        TaskLimits::deserialize(input).map(TaskRules::from)
    }
}
