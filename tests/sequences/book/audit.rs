//! Compares the listings of a broker at rest with the book, message by message.
//!
//! Every listed message must be owed, in the state that the book has for it. Every owed message must be listed, unless a
//! command or a setting explains why this very message has left.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::{Book, Cause, Custody, Sent};
use crate::counts;
use crate::jobs::count;
use crate::listing::{DeadLetter, Listing, Unfinished};

/// The messages that have left since the last audit. Each counts once, however many subscriptions had it.
#[derive(Debug, Default)]
pub struct Effect {
    /// Those that were skipped, purged, dropped or expired without a dead letter.
    pub lost: BTreeSet<u64>,
    /// The same among those that the topic may have reclaimed before, or that no subscription had.
    pub maybe_lost: BTreeSet<u64>,
    pub died: BTreeSet<u64>,
    /// Those that only the topic's limit explains.
    pub evicted: BTreeSet<u64>,
    /// The time at which the youngest of those had arrived.
    evicted_arrival_s: u64,
}

impl Book {
    /// Audits the listing of each subscription, and the description of the topic if it was read.
    pub fn audit(
        &mut self,
        listings: Vec<Listing>,
        topic: Option<&Value>,
        now_s: u64,
    ) -> Result<Effect> {
        let mut effect = Effect::default();
        for (index, listing) in listings.into_iter().enumerate() {
            let name = self.accounts[index].name.clone();
            let audited = self.audit_account(index, listing, now_s, &mut effect);
            audited.with_context(|| format!("in `{name}`"))?;
        }
        if let Some(topic) = topic {
            self.audit_topic(topic, now_s, &mut effect)?;
        }
        self.audit_evictions(&effect)?;
        self.peak = 0;
        self.were_back.clear();
        self.note_peak();
        Ok(effect)
    }

    fn audit_account(
        &mut self,
        index: usize,
        listing: Listing,
        now_s: u64,
        effect: &mut Effect,
    ) -> Result<()> {
        for message in listing.unfinished.values() {
            self.check_owed(index, message.offset, &message.payload)?;
        }
        for message in listing.unfinished.values() {
            self.audit_unfinished(index, message, now_s)?;
        }
        for letter in listing.dead.values() {
            self.check_owed(index, letter.source_offset, &letter.payload)?;
            self.audit_dead(index, letter, now_s, effect)?;
        }
        let owed = self.accounts[index].debts.keys().copied();
        for offset in Vec::from_iter(owed.filter(|offset| !listing.has(*offset))) {
            self.audit_missing(index, offset, now_s, effect)?;
        }
        let account = &mut self.accounts[index];
        let exits = &mut account.exits[account.exits_audited..];
        counts::check_exits(&account.listing.counts.ledger, &listing.counts.ledger, exits)?;
        for exit in exits {
            let is_loss = |cause: &Cause| {
                matches!(cause, Cause::Expired | Cause::Limit | Cause::Purged | Cause::Skipped)
            };
            if exit.causes == [Cause::DeadLettered] {
                effect.died.insert(exit.offset);
            } else if exit.is_certain && exit.causes.iter().all(is_loss) {
                effect.lost.insert(exit.offset);
            } else if exit.causes.iter().any(is_loss) {
                effect.maybe_lost.insert(exit.offset);
            }
            // A filter does not handle a message, so the topic may still keep one that it has possibly taken.
            let custody = &mut self.messages[exit.offset as usize].custody;
            if exit.is_certain && !exit.causes.contains(&Cause::Filtered) {
                *custody = Custody::Handled;
            } else if exit.is_certain && exit.causes.len() > 1 && *custody == Custody::Unhandled {
                *custody = Custody::Doubtful;
            }
        }
        account.exits_audited = account.exits.len();
        account.listing = listing;
        Ok(())
    }

    fn check_owed(&self, index: usize, offset: u64, payload: &str) -> Result<()> {
        self.check_payload(offset, payload)?;
        let account = &self.accounts[index];
        let debt = account.debts.get(&offset).with_context(|| {
            let causes = account.exits_of(offset).last().map_or(&[][..], |exit| &exit.causes);
            format!("a message is listed after it has left as {causes:?}: {offset}")
        })?;
        ensure!(!debt.is_excluded, "a message is listed although the filter excludes it: {offset}");
        Ok(())
    }

