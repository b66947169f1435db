//! The user's own record of every message: what the broker has accepted, and what each command has done to it.
//!
//! The book does not predict which message comes next. It holds a *debt* for each message in each subscription
//! (`account`), and remembers which messages are still unhandled. `tasks` has each job's limit and the cost of its failures.
//! `siblings` has the rules for coalesce keys, and `audit` compares the book with the broker's listings.

mod account;
mod audit;
mod siblings;
mod tasks;

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use self::account::Debt;
pub use self::account::{Account, Cause, Exit, Lease};
pub use self::audit::Effect;
pub use self::tasks::Task;

/// The manual lets expiry be a second late.
const EXPIRY_LATE_S: u64 = 2;

#[derive(Default)]
pub struct Book {
    /// The topic's settings, as the user gave them.
    pub topic: Value,
    /// Every accepted message, at the index of its offset.
    pub messages: Vec<Sent>,
    pub accounts: Vec<Account>,
    /// The topic's first offset when it was last read.
    pub first: u64,
    /// Whether a purge or a limit may have removed messages within their retention.
    pub may_have_trimmed: bool,
    /// The limit or a TTL may have shortened the retention of the messages before this one.
    retained_from: u64,
    /// The most messages that can have counted towards the topic's limit at once, since the last audit.
    peak: usize,
    /// The messages that some subscription has had back from a redrive or a `run-again`, since the last audit.
    were_back: BTreeSet<u64>,
}

pub struct Sent {
    /// An entry of an HTTP batch.
    pub message: Value,
    at_s: u64,
    /// How long after `at_s` it may really have been published. A schedule fires while the user sleeps.
    pub at_most_later_s: u64,
    /// The end of its delay.
    pub due_s: u64,
    pub custody: Custody,
    /// Its delay was cancelled, or it was replaced, for all present and future subscriptions.
    pub is_cancelled: bool,
    /// It was removed from the history of the last subscription that had one, which may be gone now.
    pub was_erased: bool,
}

/// Whether the topic has to keep a message even if no subscription waits for it.
#[derive(Copy, Clone, PartialEq, Eq)]
pub enum Custody {
    Unhandled,
    /// It is unhandled, but the topic's TTL or limit may have removed it.
    Doubtful,
    Handled,
}

impl Book {
    pub fn new(topic: Value) -> Self {
        Self { topic, ..Self::default() }
    }

    /// Records a published message, which every subscription owes to a consumer unless its filter excludes it.
    pub fn accept(&mut self, message: Value, now_s: u64) -> u64 {
        self.accept_for(message, now_s, |_| true)
    }

    /// Records a message that is meant for only some of the present subscriptions.
    pub fn accept_for(
        &mut self,
        message: Value,
        at_s: u64,
        is_addressed: impl Fn(usize) -> bool,
    ) -> u64 {
        let offset = self.end();
        let due_s = at_s + message["delay_ms"].as_u64().unwrap_or(0) / 1_000;
        let mut is_discarded = !self.accounts.is_empty();
        for (index, account) in self.accounts.iter_mut().enumerate() {
            if is_addressed(index) {
                let debt = account.owe(offset, &message, due_s);
                is_discarded &= debt.is_excluded;
            } else {
                account.not_addressed.insert(offset);
            }
        }
        let custody = if is_discarded { Custody::Handled } else { Custody::Unhandled };
        self.messages.push(Sent {
            message,
            at_s,
            at_most_later_s: 0,
            due_s,
            custody,
            is_cancelled: false,
            was_erased: false,
        });
        self.note_peak();
        offset
    }

    /// Records that a new subscription starts at `from`. Read the topic's first offset before.
    pub fn start(&mut self, index: usize, from: u64) {
        self.replay(index, from);
        let account = &mut self.accounts[index];
        let doubtful = account.debts.iter().filter(|(_, debt)| debt.is_optional);
        account.spent = doubtful.map(|(offset, _)| *offset).collect();
    }

