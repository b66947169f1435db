//! Read-only queries about the history of finished messages.

use std::collections::BTreeSet;
use std::ops::{Range, RangeBounds};

use millpond_protocol::call::{
    EarlierOutcome, Explanation, FailedAttempt, FinishedMessage, FinishedPage, MessageOutcome,
    OutageFailures, WaitReason,
};
use millpond_protocol::control::MessageState;
use millpond_protocol::limits::{HISTORY_MAX, PAGE_ROWS_MAX};
use millpond_protocol::{Offset, SubscriptionId, Timestamp};

use super::explain::failed_attempt;
use crate::limits::FINISHED_SCAN_MAX;
use crate::queue::Queue;
use crate::state::subscription::Subscription;
use crate::state::subscription::history::{Attempts, Ending};
use crate::state::subscription::ledger::Cause;
use crate::state::topic::Topic;
use crate::view::wait_reason::reason;

/// The part of a subscription's finished messages that one page lists.
#[derive(Copy, Clone, Debug)]
pub struct FinishedWindow {
    /// Only the messages with this outcome.
    pub outcome: Option<MessageOutcome>,
    /// Only the messages below this offset.
    pub before: Offset,
    pub messages_max: usize,
    /// The page ends once its messages take about this many bytes.
    pub bytes_max: u64,
}

impl Queue {
    /// Lists finished messages by falling offset, without their contents. Returns `None` unless this is a queue
    /// subscription.
    #[must_use]
    pub fn finished_messages(
        &self,
        id: SubscriptionId,
        window: FinishedWindow,
    ) -> Option<FinishedPage> {
        Some(self.finished_jobs(id, window, None, ..)?.0)
    }

    /// Like [`Self::finished_messages`], for the jobs of one task that were finished within a period. It also returns the
    /// listed offsets whose task only the body can tell, which do not count towards `messages_max`.
    #[must_use]
    pub fn finished_jobs(
        &self,
        id: SubscriptionId,
        window: FinishedWindow,
        task: Option<&String>,
        period: impl RangeBounds<Timestamp>,
    ) -> Option<(FinishedPage, BTreeSet<Offset>)> {
        let (sub, topic) = self.queue_subscription(id)?;
        let mut page = FinishedPage::default();
        let mut unread = BTreeSet::new();
        page.no_history = why_not_kept(topic);
        let is_wanted = |outcome| window.outcome.is_none_or(|wanted| wanted == outcome);
        let lowest = topic.first_remembered();
        let mut end = window.before.0.min(topic.next);
        let tasks = task.map(std::slice::from_ref);
        let outcomes = window.outcome.as_ref().map(std::slice::from_ref);
        let mut jobs = self.finished_cursor(sub, topic, tasks, outcomes);
        let mut steps = 0;
        let mut bytes = 0;
        let is_spent = self.task_slice_limit();
        let mut runs = sub.history.retained.descending(end);
        // Where every message is a candidate, reading the runs in turn is quicker than looking up each.
        let reads_all = jobs.finds_all_below(end);
        loop {
            let run = if reads_all {
                runs.next().map(|(run, cause)| (run, Some(cause)))
            } else {
                jobs.last_below(end).map(|last| {
                    let run = sub.is_finished(last).then(|| sub.history.retained.up_to(last));
                    let run = run.flatten().map(|(run, cause)| (run, Some(cause)));
                    run.unwrap_or_else(|| (backlog_up_to(sub, last), None))
                })
            };
            let Some((run, cause)) = run.filter(|(run, _)| run.end > lowest) else {
                return Some((page, unread));
            };
            let first = run.start.max(lowest);
            end = run.end;
            let is_replayed = sub.next_unfinished_run(first..end) == Some(first..end);
            let is_listed = cause.is_some_and(|it| is_wanted(it.outcome())) && !is_replayed;
            while first < end {
                let Some(last) = jobs.last_below(end).filter(|last| *last >= first) else {
                    break;
                };
                if steps >= FINISHED_SCAN_MAX
                    || bytes >= window.bytes_max
                    || page.messages.len() - unread.len() >= window.messages_max
                    || unread.len() >= PAGE_ROWS_MAX as usize
                    || (!reads_all && steps > 0 && is_spent())
                {
                    page.next = Some(Offset(last + 1));
                    return Some((page, unread));
                }
                steps += 1;
                end = if is_listed { last } else { first };
                if is_listed
                    && let Some(message) = finished_message(sub, topic, last)
                    && is_wanted(message.outcome)
                    && period.contains(&message.finished_at)
                {
                    bytes += topic.reference_size(last).exact;
                    unread.extend(jobs.is_unread(last).then_some(message.offset));
                    page.messages.push(message);
                }
            }
            end = first;
        }
    }

