//! Decides whether a message belongs to an operator's selection.
//!
//! Replay depends on this file, so a change to a result needs a new [`Level`](crate::level::Level).

use millpond_protocol::call::{ListedMessage, PendingState, Selection};
use millpond_protocol::{Offset, Timestamp};

use crate::queue::Queue;
use crate::record::{BulkActionPlan, Collection};
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;

impl Queue {
    /// Returns whether a message that a bulk action has selected is still unfinished, but has changed so that it no longer
    /// matches.
    pub(crate) fn has_left_selection(
        &self,
        plan: &BulkActionPlan,
        offset: u64,
        now: Timestamp,
    ) -> bool {
        let Collection::Subscription(id) = &plan.collection else {
            return false;
        };
        let sub = self.subscriptions.get(id).filter(|sub| !sub.is_finished(offset));
        let topic = sub.and_then(|sub| self.topics.get(&sub.topic));
        topic.is_some_and(|topic| {
            !self.matches(&plan.selection, sub, &listed(topic, sub, offset, now), now)
        })
    }

    pub(crate) fn matches(
        &self,
        selection: &Selection,
        sub: Option<&Subscription>,
        message: &ListedMessage,
        now: Timestamp,
    ) -> bool {
        let failing_since = || sub?.failing_since(message.offset.0, self.rule_level(), now);
        let has_failure = |code| selection.matches_failure(code, &message.error);
        selection.state.is_none_or(|state| state == message.state)
            && selection
                .failing_for_ms
                .is_none_or(|min| failing_since().is_some_and(|at| now.ms_since(at) >= min))
            && (!selection.tests_failure() || message.code.is_some_and(has_failure))
    }
}

/// Describes an unfinished message of a subscription, or without one a message of the topic.
pub(crate) fn listed(
    topic: &Topic,
    sub: Option<&Subscription>,
    offset: u64,
    now: Timestamp,
) -> ListedMessage {
    let is_leased = sub.is_some_and(|sub| sub.leases.get(offset).is_some());
    let mut message = ListedMessage::default();
    message.offset = Offset(offset);
    let retry = sub.and_then(|sub| sub.retries.get(offset));
    if let Some(retry) = &retry {
        message.failures = retry.failures;
        message.deliveries = retry.deliveries;
        message.due = retry.due();
        if let Some((code, error)) = retry.last_error() {
            message.code = Some(code);
            message.error = error.to_string();
        }
        message.outage_failures = retry.outage().map(|it| it.view());
    } else if is_leased {
        message.deliveries = 1;
    } else {
        // A delay that has ended stays in the state until the next record is applied.
        message.due = topic.delays.get(offset).filter(|due| *due > now);
    }
    message.state = match message.due.filter(|due| *due > now) {
        _ if is_leased => PendingState::Leased,
        Some(_) => retry.map_or(PendingState::Delayed, |it| it.wait().state()),
        None => PendingState::Ready,
    };
    message
}