    /// Records that a subscription seeks back to `from`. Read the topic's first offset before.
    pub fn replay(&mut self, index: usize, from: u64) {
        // A message whose own subscription is gone is open to any other, until one of them claims it.
        for offset in self.unclaimed().into_iter().filter(|at| *at >= from) {
            self.accounts[index].not_addressed.remove(&offset);
            self.accounts[index].spent.remove(&offset);
        }
        for offset in from.max(self.first)..self.end() {
            let is_stored =
                self.is_surely_stored(offset) && !self.accounts[index].spent.contains(&offset);
            let account = &mut self.accounts[index];
            let sent = &self.messages[offset as usize];
            if sent.is_cancelled
                || account.debts.contains_key(&offset)
                || account.not_addressed.contains(&offset)
            {
                continue;
            }
            let last = account.exits_of(offset).last();
            let causes = last.map_or(&[Cause::Skipped][..], |exit| &exit.causes);
            let is_replayed =
                |cause: &Cause| matches!(cause, Cause::Acked | Cause::Skipped | Cause::Filtered);
            if causes.iter().any(is_replayed) {
                let is_certain = is_stored && causes.iter().all(is_replayed);
                let debt = account.owe(offset, &sent.message, sent.due_s);
                debt.is_optional = !is_certain;
                let key = &sent.message["key"];
                let has_order =
                    account.is_ordered() && key.as_str().is_some_and(|it| !it.is_empty());
                for (at, later) in account.debts.range_mut(offset + 1..) {
                    let other = &self.messages[*at as usize].message;
                    let is_update = other["coalesce_key"].is_string() || other["copy_of"].is_u64();
                    later.is_overtaken |= has_order && other["key"] == *key;
                    later.may_rerun |= is_update;
                    later.must_rerun |=
                        is_update && is_certain && account.held.iter().any(|it| it.offset == *at);
                }
            }
        }
        self.note_peak();
    }

    /// Ends the debt of a message that the broker has reported as finished.
    pub fn finish(&mut self, index: usize, offset: u64, cause: Cause) -> Result<()> {
        let account = &mut self.accounts[index];
        let debt = account.debts.remove(&offset).filter(|debt| !debt.is_dead);
        let debt = debt
            .with_context(|| format!("a message is finished twice: {offset}, now as {cause:?}"))?;
        account.note_exit(offset, vec![cause], true);
        if cause == Cause::Acked {
            self.note_success(index, offset);
            self.outdate_siblings(index, offset);
            if debt.is_overtaken || debt.may_rerun {
                self.replay_overtaken(index, offset, &debt);
            }
        }
        self.messages[offset as usize].custody = Custody::Handled;
        Ok(())
    }

    /// Records that a message was acknowledged ahead of a replay of its key, and so has to run again after that.
    fn replay_overtaken(&mut self, index: usize, offset: u64, acked: &Debt) {
        let sent = &self.messages[offset as usize];
        let is_replayed = |(at, debt): (&u64, &Debt)| {
            let is_waiting = !debt.is_dead && !debt.is_optional && !debt.is_excluded;
            is_waiting
                && debt.returned.is_none()
                && !debt.was_delivered
                && self.message(*at)["key"] == sent.message["key"]
        };
        let mut earlier = self.accounts[index].debts.range(..offset);
        let is_certain = (acked.must_rerun || acked.is_overtaken && earlier.any(is_replayed))
            && !self.has_expiry(index)
            && sent.message["ttl_ms"].is_null();
        let debt = self.accounts[index].owe(offset, &sent.message, sent.due_s);
        debt.is_optional = !is_certain;
        debt.is_excluded = false;
    }

    /// Notes that messages have entered, so that a limit may evict some.
    pub fn note_peak(&mut self) {
        if let Some(limit) = self.limit() {
            self.retained_from = self.retained_from.max(self.end().saturating_sub(limit as u64));
            self.peak = self.peak.max(self.size());
            self.may_have_trimmed = true;
            let debts = self.accounts.iter().flat_map(|account| &account.debts);
            let back = debts.filter(|(_, debt)| debt.returned.is_some() && !debt.is_dead);
            self.were_back.extend(back.map(|(offset, _)| offset));
        }
    }

    pub fn end(&self) -> u64 {
        self.messages.len() as u64
    }

