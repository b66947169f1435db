//! Counts how many jobs can start together if each needs a place under its key's limit and one under its task's.
//!
//! The sums over the keys and over the tasks can both be far too high, so this is a maximum bipartite matching.

use std::collections::{BTreeMap, BTreeSet};

use crate::state::subscription::tasks::TaskId;

#[derive(Default)]
pub(super) struct Places {
    /// The places of each task that has fewer of them than ready jobs.
    limits: BTreeMap<TaskId, u64>,
    /// For each key that has been added, the number of its jobs of each task that have no place.
    waiting: Vec<BTreeMap<TaskId, u64>>,
    /// For each task, the key of each job that has a place.
    taken: BTreeMap<TaskId, Vec<usize>>,
    /// The tasks in which no exchange can free a place.
    full: BTreeSet<TaskId>,
}

impl Places {
    pub fn new(limits: BTreeMap<TaskId, u64>) -> Self {
        Self { limits, ..Self::default() }
    }

    pub fn limit(&self, task: TaskId) -> Option<u64> {
        self.limits.get(&task).copied()
    }

    pub fn has_limits(&self) -> bool {
        !self.limits.is_empty()
    }

    /// Adds a key with its jobs of limited tasks, and returns how many more jobs can start with it, up to `room`.
    pub fn add_key(&mut self, jobs: BTreeMap<TaskId, u64>, room: u64) -> u64 {
        let key = self.waiting.len();
        let mut placed = 0;
        self.waiting.push(jobs);
        while placed < room {
            let mut tried = BTreeSet::new();
            if !self.place(key, &mut tried) {
                self.full.extend(tried);
                break;
            }
            placed += 1;
        }
        placed
    }

    /// Finds a place for one more job of a key. Another key gives up its place if it can start a job of another task.
    fn place(&mut self, key: usize, tried: &mut BTreeSet<TaskId>) -> bool {
        let waiting = self.waiting[key].iter().filter(|(_, count)| **count > 0);
        let tasks = Vec::from_iter(waiting.map(|(task, _)| *task));
        let taken = |task: &TaskId| self.taken.get(task).map_or(0, Vec::len);
        if let Some(&task) = tasks.iter().find(|it| self.limit(**it) > Some(taken(it) as u64)) {
            self.seat(key, task);
            return true;
        }
        for task in tasks {
            if self.full.contains(&task) || !tried.insert(task) {
                continue;
            }
            let holders = self.taken.get(&task).cloned().unwrap_or_default();
            if let Some(nth) = holders.iter().position(|it| self.place(*it, tried)) {
                self.taken.entry(task).or_default().swap_remove(nth);
                *self.waiting[holders[nth]].entry(task).or_default() += 1;
                self.seat(key, task);
                return true;
            }
        }
        false
    }

    fn seat(&mut self, key: usize, task: TaskId) {
        self.waiting[key].entry(task).and_modify(|it| *it -= 1);
        self.taken.entry(task).or_default().push(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_moves_to_another_task_to_make_room_for_one_that_cannot() {
        let [a, b, c] = [1, 2, 3].map(TaskId);
        let mut places = Places::new([(a, 1), (b, 1), (c, 0)].into());
        assert_eq!(places.add_key([(a, 5), (b, 5)].into(), 1), 1);
        assert_eq!(places.add_key([(a, 5), (c, 5)].into(), 3), 1);
        assert_eq!(places.add_key([(a, 5), (b, 5)].into(), 3), 0);
    }
}