    /// Adds a message's outcomes to an explanation that has its state and its dead letter.
    pub(super) fn explain_history(
        &self,
        sub: &Subscription,
        topic: &Topic,
        offset: u64,
        now: Timestamp,
        explanation: &mut Explanation,
    ) {
        let mut endings = sub.history.endings(offset, topic);
        if !topic.remembers(offset) {
            endings.retain(|ending| now < ending.at.plus_ms(topic.history_ms()));
        }
        let attempts = sub.history.attempts(offset, topic).unwrap_or_default();
        let mut outcomes = outcomes(&endings, &attempts);
        let is_dead = explanation.state == Some(MessageState::Dead);
        let is_finished = is_dead || explanation.state == Some(MessageState::Acked);
        let last = outcomes.pop_if(|_| is_finished);
        let may_be_replaced = |it: &EarlierOutcome| it.outcome == MessageOutcome::Replaced;
        if is_finished && !is_dead && last.as_ref().is_none_or(may_be_replaced) {
            explanation.replaced_by =
                self.replacement_in(topic.id, Some(&sub.name), Offset(offset));
        }
        explanation.earlier = outcomes;
        if let Some(last) = last {
            explanation.outcome = Some(last.outcome);
            explanation.finished_at = Some(last.at);
            explanation.finished_by = last.by;
            // A dead letter has its own counts, and the log has its failures.
            if explanation.dead_letter.is_none() {
                (explanation.failures, explanation.deliveries, explanation.redrives) =
                    counts(&endings, &attempts);
                // The history has no row for a single delivery without a failure.
                if explanation.earlier.is_empty() && sub.cancelled_leases.contains(offset) {
                    explanation.deliveries = explanation.deliveries.max(1);
                }
                explanation.history = last.history;
                explanation.outage_failures = outage_failures(&endings, &attempts);
            }
        } else if is_dead {
            explanation.outcome = Some(MessageOutcome::Dead);
            explanation.finished_at = self.dead_letter_of(sub, offset).map(|it| it.dead_at);
        } else if is_finished && sub.history.erased_at(offset).is_some() {
            let text = "its history was removed on request";
            explanation.no_history = Some(reason("not_retained", text, None));
        } else if is_finished {
            let cancelled = self.edits.cancelled(topic.id);
            if sub.keeps_history(topic) && cancelled.is_some_and(|set| set.contains(offset)) {
                // Its delay was ended for the whole topic before the subscription reached it.
                explanation.outcome = Some(match explanation.replaced_by {
                    Some(_) => MessageOutcome::Replaced,
                    None => MessageOutcome::Cancelled,
                });
            } else {
                explanation.no_history = Some(why_unknown(topic, offset));
            }
        }
    }
}

/// Returns `last` and at least half of the unfinished offsets directly below it, which a page then skips in one step.
fn backlog_up_to(sub: &Subscription, last: u64) -> Range<u64> {
    let end = last + 1;
    let mut count = 1;
    while let Some(first) = end.checked_sub(2 * count)
        && sub.next_unfinished_run(first..end) == Some(first..end)
    {
        count *= 2;
    }
    end - count..end
}

