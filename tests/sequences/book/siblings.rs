//! The messages that share a coalesce key and a task: which may replace which, and which may not run together.

use anyhow::{Result, ensure};
use serde_json::Value;

use super::{Book, Cause};
use crate::features::TASK_HEADER;

const PRIORITY_DEFAULT: u64 = 4;

impl Book {
    /// Returns the other messages with the coalesce key of this one.
    pub fn siblings(&self, offset: u64) -> impl Iterator<Item = u64> {
        let is_sibling =
            move |at: &u64| *at != offset && are_siblings(self.message(*at), self.message(offset));
        (0..self.end()).filter(is_sibling)
    }

    /// Returns whether a run of the stored message `job` gives a send all that it has asked for. The send came when the
    /// topic's next offset was `position`.
    pub fn honors(&self, index: usize, job: u64, send: &Value, position: u64) -> bool {
        let (account, stored) = (&self.accounts[index], self.message(job));
        let priority = |it: &Value| it["priority"].as_u64().unwrap_or(PRIORITY_DEFAULT);
        let mut between = (job.min(position)..job.max(position)).map(|at| self.message(at));
        let intervenes = |it: &Value| it["key"] == send["key"] && !are_siblings(it, send);
        are_siblings(stored, send)
            && (account.settings["priorities"] != true || priority(stored) >= priority(send))
            && (!account.has_key_rules() || stored["key"] == send["key"])
            && (!account.is_ordered() || !between.any(intervenes))
    }

    /// Returns whether a newer job may have taken the place of one that a subscription owes.
    pub(super) fn may_be_replaced(&self, index: usize, old: u64) -> bool {
        let account = &self.accounts[index];
        let has_succeeded = |new| account.exits_of(new).any(|it| it.causes == [Cause::Acked]);
        let stands_in = |new: u64| {
            let has_entered =
                account.debts.contains_key(&new) || account.exits_of(new).next().is_some();
            has_entered && self.honors(index, new, self.message(old), old) || has_succeeded(new)
        };
        // A resent dead letter keeps its coalesce key, so it can be either job when a success outdates an older one.
        let older = with_copied_key(self.message(old));
        let has_run = account.debts.get(&old).is_none_or(|it| it.was_delivered);
        let outdates = |new| {
            let newer = with_copied_key(self.message(new));
            are_siblings(&older, &newer) && has_succeeded(new) && has_run
        };
        !account.holds(old)
            && (self.siblings(old).filter(|new| *new > old).any(stands_in)
                || (old + 1..self.end()).any(outdates))
    }

    /// Returns whether a job that has not started may have taken over this due time from one that it has replaced.
    pub(super) fn may_inherit(&self, index: usize, offset: u64, due_s: u64) -> bool {
        let account = &self.accounts[index];
        let mut older = self.siblings(offset).filter(|old| *old < offset);
        let had_it = |old: u64| {
            account
                .debts
                .get(&old)
                .is_some_and(|it| it.due_s.is_none_or(|own| own == due_s))
        };
        account.is_unstarted(offset) && older.any(had_it)
    }

    /// Checks a delivery against the other jobs of its key.
    pub(super) fn check_siblings(&self, index: usize, offset: u64) -> Result<()> {
        let account = &self.accounts[index];
        for other in self.siblings(offset) {
            ensure!(
                !account.holds(other),
                "two runs of one coalesce key overlap: {offset} and {other}"
            );
        }
        ensure!(
            !account.debts[&offset].is_outdated,
            "an old retry follows a newer success: {offset}"
        );
        Ok(())
    }

    /// Notes that the older jobs with this one's key, if they have run, must not run again.
    pub(super) fn outdate_siblings(&mut self, index: usize, offset: u64) {
        for old in Vec::from_iter(self.siblings(offset).filter(|old| *old < offset)) {
            if let Some(debt) = self.accounts[index].debts.get_mut(&old) {
                debt.is_outdated |= debt.was_delivered;
            }
        }
    }
}

fn are_siblings(one: &Value, other: &Value) -> bool {
    one["coalesce_key"].is_string()
        && one["coalesce_key"] == other["coalesce_key"]
        && one["headers"][TASK_HEADER] == other["headers"][TASK_HEADER]
}

/// Returns a message with the coalesce key of the dead letter that it is a copy of, if any.
fn with_copied_key(message: &Value) -> Value {
    let mut message = message.clone();
    if message["copied_coalesce_key"].is_string() {
        message["coalesce_key"] = message["copied_coalesce_key"].clone();
    }
    message
}
