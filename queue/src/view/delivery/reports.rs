//! Read-only queries about results, progress and stack traces.

use std::collections::BTreeMap;

use millpond_protocol::call::{Explanation, MessageOutcome, Stack};
use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId};

use crate::queue::Queue;
use crate::state::subscription::Subscription;
use crate::state::subscription::history::Stacks;

impl Queue {
    /// Adds what the message's handlers have reported to the result of [`Self::explain`].
    pub fn explain_reports(
        &self,
        id: SubscriptionId,
        offset: Offset,
        now: Timestamp,
        explanation: &mut Explanation,
    ) {
        let Some(sub) = self.subscriptions.get(&id) else {
            return;
        };
        explanation.saved = sub.saved_values.summaries(offset.0);
        if let Some(term) = sub.leases.get(offset.0).and_then(|run| run.term) {
            let progress = self.history.progress.get((id, offset.0, term.taken_at));
            explanation.progress = progress.map(str::to_owned);
            explanation.duration_ms = Some(now.ms_since(term.taken_at));
        }
        let acked_at =
            explanation.finished_at.filter(|_| explanation.outcome == Some(MessageOutcome::Acked));
        if let Some(result) = acked_at.and_then(|at| sub.history.reports.result(offset.0, at)) {
            explanation.duration_ms = result.duration_ms;
            match result.value {
                Ok(json) => explanation.result = Some(json.into()),
                Err(text) => explanation.result_error = Some(text.into()),
            }
        }
        let stack = |(text, failed_at): (Box<str>, _)| {
            let mut stack = Stack::default();
            stack.text = text.into();
            stack.failed_at = failed_at;
            stack
        };
        explanation.stacks = self.stacks(sub, offset.0).0.into_iter().map(stack).collect();
    }

    fn stacks(&self, sub: &Subscription, offset: u64) -> Stacks {
        let is_remembered =
            self.topics.get(&sub.topic).is_some_and(|topic| topic.remembers(offset));
        let mut stacks = if is_remembered || !sub.is_finished(offset) {
            sub.history.reports.stacks(offset)
        } else {
            Stacks::default()
        };
        for (text, times) in sub.history.reports.fatal_stack(offset).0 {
            for at in times {
                if !stacks.0.iter().any(|(_, known)| known.contains(&at)) {
                    stacks.add(&text, at);
                }
            }
        }
        stacks
    }

    /// Estimates the space that the results take in each topic that has some, and that of all stack traces.
    #[must_use]
    pub fn report_bytes(&self) -> (BTreeMap<TopicId, u64>, u64) {
        let mut by_topic = BTreeMap::new();
        let mut all_stacks = 0;
        for sub in self.subscriptions.values() {
            let (results, stacks) = sub.history.reports.bytes();
            if results > 0 {
                *by_topic.entry(sub.topic).or_default() += results;
            }
            all_stacks += stacks;
        }
        (by_topic, all_stacks)
    }
}