fn finished_message(sub: &Subscription, topic: &Topic, offset: u64) -> Option<FinishedMessage> {
    if !sub.is_finished(offset) || !sub.is_addressed(offset) || !topic.remembers(offset) {
        return None;
    }
    let endings = sub.history.endings(offset, topic);
    let attempts = sub.history.attempts(offset, topic).unwrap_or_default();
    let mut last = outcomes(&endings, &attempts).pop()?;
    let mut message = FinishedMessage::default();
    message.offset = Offset(offset);
    message.outcome = last.outcome;
    message.finished_at = last.at;
    message.finished_by = last.by;
    (message.failures, ..) = counts(&endings, &attempts);
    message.outage_failures = outage_failures(&endings, &attempts);
    let counted = last.history.pop().unwrap_or_default();
    message.error = match &message.outage_failures {
        Some(free) if free.last_at > counted.at => free.error.clone(),
        _ => counted.error,
    };
    Some(message)
}

/// Returns each ending with the failures between it and the one before.
fn outcomes(endings: &[Ending], attempts: &Attempts) -> Vec<EarlierOutcome> {
    let mut failures = attempts.history.iter().peekable();
    let outcome = |ending: &Ending| {
        let own = std::iter::from_fn(|| failures.next_if(|failure| failure.at <= ending.at));
        let mut history: Vec<FailedAttempt> = own.map(failed_attempt).collect();
        history.drain(..history.len().saturating_sub(HISTORY_MAX));
        let mut outcome = EarlierOutcome::default();
        outcome.outcome = ending.cause.outcome();
        outcome.at = ending.at;
        outcome.by = (!ending.by.is_empty()).then(|| ending.by.to_string());
        outcome.history = history;
        outcome
    };
    endings.iter().map(outcome).collect()
}

/// Returns the failures, deliveries and redrives that led up to the last ending.
fn counts(endings: &[Ending], attempts: &Attempts) -> (u32, u32, u32) {
    let mut latest = endings.iter().rev();
    let last = latest.next();
    let before = latest.next();
    let is_acked = last.is_some_and(|ending| ending.cause == Cause::Acked);
    if attempts.at <= before.map_or(Timestamp(0), |ending| ending.at) {
        return (0, is_acked.into(), 0);
    }
    // An ack after a seek had dropped the retry entry was for one more delivery.
    let is_later = is_acked && last.is_some_and(|ending| ending.at > attempts.at);
    let deliveries = attempts.deliveries.saturating_add(is_later.into());
    (attempts.failures, deliveries, attempts.redrives)
}

/// Returns the outage errors that led up to the last ending.
fn outage_failures(endings: &[Ending], attempts: &Attempts) -> Option<OutageFailures> {
    let outage = attempts.outage.as_ref()?;
    let before = endings.iter().nth_back(1);
    before.is_none_or(|it| it.at < attempts.at).then(|| outage.view())
}

/// Returns why a topic's queue subscriptions keep no history, if they keep none.
fn why_not_kept(topic: &Topic) -> Option<WaitReason> {
    (topic.history_ms() == 0).then(|| {
        let text = "the topic keeps no history of finished messages, and so no results";
        let command = format!("millpond topic update {} --history 1d", topic.name);
        reason("no_retention", text, Some(command))
    })
}

/// Returns why a finished message has no outcome.
fn why_unknown(topic: &Topic, offset: u64) -> WaitReason {
    // A trimmed message may be remembered only because it has returned to another subscription since.
    let is_retained = offset >= topic.first && topic.remembers(offset);
    why_not_kept(topic).unwrap_or_else(|| {
        if is_retained {
            let text = "it was finished before its history was kept";
            reason("not_recorded", text, None)
        } else {
            let text = "the topic no longer retains this message, and its history went with it";
            reason("not_retained", text, None)
        }
    })
}
