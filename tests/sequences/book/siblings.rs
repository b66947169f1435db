//! The messages that share a coalesce key and a task: which may replace which, and which may not run together.

use anyhow::{Result, ensure};
use serde_json::Value;

use super::{Book, Cause};
use crate::features::TASK_HEADER;

const PRIORITY_DEFAULT: u64 = 4;

impl Book {
    /// Returns the other messages that were sent with the coalesce key of this one. Copies are not sent.
    pub fn siblings(&self, offset: u64) -> impl Iterator<Item = u64> {
        let is_sibling =
            move |at: &u64| *at != offset && are_siblings(self.message(*at), self.message(offset));
        (0..self.end()).filter(is_sibling)
    }

    /// Like `siblings`, but a copy has the key of its original.
    pub fn siblings_and_copies(&self, offset: u64) -> impl Iterator<Item = u64> {
        let original = |at| self.message(self.original_of(at));
        (0..self.end())
            .filter(move |at| *at != offset && are_siblings(original(*at), original(offset)))
    }

    /// Returns the offset that a message with a coalesce key got from its send, before it was copied.
    fn original_of(&self, offset: u64) -> u64 {
        self.message(offset)["copy_of"].as_u64().unwrap_or(offset)
    }

    fn is_older(&self, one: u64, other: u64) -> bool {
        (self.original_of(one), one) < (self.original_of(other), other)
    }

    /// Returns whether a run of the stored message `job` gives a send all that it has asked for. The send came when the
    /// topic's next offset was `position`.
    pub fn honors(&self, index: usize, job: u64, send: &Value, position: u64) -> bool {
        let account = &self.accounts[index];
        let stored = self.message(job);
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
        let has_run = account.debts.get(&old).is_none_or(|it| it.was_delivered);
        let outdates = |new| self.is_older(old, new) && has_succeeded(new) && has_run;
        !account.holds(old)
            && (self.siblings(old).filter(|new| *new > old).any(stands_in)
                || self.siblings_and_copies(old).any(outdates))
    }

    /// Returns whether a job that has not started may have taken over this due time from one that it has replaced.
    pub(super) fn may_inherit(&self, index: usize, offset: u64, due_s: u64) -> bool {
        let account = &self.accounts[index];
        let mut older = self.siblings(offset).filter(|old| *old < offset);
        let had_it = |old: u64| {
            account.debts.get(&old).is_some_and(|it| it.due_s.is_none_or(|own| own == due_s))
        };
        account.is_unstarted(offset) && older.any(had_it)
    }

    /// Checks a delivery against the other jobs of its key.
    pub(super) fn check_siblings(&self, index: usize, offset: u64) -> Result<()> {
        let account = &self.accounts[index];
        for other in self.siblings_and_copies(offset) {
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
        let others = self.siblings_and_copies(offset);
        for old in Vec::from_iter(others.filter(|old| self.is_older(*old, offset))) {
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