    fn audit_unfinished(&mut self, index: usize, message: &Unfinished, now_s: u64) -> Result<()> {
        let offset = message.offset;
        let is_leased = message.state == "leased";
        ensure!(
            is_leased || !self.must_expire_by(index, offset, now_s),
            "a waiting message outlives its time to live or max age: {offset}"
        );
        let may_inherit = self.may_inherit(index, offset, message.due_s);
        let is_successor = self.accounts[index].is_unstarted(offset)
            && self
                .siblings(offset)
                .any(|old| old < offset && self.accounts[index].tasks.failed.contains(&old));
        let account = &mut self.accounts[index];
        ensure!(
            is_leased == account.holds(offset),
            "a lease begins or ends by itself: {offset} is {}",
            message.state
        );
        let is_pushed = account.settings.get("push_concurrency").is_some();
        account.tasks.failed.extend((message.failures > 0).then_some(offset));
        // The wait after an excused failure is no whole number of seconds, so it may end later in this one.
        let is_nearly_due = account.tasks.excused.contains(&offset)
            && message.due_s == now_s
            && message.state != "ready";
        account.spent.remove(&offset);
        let debt = account.debt(offset);
        debt.is_optional = false;
        debt.may_leave = None;
        // A lease that was given back leaves no trace but a due time.
        debt.may_hold_key |= is_pushed && message.due.is_some() && message.state == "ready";
        ensure!(!debt.is_dead, "a dead letter is unfinished without a redrive: {offset}");
        let failures = *debt.failures.get_or_insert(message.failures);
        ensure!(
            failures == message.failures,
            "a message has a wrong number of failures: {offset} has {}, not {failures}",
            message.failures
        );
        if may_inherit && debt.due_s <= Some(now_s) {
            debt.due_s = Some(message.due_s);
        }
        let due_s = now_s.max(*debt.due_s.get_or_insert(message.due_s));
        let state = match (due_s > now_s || is_nearly_due, failures) {
            (false, _) => "ready",
            // It may have taken over the backoff of the failed job.
            (true, 0) if is_successor && message.state == "retrying" => "retrying",
            // A push may have failed at no cost, which leaves no other trace.
            (true, _) if is_pushed && message.state == "retrying" => "retrying",
            (true, _) if debt.is_released => "delayed",
            (true, 0) if message.outage_failures.is_none() => "delayed",
            (true, _) => "retrying",
        };
        ensure!(
            is_leased || (due_s, state) == (now_s.max(message.due_s), message.state.as_str()),
            "a message has a wrong due time: {offset} is {} until {} s, not {state} until {due_s} s",
            message.state,
            message.due_s
        );
        Ok(())
    }

    /// Checks the reason of a death that no consumer and no operator has asked for.
    fn audit_dead(
        &mut self,
        index: usize,
        letter: &DeadLetter,
        now_s: u64,
        effect: &mut Effect,
    ) -> Result<()> {
        let account = &self.accounts[index];
        let offset = letter.source_offset;
        let debt = &account.debts[&offset];
        if debt.is_dead {
            return Ok(());
        }
        let has_reason = match letter.reason.as_str() {
            "max_attempts" => debt.failures.is_none(),
            "max_deliveries" => {
                debt.was_delivered && account.settings["max_deliveries"] == letter.deliveries
            }
            "max_age" | "expired"
                if self.has_expired(index, offset, now_s)
                    && account.settings["drop_expired"] != true =>
            {
                true
            }
            "expired" if self.topic["on_limit"] == "dead_letter" => {
                self.note_eviction(index, offset, effect);
                true
            }
            _ => false,
        };
        ensure!(has_reason, "a message dies of `{}` without that cause: {offset}", letter.reason);
        self.accounts[index].note_death(offset);
        Ok(())
    }

    fn audit_missing(
        &mut self,
        index: usize,
        offset: u64,
        now_s: u64,
        effect: &mut Effect,
    ) -> Result<()> {
        let account = &self.accounts[index];
        let debt = &account.debts[&offset];
        if debt.is_dead {
            ensure!(debt.is_read, "a dead letter that nobody has seen disappears: {offset}");
            self.accounts[index].debts.remove(&offset);
            return Ok(());
        }
        let is_expired =
            account.settings["drop_expired"] == true && self.has_expired(index, offset, now_s);
        let mut causes = Vec::from_iter(debt.may_leave);
        causes.extend(debt.is_excluded.then_some(Cause::Filtered));
        causes.extend((is_expired && !debt.is_excluded).then_some(Cause::Expired));
        causes.extend(self.may_be_replaced(index, offset).then_some(Cause::Replaced));
        let is_certain = !debt.is_optional;
        let may_drop = self.excess() > 0 && self.topic["on_limit"] == "drop";
        if causes.is_empty() && is_certain {
            ensure!(may_drop, "a message disappears without a cause: {offset}");
            self.note_eviction(index, offset, effect);
        }
        causes.extend(may_drop.then_some(Cause::Limit));
        let account = &mut self.accounts[index];
        account.debts.remove(&offset);
        if !causes.is_empty() {
            account.note_exit(offset, causes, is_certain);
        }
        Ok(())
    }