    pub fn message(&self, offset: u64) -> &Value {
        &self.messages[offset as usize].message
    }

    pub fn has_retention(&self) -> bool {
        self.topic["retention_ms"].as_u64() > Some(0)
    }

    pub fn has_history(&self) -> bool {
        self.topic["history_ms"].as_u64() > Some(0)
    }

    /// Returns whether every message that has finished must still have its history and its body.
    pub fn remembers_all(&self) -> bool {
        self.has_history() && !self.may_have_trimmed
    }

    /// Returns whether the topic has to keep a message. Read its first offset before.
    pub fn is_surely_stored(&self, offset: u64) -> bool {
        match self.messages[offset as usize].custody {
            Custody::Unhandled => true,
            Custody::Doubtful => false,
            Custody::Handled => {
                self.has_retention() && offset >= self.first.max(self.retained_from)
            }
        }
    }

    pub fn limit(&self) -> Option<usize> {
        self.topic["max_messages"].as_u64().map(|limit| limit as usize)
    }

    pub fn evicts(&self) -> bool {
        self.limit().is_some() && self.topic["on_limit"] != "refuse_publish"
    }

    /// Returns the messages that may be unfinished in some subscription. They are exact after an audit.
    pub fn unfinished(&self) -> BTreeSet<u64> {
        self.accounts.iter().flat_map(Account::unfinished).collect()
    }

    /// Returns the unhandled messages that no subscription waits for.
    pub fn unclaimed(&self) -> Vec<u64> {
        let unfinished = self.unfinished();
        let is_unhandled =
            |offset: &u64| self.messages[*offset as usize].custody != Custody::Handled;
        let unhandled = (self.first..self.end()).filter(is_unhandled);
        unhandled.filter(|offset| !unfinished.contains(offset)).collect()
    }

    /// Returns the number of messages that may count towards the topic's limit.
    pub fn size(&self) -> usize {
        self.unfinished().len() + self.unclaimed().len()
    }

    pub fn is_full(&self) -> bool {
        self.limit().is_some_and(|limit| self.size() >= limit)
    }

    /// Returns whether old messages expire in a subscription.
    pub fn has_expiry(&self, index: usize) -> bool {
        let max_age = self.accounts[index].settings["max_age_ms"].is_u64();
        max_age || self.topic["ttl_ms"].is_u64()
    }

    /// Returns whether a message that a subscription owes may have expired at this time.
    pub fn may_expire_by(&self, index: usize, offset: u64, at_s: u64) -> bool {
        self.expiry_s(index, offset).is_some_and(|expiry_s| expiry_s <= at_s)
    }

    fn must_expire_by(&self, index: usize, offset: u64, at_s: u64) -> bool {
        let doubt_s = self.messages[offset as usize].at_most_later_s + EXPIRY_LATE_S;
        self.may_expire_by(index, offset, at_s.saturating_sub(doubt_s))
    }

    /// Returns the end of a message's life. A returned message counts from its return, and has no TTL of its own.
    fn expiry_s(&self, index: usize, offset: u64) -> Option<u64> {
        let account = &self.accounts[index];
        let sent = &self.messages[offset as usize];
        let returned = account.debts.get(&offset)?.returned;
        let own_ms = sent.message["ttl_ms"].as_u64().filter(|_| returned.is_none());
        let ttl_ms = own_ms.or(self.topic["ttl_ms"].as_u64());
        let life_ms = ttl_ms.into_iter().chain(account.settings["max_age_ms"].as_u64()).min()?;
        Some(returned.map_or(sent.at_s, |it| it.at_s) + life_ms / 1_000)
    }

