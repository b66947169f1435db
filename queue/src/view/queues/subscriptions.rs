//! Queries about subscriptions and their sessions.

use millpond_protocol::control::SubscriptionView;
use millpond_protocol::hot::AckRun;
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{SessionId, SubscriptionId, Timestamp, TopicId};

use super::lanes;
use crate::queue::Queue;
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;
use crate::view::backlog::{ScanBudget, dead, first_due, oldest_ready_ms};

pub(in crate::view) const TABLES_FULL: &str =
    "the broker delivers no new message until it has written a snapshot, which frees memory";

impl Queue {
    /// Returns the rules of a subscription, or `None` if it does not exist.
    #[must_use]
    pub fn subscription_rules(&self, id: SubscriptionId) -> Option<&SubscriptionRules> {
        Some(&self.subscriptions.get(&id)?.rules)
    }

    /// Returns a subscription's settings and figures at `now`.
    #[must_use]
    pub fn subscription_view(
        &self,
        id: SubscriptionId,
        now: Timestamp,
    ) -> Option<SubscriptionView> {
        self.budgeted_subscription_view(id, now, &mut ScanBudget::default())
    }

    /// Returns up to `limit` subscriptions of these topics, in name order within each topic.
    #[must_use]
    pub fn subscriptions(
        &self,
        topics: impl IntoIterator<Item = TopicId>,
        now: Timestamp,
        limit: usize,
    ) -> Vec<SubscriptionView> {
        let mut views = Vec::new();
        let mut budget = ScanBudget::default();
        for topic in topics {
            let capacity = limit - views.len();
            let Some(topic) = self.topics.get(&topic).filter(|_| capacity > 0) else {
                continue;
            };
            let subs = self.subscriptions_of(topic).take(capacity);
            views.extend(subs.map(|sub| self.view(sub, topic, now, &mut budget)));
        }
        views
    }

    pub(in crate::view) fn budgeted_subscription_view(
        &self,
        id: SubscriptionId,
        now: Timestamp,
        budget: &mut ScanBudget,
    ) -> Option<SubscriptionView> {
        let sub = self.subscriptions.get(&id)?;
        let topic = self.topics.get(&sub.topic)?;
        Some(self.view(sub, topic, now, budget))
    }

    fn view(
        &self,
        sub: &Subscription,
        topic: &Topic,
        now: Timestamp,
        budget: &mut ScanBudget,
    ) -> SubscriptionView {
        let dead_letter = sub.dead_topic.and_then(|dead| self.topics.get(&dead));
        let backlog = sub.backlog(topic.next);
        let in_flight = sub.leases.count();
        let due = sub.retries.ready(now);
        let delayed = self.delayed_in(sub, topic, now, budget);
        let not_due = sub.retries.waiting() - due + sub.retries.awaiting_parts();
        let scheduled = (not_due + delayed).min(backlog - in_flight);
        let ready = backlog - in_flight - scheduled;
        // The topic's delays may not apply to this subscription: they precede its start, or it is in stream mode.
        let next_delayed = (delayed > 0).then(|| first_due(sub, topic.delays.later(now)));
        SubscriptionView {
            topic: topic.name.to_string(),
            name: sub.name.to_string(),
            id: sub.id,
            config: sub.config.clone(),
            dead_letter: dead_letter.map(|dead| dead.name.to_string()).unwrap_or_default(),
            paused: sub.paused,
            floor: sub.position(),
            backlog,
            ready,
            in_flight,
            scheduled,
            dead: dead(sub) - sub.kept_by_hook.len(),
            consumers: (sub.sessions.len() + sub.dispatch.taker_names.active(now).count()) as u32,
            oldest_ready_ms: (ready > 0).then(|| oldest_ready_ms(sub, topic, now, budget)),
            next_due: [sub.retries.next_due(now), next_delayed.flatten()]
                .into_iter()
                .flatten()
                .min(),
            pinned_bytes: self.pinned_bytes(topic, sub.id),
            stalled: self
                .blockage(sub, ready, now)
                .or_else(|| self.limit(sub, ready, now).map(str::to_owned)),
        }
    }