    /// Checks that the topic keeps, and shows, the unhandled messages that no subscription waits for.
    pub fn audit_topic(&mut self, topic: &Value, now_s: u64, effect: &mut Effect) -> Result<()> {
        ensure!(
            topic["next_offset"] == self.end(),
            "the topic has other messages than it has accepted: not {}, but {topic}",
            self.end()
        );
        let first = count(topic, "first_offset")?;
        let ttl_ms = self.topic["ttl_ms"].as_u64();
        let may_evict = self.excess() > 0;
        let mut min = 0;
        let mut max = 0;
        for offset in self.unclaimed() {
            // Without subscriptions, the topic itself merges the messages of a coalesce key.
            let may_be_replaced =
                self.accounts.is_empty() && self.siblings(offset).any(|new| new > offset);
            let sent = &mut self.messages[offset as usize];
            if may_be_replaced {
                sent.custody = Custody::Doubtful;
            }
            if ttl_ms.is_some_and(|ms| sent.at_s + ms / 1_000 <= now_s)
                || (may_evict && offset < first)
            {
                sent.custody = Custody::Doubtful;
                effect.maybe_lost.insert(offset);
            }
            let is_kept = sent.custody == Custody::Unhandled;
            ensure!(
                offset >= first || !is_kept,
                "a message that nobody has handled is deleted: {offset}"
            );
            min += u64::from(is_kept);
            max += u64::from(offset >= first);
        }
        ensure!(
            first == 0 || !self.has_retention() || self.may_have_trimmed || ttl_ms.is_some(),
            "messages are deleted within their retention: up to {first}"
        );
        self.first = first;
        if self.accounts.is_empty() {
            // A TTL then overrides the retention, also behind a message with a longer one.
            let has_expired = |sent: &Sent| {
                let life_ms = sent.message["ttl_ms"].as_u64().or(ttl_ms);
                life_ms.is_some_and(|ms| sent.at_s + ms / 1_000 <= now_s)
            };
            let last = self.messages.iter().rposition(has_expired);
            self.retained_from = self.retained_from.max(last.map_or(0, |at| at as u64 + 1));
        }
        // The older rules have no ledger. `counts::check` requires one at the end.
        if topic["ledger"].is_object() {
            let shown = count(topic, "unclaimed")?;
            ensure!(
                (min..=max).contains(&shown),
                "the topic shows a wrong `unclaimed`: {shown}, but they are {:?}",
                self.unclaimed()
            );
            counts::check_balance(&topic["ledger"])?;
        }
        Ok(())
    }

    /// Checks that the limit has evicted no more than it had to, no fewer, and the oldest.
    fn audit_evictions(&self, effect: &Effect) -> Result<()> {
        let evicted = &effect.evicted;
        let excess = self.excess();
        // An old message makes no room while another subscription has it back from a redrive.
        let is_only_here = |at| !self.unfinished().contains(at) && !self.were_back.contains(at);
        let freed = evicted.iter().filter(|at| is_only_here(*at)).count();
        ensure!(
            freed <= excess && (excess > 0 || evicted.is_empty()),
            "the limit evicts too many: {evicted:?}, for an excess of {excess}"
        );
        if !self.evicts() {
            return Ok(());
        }
        let mut waiting = BTreeSet::new();
        for (index, account) in self.accounts.iter().enumerate() {
            for offset in account.listing.waiting() {
                let doubt_s = self.messages[offset as usize].at_most_later_s;
                ensure!(
                    self.arrival_s(index, offset) + doubt_s >= effect.evicted_arrival_s,
                    "the limit evicts a message before an older one: {evicted:?} before {offset}"
                );
                waiting.insert(offset);
            }
        }
        ensure!(Some(waiting.len()) <= self.limit(), "a topic stays beyond its limit: {waiting:?}");
        Ok(())
    }

    fn note_eviction(&self, index: usize, offset: u64, effect: &mut Effect) {
        effect.evicted.insert(offset);
        effect.evicted_arrival_s = effect.evicted_arrival_s.max(self.arrival_s(index, offset));
    }

    /// Returns how many messages the limit may have evicted since the last audit.
    fn excess(&self) -> usize {
        let limit = self.limit().filter(|_| self.evicts());
        limit.map_or(0, |limit| self.peak.saturating_sub(limit))
    }

    fn arrival_s(&self, index: usize, offset: u64) -> u64 {
        let returned = self.accounts[index].debts[&offset].returned;
        returned.map_or(self.messages[offset as usize].at_s, |it| it.at_s)
    }

    /// A message does not expire while a consumer holds it.
    fn has_expired(&self, index: usize, offset: u64, now_s: u64) -> bool {
        !self.accounts[index].holds(offset) && self.may_expire_by(index, offset, now_s)
    }
}