    /// Checks a delivery and records it. `batch` has the offsets that SQS has returned together with it.
    pub fn deliver(
        &mut self,
        index: usize,
        lease: &Lease,
        batch: &[u64],
        now_s: u64,
    ) -> Result<()> {
        let account = &self.accounts[index];
        let offset = lease.offset;
        self.check_payload(offset, &lease.payload)?;
        let debt = account.debts.get(&offset).filter(|debt| !debt.is_dead);
        let debt = debt.with_context(|| {
            format!("a message is delivered after it was reported as finished: {offset}")
        })?;
        ensure!(
            !debt.is_excluded,
            "a message is delivered although the filter excludes it: {offset}"
        );
        ensure!(
            debt.due_s <= Some(now_s),
            "a message is delivered early: {offset} is due at {:?} s",
            debt.due_s
        );
        ensure!(
            !self.must_expire_by(index, offset, now_s),
            "an expired message is delivered: {offset}"
        );
        ensure!(
            !account.holds(offset),
            "a message is delivered while another consumer holds it: {offset}"
        );
        ensure!(!account.is_paused, "a paused subscription delivers: {offset}");
        self.check_siblings(index, offset)?;
        let key = &self.message(offset)["key"];
        let others = account.debts.iter().filter(|_| account.is_ordered());
        for (&at, other) in
            others.filter(|(at, _)| **at != offset && self.message(**at)["key"] == *key)
        {
            if other.is_dead {
                ensure!(
                    account.settings["block_key_on_dead"] != true || debt.may_hold_key,
                    "a message passes the dead letter that blocks its key: {offset} passes {at}"
                );
                continue;
            }
            // A message that is redriven or run again waits for the one that holds its key. A replayed one does not.
            let may_pass = at > offset
                || (other.returned.is_some() && debt.may_hold_key)
                || batch.contains(&at);
            let may_be_dead = other.failures.is_none() || self.may_expire_by(index, at, now_s);
            ensure!(
                may_pass || may_be_dead || self.may_be_replaced(index, at),
                "a message passes an earlier one of its key: {offset} passes {at}"
            );
            ensure!(
                !account.holds(at),
                "two messages of an ordered key run at once: {offset} and {at}"
            );
        }
        // A push is booked when it arrives, which may be later than its lease.
        let key = key.as_str().filter(|_| !lease.receipt.is_empty());
        if let Some(key) = key.filter(|key| !key.is_empty()).map(str::to_owned) {
            self.accounts[index].count_for_rate(&key, now_s)?;
        }
        let debt = self.accounts[index].debt(offset);
        debt.was_delivered = true;
        debt.may_hold_key = true;
        debt.is_overtaken = false;
        debt.may_rerun = false;
        debt.must_rerun = false;
        Ok(())
    }

    /// Checks that a unique job was discarded only for an unfinished one with the same key.
    pub fn check_repeat(&self, job: &Value, claimant: u64) -> Result<()> {
        let is_unfinished = self.unfinished().contains(&claimant) || self.accounts.is_empty();
        ensure!(
            is_unfinished && self.message(claimant)["idempotency_key"] == job["idempotency_key"],
            "a job is discarded as a repeat of a finished or different one: {claimant}"
        );
        Ok(())
    }

    pub fn check_payload(&self, offset: u64, payload: &str) -> Result<()> {
        ensure!(
            offset < self.end() && self.message(offset)["payload"] == payload,
            "an offset has a message that was not accepted there: {offset}"
        );
        Ok(())
    }

    /// Returns a message as it is published again from its dead letter.
    pub fn copy_of(&self, offset: u64) -> Value {
        let mut copy = self.message(offset).clone();
        if copy["coalesce_key"].is_string() {
            copy["copy_of"] = offset.into();
        }
        for field in ["delay_ms", "ttl_ms", "coalesce_key"] {
            copy[field] = Value::Null;
        }
        copy
    }
}

/// Returns whether all conditions of a filter hold for a message. `dead_reason` is empty unless it is a dead letter.
pub fn matches(filter: &Value, message: &Value, dead_reason: &str) -> bool {
    let mut conditions = filter.as_array().into_iter().flatten();
    conditions.all(|condition| {
        let (name, values) = condition.as_str().unwrap().split_once('=').unwrap();
        let found = match name.trim_end_matches('!') {
            "@key" => message["key"].as_str(),
            "mp-dead-reason" => Some(dead_reason),
            header => message["headers"][header].as_str(),
        };
        values.split(',').any(|value| Some(value) == found) != name.ends_with('!')
    })
}