    /// Returns whether a delivery may depend on these acks, so that they must not be delayed. That is the case if the
    /// subscription is at `max_in_flight`, if the session gets nothing until it settles, or if one of the messages is
    /// waiting and would otherwise be redelivered.
    #[must_use]
    pub fn dispatch_waits_for(
        &self,
        subscription: SubscriptionId,
        session: SessionId,
        acks: &[AckRun],
    ) -> bool {
        let Some(sub) = self.subscriptions.get(&subscription) else {
            return false;
        };
        let is_full = sub.free_leases() == 0 || sub.outages().next().is_some();
        let gets_none = self.sessions.get(&session).is_some_and(|it| it.left_to_hold() == 0);
        let waits = |ack: &AckRun| {
            let first = ack.offset.0;
            let end = ack.offset.0.saturating_add(ack.run.into());
            let mut retries = sub.retries.range(first, end);
            retries.any(|(_, retry)| retry.due().is_some() || retry.suspect)
        };
        is_full || gets_none || acks.iter().any(waits)
    }

    /// Returns the names of the topic and the subscription that a session consumes.
    #[must_use]
    pub fn consumed_by(&self, session: SessionId) -> Option<(&str, &str)> {
        let sub = self.sessions.get(&session)?.subscription;
        let sub = self.subscriptions.get(&sub)?;
        let topic = self.topics.get(&sub.topic)?;
        Some((&*topic.name, &*sub.name))
    }

    /// Returns the session that reads a stream subscription.
    #[must_use]
    pub fn active_session(&self, id: SubscriptionId) -> Option<SessionId> {
        self.subscriptions.get(&id)?.active
    }

    /// Returns whether something other than its own limits and order keeps a subscription from delivering.
    #[must_use]
    pub fn is_blocked(&self, view: &SubscriptionView, now: Timestamp) -> bool {
        let sub = self.subscriptions.get(&view.id);
        sub.is_some_and(|sub| self.blockage(sub, view.ready, now).is_some())
    }

    /// Returns why the subscription is not delivering messages, unless it only waits as it is meant to.
    fn blockage(&self, sub: &Subscription, ready: u64, now: Timestamp) -> Option<String> {
        let reason = if let Some(reason) = self.scheduler.hold {
            reason
        } else if self.scheduler.draining {
            "the broker is shutting down"
        } else if sub.paused {
            sub.pause_reason()
        } else if sub.flow.outage.is_some() {
            "its circuit breaker is open, so only probes are delivered"
        } else if let Some(code) =
            sub.dispatch.deferred_code.filter(|_| sub.rules.is_push() && sub.retries.waiting() > 0)
        {
            return Some(format!(
                "its last push failed with code {code}, and will be repeated without costing an attempt"
            ));
        } else if !has_work(sub, ready) {
            return None;
        } else if sub.has_key_outages() {
            "its circuit breaker is open for some keys, so those get only probes"
        } else if !sub.is_consumed(now) && !self.only_stores_dead_letters(sub) {
            "it has no consumers"
        } else if self.store.holds_deliveries() {
            TABLES_FULL
        } else if sub.is_at_max_retrying() {
            "max_retrying retries are waiting, so no new message is delivered"
        } else {
            return None;
        };
        Some(reason.to_owned())
    }

    /// Returns the limit or the order for which all of a subscription's ready messages wait.
    fn limit(&self, sub: &Subscription, ready: u64, now: Timestamp) -> Option<&'static str> {
        if !has_work(sub, ready) {
            None
        } else if sub.leases.count() >= u64::from(sub.config.max_in_flight) {
            Some("max_in_flight messages are leased")
        } else if sub.rate_allowance(now).is_some_and(|it| it.count == 0) {
            Some("it is at its rate limit")
        } else {
            lanes::lanes_stalled(sub, self.topics.get(&sub.topic)?, now)
        }
    }
}

/// Returns whether any of the ready messages is not a job of a paused task.
fn has_work(sub: &Subscription, ready: u64) -> bool {
    ready > 0 && ready > crate::view::tasks::paused_jobs(sub)
}
