//! Explains the state of one message, with every reason why it waits.

use millpond_protocol::call::{Explanation, FailedAttempt, WaitReason};
use millpond_protocol::control::MessageState;
use millpond_protocol::policy::OnLimit;
use millpond_protocol::{Offset, SubscriptionId, Timestamp};

use crate::limits::TAKER_NAME;
use crate::planted::{self, Bug};
use crate::queue::Queue;
use crate::state::subscription::Subscription;
use crate::state::subscription::redelivery::{Failure, Retry, Wait};
use crate::state::topic::Topic;
use crate::view::wait_reason::{reason, update_command};

impl Queue {
    /// Explains a message. Returns `None` unless the subscription exists and is in queue mode.
    #[must_use]
    pub fn explain(
        &self,
        id: SubscriptionId,
        offset: Offset,
        now: Timestamp,
    ) -> Option<Explanation> {
        let status = self.message_status(id, offset, now)?;
        let sub = self.subscriptions.get(&id)?;
        let topic = self.topics.get(&sub.topic)?;
        let retry = sub.retries.get(offset.0);
        let lease = sub.leases.get(offset.0);
        let retry = retry.as_deref();
        let mut explanation = Explanation::default();
        explanation.state = status.state;
        explanation.due = status.due;
        explanation.dead_reason = status.dead_reason;
        explanation.max_attempts =
            self.max_attempts(sub, offset.0, retry.unwrap_or(&Retry::default()));
        explanation.deliveries = u32::from(lease.is_some());
        explanation.consumer = lease.map(|run| {
            let session = self.sessions.get(&run.session);
            let taker = sub.leases.taker_of(run).unwrap_or(TAKER_NAME);
            session.map_or(taker, |session| &session.consumer).to_owned()
        });
        if let Some(retry) = retry {
            explanation.failures = retry.failures;
            explanation.deliveries = retry.deliveries;
            explanation.redrives = retry.redrives();
            explanation.history = retry.history().map(failed_attempt).collect();
            explanation.outage_failures = retry.outage().map(|it| it.view());
        }
        if let Some(&(dead, at)) = sub.dead.get(offset.0).as_deref()
            && let Some(letter) = self.dead_letter_at(dead, at)
        {
            explanation.dead_letter = Some(at);
            explanation.failures = letter.failures;
            explanation.deliveries = letter.deliveries;
            explanation.redrives = letter.redrives;
            explanation.outage_failures = letter.outage_failures();
            if sub.tasks().is_some() {
                explanation.max_attempts =
                    sub.max_attempts(offset.0, letter.overrides.max_attempts);
            }
        }
        self.explain_history(sub, topic, offset.0, now, &mut explanation);
        explanation.parts = self.part_counts(id, offset);
        explanation.part_of = self.part_of(id, offset);
        if status.state == Some(MessageState::Acked) {
            explanation.finished_as = self.possible_causes(sub);
        }
        if let Some(counts) = &explanation.parts
            && retry.is_some_and(|retry| retry.wait() == Wait::Parts)
        {
            let text = format!("it waits for its parts: {counts}");
            explanation.reasons.push(reason("parts", text, None));
        } else if matches!(status.state, Some(MessageState::Ready | MessageState::Scheduled)) {
            let reasons = &mut explanation.reasons;
            let wait = status.due.filter(|due| *due > now).map(|due| due.ms_since(now));
            self.own_reasons(sub, topic, offset.0, wait, now, reasons);
            crate::view::queues::lanes::lane_reasons(self, sub, topic, offset.0, now, reasons);
            crate::view::tasks::task_reasons(sub, topic, offset.0, now, reasons);
            self.shared_reasons(sub, topic, now, reasons);
            if reasons.is_empty() {
                reasons.push(reason("queued", "it is ready, and waits for its turn", None));
            }
        }
        Some(explanation)
    }

    /// Adds the reasons that concern only this message. `wait_ms` is the time until it is due.
    fn own_reasons(
        &self,
        sub: &Subscription,
        topic: &Topic,
        offset: u64,
        wait_ms: Option<u64>,
        now: Timestamp,
        reasons: &mut Vec<WaitReason>,
    ) {
        let retry = sub.retries.get(offset);
        let retry = retry.as_deref();
        if let Some(ms) = wait_ms {
            let seconds = ms.div_ceil(1_000);
            let run_now = Some(format!(
                "millpond message run-now {} {} --offset {offset}",
                topic.name, sub.name
            ));
            let expiry = if sub.has_expired(offset, topic, now.plus_ms(ms)) {
                ", but it expires before then"
            } else {
                ""
            };
            let deferred = sub.dispatch.deferred_code.filter(|_| sub.rules.is_push());
            let cause = deferred.map_or_else(String::new, |code| {
                format!(
                    "; the subscription's last push failed with code {code}, which cost no attempt"
                )
            });
            let text = match retry.map(Retry::wait) {
                Some(Wait::Backoff) if retry.is_some_and(|it| it.inherits_backoff) => {
                    "it has replaced a job whose retry was due"
                }
                Some(Wait::Backoff | Wait::Outage) => "its retry is due",
                Some(Wait::Released) => "it was released, and is due",
                Some(Wait::Misfit { .. }) => "a worker could not run it, and it is offered again",
                Some(Wait::Postponed | Wait::Parts) | None => "its delay ends",
            };
            let (code, cause) = if retry.is_some_and(Retry::is_retrying) {
                ("backoff", &*cause)
            } else {
                ("delayed", "")
            };
            let text = format!("{text} in {seconds} s{expiry}{cause}");
            reasons.push(reason(code, text, run_now));
        }
        if sub.stopping.runs(offset, now) {
            reasons.push(reason("stopping", "its cancelled run has yet to stop", None));
        }
        let key = sub.coalesce_key(offset, topic);
        if let Some(running) = key.and_then(|key| sub.running_sibling(key)) {
            let text = format!("message {running} has the same coalesce key, and is running");
            reasons.push(reason("coalesce_key", text, None));
        } else if sub.retries.is_held(offset) || sub.is_coalesce_key_stopping(offset, topic, now) {
            let text = "an earlier job with the same coalesce key has yet to end";
            reasons.push(reason("coalesce_key", text, None));
        }
        if sub.has_expired(offset, topic, now) || is_evicted(sub, topic, offset) {
            let text = "it has expired or is beyond the topic's limit, and is about to be removed";
            reasons.push(reason("expired", text, None));
        }
        if retry.is_some_and(|retry| retry.needs_isolation(self.max_attempts(sub, offset, retry))) {
            let text = "it may have crashed a consumer, so it goes only to a consumer with room for another suspect";
            reasons.push(reason("suspect", text, None));
        }
        if sub.flow.outage.is_none() && sub.key_in_outage(offset).is_some() {
            let text = "the circuit breaker is open for its key, which gets only probes until one succeeds";
            let resume = format!("millpond subscription resume {} {}", topic.name, sub.name);
            reasons.push(reason("breaker_open", text, Some(resume)));
        }
        let held_until = sub.fair_key(offset).and_then(|key| sub.dispatch.held_keys.get(&key));
        if held_until.is_some_and(|until| *until > now) {
            let text =
                "the endpoint has refused messages of its key, which is therefore being slowed";
            reasons.push(reason("no_credit", text, None));
        }
        if (retry.is_none() || sub.lanes.is_some()) && self.store.holds_deliveries() {
            reasons.push(reason("broker", crate::view::queues::subscriptions::TABLES_FULL, None));
        }
        if retry.is_none() && sub.is_at_max_retrying_for(offset) {
            let text = format!(
                "{} retries are waiting, and no new message is delivered until they are fewer than {}",
                sub.retries.waiting(),
                sub.max_retrying()
            );
            let command = update_command(sub, topic, "--max-retrying N");
            reasons.push(reason("max_retrying", text, command));
        }
    }

    /// Adds the reasons that hold for every message of the subscription.
    fn shared_reasons(
        &self,
        sub: &Subscription,
        topic: &Topic,
        now: Timestamp,
        reasons: &mut Vec<WaitReason>,
    ) {
        let names = format!("{} {}", topic.name, sub.name);
        let resume = || Some(format!("millpond subscription resume {names}"));
        let update = |option| update_command(sub, topic, option);
        let draining = self.scheduler.draining.then_some("the broker is shutting down");
        if let Some(text) = self.scheduler.hold.or(draining) {
            reasons.push(reason("broker", text, Some("millpond status".to_owned())));
        }
        if sub.is_held() {
            let text = "a seek, a purge or a deletion is in progress";
            reasons.push(reason("broker", text, None));
        }
        if sub.paused {
            reasons.push(reason("paused", sub.pause_reason(), resume()));
        }
        if sub.breaker_allowance(now).is_some() {
            let text =
                "the circuit breaker is open, so only probes are delivered until they succeed";
            reasons.push(reason("breaker_open", text, resume()));
        }
        if sub.rate_allowance(now).is_some_and(|allowance| allowance.count == 0) {
            reasons.push(reason(
                "rate",
                "the subscription is at its rate limit",
                update("--rate RATE"),
            ));
        }
        if sub.free_leases() == 0 {
            reasons.push(match sub.flow.ramp {
                Some(limit) if limit < sub.config.max_in_flight => {
                    let text = format!("after an outage only {limit} messages may be leased at once; each ack adds one");
                    reason("max_in_flight", text, None)
                }
                _ => {
                    let text = format!("{} messages are leased, which is the limit", sub.config.max_in_flight);
                    reason("max_in_flight", text, update("--max-in-flight N"))
                }
            });
        }
        let with_credit = sub.dispatch.sessions_with_credit.iter();
        let mut sessions = with_credit.filter_map(|id| self.sessions.get(id));
        let has_credit = sessions.any(|session| {
            session.capacity(topic.average_bytes(), u64::MAX) > 0
                && sub.session_allowance(session, now) > 0
        });
        if !sub.is_consumed(now) {
            // Only the application's workers can help. `millpond receive` would ack the message unprocessed.
            reasons.push(reason("no_consumer", "the subscription has no consumers", None));
        } else if !has_credit
            && sub.dispatch.takers.is_empty()
            && !planted::is(Bug::ExplainIgnoresCredit)
        {
            let text = "no consumer can take more messages: each is busy, slow, disconnected or reserved for a suspect";
            reasons.push(reason("no_credit", text, None));
        }
    }
}

/// Returns whether a pending trim for the topic's limit covers a message.
fn is_evicted(sub: &Subscription, topic: &Topic, offset: u64) -> bool {
    topic.config.on_limit != OnLimit::RefusePublish
        && (sub.ack_floor..topic.trim_proposed).contains(&offset)
}

pub(super) fn failed_attempt(failure: &Failure) -> FailedAttempt {
    let mut attempt = FailedAttempt::default();
    attempt.at = failure.at;
    attempt.duration_ms = failure.duration_ms;
    attempt.code = failure.code;
    attempt.consumer = failure.consumer.to_string();
    attempt.error = failure.error.to_string();
    attempt.outcome = failure.kind.as_str().to_owned();
    attempt
}
