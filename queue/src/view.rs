//! Read-only queries: the views for users and metrics, and what compaction must keep.

mod activity;
mod browse;
mod explain;
mod flow;
mod history;
mod impact;
mod jobs;
mod journal;
mod lanes;
mod ledger;
mod lookup;
mod reports;
mod runnable;
mod sqs_queue;
mod stats;
mod status;
mod stored;
mod takers;

pub use self::activity::{Activity, ConsumerInfo};
pub use self::history::FinishedWindow;
pub use self::impact::Survey;
pub use self::lanes::{KeyPage, KeyView, LaneStatus};
pub use self::lookup::StateCounts;
pub use self::sqs_queue::QueueInfo;
pub use self::stats::{StatsSlice, StatsSource};
pub use self::status::StatusRows;
pub use self::stored::{STORED_SLICE_MAX, StoredMessage, StoredSlice, Unsearched};
pub use self::takers::{AttemptFlags, TakerInfo};

use millpond_protocol::control::{
    DeadFilter, ProducerResume, RedriveTarget, SubscriptionView, TokenView, TopicView,
};
use millpond_protocol::hot::AckRun;
use millpond_protocol::rules::{SubscriptionRules, TopicRules};
use millpond_protocol::{
    Offset, ProducerKey, Sequence, SessionId, SubscriptionConfig, SubscriptionId, Timestamp,
    TopicId,
};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use crate::ids::RecordId;
use crate::level::Level;
use crate::limits::{DEAD_SCAN_MAX, DELAYS_COUNTED_MAX, UNAVAILABLE_RUNS_MAX};
use crate::queue::Queue;
use crate::record::StartPosition;
use crate::state::dead_letter::{DeadLetter, DeadLetterMatcher};
use crate::state::subscription::Subscription;
use crate::state::topic::Topic;

const TABLES_FULL: &str =
    "the broker delivers no new message until it has written a snapshot, which frees memory";

/// A page of dead letters, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeadPage {
    pub letters: Vec<(Offset, DeadLetter)>,
    /// The offset at which the next page starts.
    pub next: Offset,
    pub more: bool,
}

impl Queue {
    /// Returns the id of the topic with this name.
    #[must_use]
    pub fn topic_id(&self, name: &str) -> Option<TopicId> {
        self.topic_names.get(name).copied()
    }

    /// Returns a topic's settings and figures. `delayed` includes the messages that were finished early, which
    /// [`Self::delayed_count`] leaves out.
    #[must_use]
    pub fn topic_view(&self, topic: TopicId) -> Option<TopicView> {
        let topic = self.topics.get(&topic)?;
        let is_dead = topic.is_dead_letter || !topic.dead_letters.is_empty();
        Some(TopicView {
            name: topic.name.to_string(),
            id: topic.id,
            config: topic.config.clone(),
            first: Offset(topic.first),
            next: Offset(topic.next),
            bytes: self.topic_usage(topic.id).bytes,
            delayed: topic.delays.len(),
            subscriptions: topic.subscriptions.len() as u32,
            created_at: topic.created_at,
            dead_letters: is_dead.then_some(topic.dead_letters.len()),
            // Dead letters are appended as they die, so the first is the oldest.
            oldest_dead_at: topic
                .dead_letters
                .range(..)
                .next()
                .map(|(_, letter)| letter.dead_at),
        })
    }

    /// Counts a topic's delayed messages that are unfinished.
    #[must_use]
    pub fn delayed_count(&self, topic: TopicId) -> u64 {
        let (topic, mut budget) = (self.topics.get(&topic), DELAYS_COUNTED_MAX);
        topic.map_or(0, |topic| self.count_delayed(topic, &mut budget))
    }

    /// Returns up to `limit` topics in name order, starting after `after`.
    #[must_use]
    pub fn topics(&self, after: Option<&str>, limit: usize) -> Vec<TopicView> {
        self.topics_where(after, limit, |_| true)
    }

    /// Like [`Self::topics`], but skips the topics whose names `is_wanted` rejects.
    #[must_use]
    pub fn topics_where(
        &self,
        after: Option<&str>,
        limit: usize,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Vec<TopicView> {
        let after = after.map_or(Bound::Unbounded, Bound::Excluded);
        let ids = self.topic_names.range::<str, _>((after, Bound::Unbounded));
        let mut budget = ScanBudget::default();
        ids.filter(|(name, _)| is_wanted(name))
            .take(limit)
            .filter_map(|(_, id)| self.budgeted_topic_view(*id, &mut budget))
            .collect()
    }

    fn budgeted_topic_view(&self, id: TopicId, budget: &mut ScanBudget) -> Option<TopicView> {
        Some(TopicView {
            delayed: self.count_delayed(self.topics.get(&id)?, &mut budget.delays),
            ..self.topic_view(id)?
        })
    }

    /// Returns the id of a topic's subscription with this name.
    #[must_use]
    pub fn subscription_id(&self, topic: TopicId, name: &str) -> Option<SubscriptionId> {
        self.topics.get(&topic)?.subscriptions.get(name).copied()
    }

    #[must_use]
    pub fn subscription_config(&self, id: SubscriptionId) -> Option<&SubscriptionConfig> {
        Some(&self.subscriptions.get(&id)?.config)
    }

    /// Returns the rules of a subscription, or `None` if it does not exist.
    #[must_use]
    pub fn subscription_rules(&self, id: SubscriptionId) -> Option<&SubscriptionRules> {
        Some(&self.subscriptions.get(&id)?.rules)
    }

    /// Returns the rules of a topic, or `None` if it does not exist.
    #[must_use]
    pub fn topic_rules(&self, id: TopicId) -> Option<&TopicRules> {
        Some(&self.topics.get(&id)?.rules)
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

    fn budgeted_subscription_view(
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
        let delayed = delayed(sub, topic, now, &mut budget.delays);
        let scheduled = (sub.retries.waiting() - due + delayed).min(backlog - in_flight);
        let ready = backlog - in_flight - scheduled;
        // The topic's delays may not apply to this subscription: they precede its start, or it is in stream mode.
        let next_delayed = topic.delays.next_due(now).filter(|_| delayed > 0);
        SubscriptionView {
            topic: topic.name.to_string(),
            name: sub.name.to_string(),
            id: sub.id,
            config: sub.config.clone(),
            dead_letter: dead_letter
                .map(|dead| dead.name.to_string())
                .unwrap_or_default(),
            paused: sub.paused,
            floor: sub.position(),
            backlog,
            ready,
            in_flight,
            scheduled,
            dead: dead(sub),
            consumers: (sub.sessions.len() + sub.dispatch.taker_names.active(now).count()) as u32,
            oldest_ready_ms: (ready > 0).then(|| oldest_ready_ms(sub, topic, now, budget)),
            next_due: [sub.retries.next_due(now), next_delayed]
                .into_iter()
                .flatten()
                .min(),
            pinned_bytes: self.pinned_bytes(topic, sub.id),
            stalled: self.stalled(sub, ready, now),
        }
    }

    /// Returns whether an evicted producer that tries to resume has been replaced by a newer one with the same name.
    ///
    /// A client with no accepted sequence may have opened the newer producer itself and missed the response, so it
    /// counts as superseded only if the newer producer has published.
    #[must_use]
    pub fn is_superseded(&self, topic: TopicId, name: &str, resume: ProducerResume) -> bool {
        let newer = self.producers.by_name(topic, name);
        let newer = newer.filter(|newer| resume.producer < *newer);
        let has_written = |key| resume.last_known.max(self.last_accepted(key)) > Sequence(0);
        resume.producer > ProducerKey(0) && newer.is_some_and(has_written)
    }

    /// Returns whether the topic has deduplication state for a producer of this name.
    #[must_use]
    pub fn has_producer(&self, topic: TopicId, name: &str) -> bool {
        self.producers.by_name(topic, name).is_some()
    }

    /// Returns whether the topic's newest messages are likely to be read soon: a subscription has a consumer, or has a
    /// backlog of at most about `backlog_bytes_max`.
    #[must_use]
    pub fn is_read_soon(&self, topic: TopicId, backlog_bytes_max: u64) -> bool {
        let Some(topic) = self.topics.get(&topic) else {
            return false;
        };
        let backlog_max = backlog_bytes_max / topic.average_bytes();
        let backlog = topic.next
            - topic
                .active_subscriptions
                .cursor_max
                .clamp(topic.first, topic.next);
        let is_short = !topic.subscriptions.is_empty() && backlog <= backlog_max;
        // A take that shares the commit of a publish has stopped waiting by now.
        let incoming = self.scheduler.expected.incoming.get(&topic.id);
        let is_awaited = incoming.is_some_and(|incoming| incoming.is_awaited);
        is_short || is_awaited || !topic.active_subscriptions.with_consumers.is_empty()
    }

    /// Returns up to `limit` subscriptions of these topics, in name order within each topic.
    #[must_use]
    pub fn subscriptions(
        &self,
        topics: impl IntoIterator<Item = TopicId>,
        now: Timestamp,
        limit: usize,
    ) -> Vec<SubscriptionView> {
        let (mut views, mut budget) = (Vec::new(), ScanBudget::default());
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

    /// Returns the number of dead letters of all subscriptions of a topic.
    #[must_use]
    pub fn dead_letter_count(&self, topic: TopicId) -> u64 {
        let topic = self.topics.get(&topic).into_iter();
        let subs = topic.flat_map(|topic| self.subscriptions_of(topic));
        subs.map(dead).sum()
    }

    /// Returns the topic that holds this subscription's dead letters. It also finds those of a deleted subscription,
    /// unless the subscription was recreated and has dead letters of its own.
    #[must_use]
    pub fn dead_topic(&self, topic: &str, subscription: &str) -> Option<TopicId> {
        // With a dot in the name, the default topic would be that of another topic's subscription.
        millpond_protocol::name::check_subscription(subscription).ok()?;
        let name = millpond_protocol::name::default_dead_letter(topic, subscription);
        let default = self.topic_id(&name);
        let id = self.topic_id(topic);
        let id = id.and_then(|topic| self.subscription_id(topic, subscription));
        let overrides = match id.and_then(|id| self.subscriptions.get(&id)) {
            Some(sub) if dead(sub) > 0 => return sub.dead_topic,
            Some(sub) => sub.dead_topic,
            None => default,
        };
        self.topic_of_orphans(topic, subscription, default)
            .or(overrides)
    }

    /// Returns a topic that holds dead letters of a deleted subscription. Its default dead-letter topic is searched
    /// first.
    fn topic_of_orphans(
        &self,
        topic: &str,
        subscription: &str,
        default: Option<TopicId>,
    ) -> Option<TopicId> {
        let first = default.and_then(|id| self.topics.get(&id));
        let mut topics = first.into_iter().chain(self.topics.values());
        let has_them = |dead: &&Topic| {
            let mut sources = dead.dead_letters.sources_named(topic, subscription);
            self.may_have_orphans(dead) && sources.next().is_some()
        };
        topics.find(has_them).map(|dead| dead.id)
    }

    /// Returns the names of the topics whose dead letters are in this topic, or are sent to it.
    #[must_use]
    pub fn dead_letter_sources(&self, id: TopicId) -> BTreeSet<Arc<str>> {
        let Some(dead) = self.topics.get(&id) else {
            return Default::default();
        };
        let linked = dead.sources.iter();
        let linked = linked.filter_map(|id| self.topics.get(&self.subscriptions.get(id)?.topic));
        let mut names: BTreeSet<_> = linked.map(|topic| topic.name.clone()).collect();
        if self.may_have_orphans(dead) {
            names.extend(
                dead.dead_letters
                    .sources()
                    .map(|(_, source)| source.topic.clone()),
            );
        }
        names
    }

    /// Returns whether the topic has dead letters that none of its source subscriptions accounts for.
    fn may_have_orphans(&self, dead: &Topic) -> bool {
        let sources = dead.sources.iter();
        let sources = sources.filter_map(|id| self.subscriptions.get(id));
        let known: u64 = sources.map(|sub| sub.dead.len()).sum();
        dead.dead_letters.len() != known
    }

    /// Returns whether dead letters match the filter but none of them can be redriven, because their source
    /// subscription or topic was deleted. Recreating it with the same name does not restore the source.
    #[must_use]
    pub fn are_orphans(
        &self,
        dead: TopicId,
        topic: &str,
        subscription: &str,
        filter: &DeadFilter,
        target: RedriveTarget,
    ) -> bool {
        let Some(dead) = self.topics.get(&dead) else {
            return false;
        };
        let is_gone = |topic, subscription| match target {
            RedriveTarget::Subscription => !self.subscriptions.contains_key(&subscription),
            RedriveTarget::Topic => !self.topics.contains_key(&topic),
        };
        let sources = dead.dead_letters.sources_named(topic, subscription);
        let gone = Vec::from_iter(sources.map(|(id, source)| is_gone(source.topic_id, id)));
        if !gone.contains(&true) {
            return false;
        }
        // Of very many dead letters none is read. If some source is left, the job skips the others' dead letters.
        if filter.offsets.is_empty() && dead.dead_letters.len() > DEAD_SCAN_MAX as u64 {
            return !gone.contains(&false);
        }
        let matcher = DeadLetterMatcher::new(topic, subscription, filter);
        let mut letters = matcher.select(&dead.dead_letters).peekable();
        letters.peek().is_some()
            && letters.all(|(_, letter)| is_gone(letter.source, letter.subscription_id))
    }

    /// Returns the topic's first offset if a seek to `start` would drop redriven messages that lie at or after `start`
    /// but have been trimmed from the topic. While a redrive step is pending, any dead message of the subscription may
    /// become one of them.
    ///
    /// No seek does so from `Level::Causes` on.
    #[must_use]
    pub fn seek_would_drop_redriven(
        &self,
        id: SubscriptionId,
        start: StartPosition,
    ) -> Option<Offset> {
        let sub = self
            .subscriptions
            .get(&id)
            .filter(|_| !self.has_level(Level::Causes))?;
        let topic = self.topics.get(&sub.topic)?;
        let from = match start {
            StartPosition::Earliest => 0,
            StartPosition::Latest => return None,
            StartPosition::At(offset) => offset.0,
        };
        let is_redriven = self.jobs.legacy.values().any(|job| {
            job.pace.proposed
                && job.target == RedriveTarget::Subscription
                && (&job.source_topic, &job.subscription) == (&topic.name, &sub.name)
        });
        let is_redriven = is_redriven || self.is_redriving(&topic.name, &sub.name);
        let dead = sub.dead.first_in(from..).filter(|_| is_redriven);
        let waiting = sub.reopened.next_present(from).into_iter();
        let oldest = waiting.chain(dead).min()?;
        (oldest < topic.first).then_some(Offset(topic.first))
    }

    /// Checks whether a seek would expire an unfinished redriven message, whose age it counts from the publish again. If
    /// so, returns the first offset that is young enough.
    ///
    /// No seek does so from `Level::Causes` on.
    #[must_use]
    pub fn seek_would_expire_redriven(
        &self,
        id: SubscriptionId,
        start: StartPosition,
        now: Timestamp,
    ) -> Option<Offset> {
        let sub = self
            .subscriptions
            .get(&id)
            .filter(|_| !self.has_level(Level::Causes))?;
        let topic = self.topics.get(&sub.topic)?;
        let oldest = sub.arrivals.first_from(match start {
            StartPosition::Earliest => 0,
            StartPosition::Latest => return None,
            StartPosition::At(offset) => offset.0,
        })?;
        let lifetime_ms = sub.redriven_lifetime_ms(topic)?;
        let young = topic.index.older_end(now, lifetime_ms, topic.next);
        (oldest < young).then_some(Offset(young))
    }

    /// Returns a page of the dead letters of (`topic`, `subscription`) in `dead`, starting at `from`. A page may be
    /// short or empty although `more` is set.
    #[must_use]
    pub fn dead_letters(
        &self,
        dead: TopicId,
        topic: &str,
        subscription: &str,
        from: Offset,
        limit: usize,
    ) -> DeadPage {
        let mut page = DeadPage {
            next: from,
            ..DeadPage::default()
        };
        let Some(dead) = self.topics.get(&dead) else {
            return page;
        };
        for (scanned, (offset, letter)) in dead.dead_letters.range(from.0..).enumerate() {
            if page.letters.len() == limit || scanned == DEAD_SCAN_MAX {
                page.next = Offset(offset);
                page.more = true;
                return page;
            }
            if letter.belongs_to(topic, subscription) {
                page.letters.push((Offset(offset), letter.into_owned()));
            }
        }
        page.next = Offset(dead.next).max(from);
        page
    }

    /// Returns the dead letter at this offset of a dead-letter topic.
    #[must_use]
    pub fn dead_letter_at(&self, topic: TopicId, offset: Offset) -> Option<Cow<'_, DeadLetter>> {
        self.topics.get(&topic)?.dead_letters.get(offset.0)
    }

    /// Returns the dead letter of a subscription's message.
    pub(crate) fn dead_letter_of(
        &self,
        sub: &Subscription,
        offset: u64,
    ) -> Option<Cow<'_, DeadLetter>> {
        let (dead, at) = *sub.dead.get(offset)?;
        self.dead_letter_at(dead, at)
    }

    /// Returns the first dead letter, or message redriven to the topic, that arrived at or after `time`. The log cannot
    /// find these, because it has no publish record for them in this topic. A redriven message may have arrived up to a
    /// second before `time`.
    #[must_use]
    pub fn reference_at(&self, topic: TopicId, time: Timestamp) -> Option<Offset> {
        let topic = self.topics.get(&topic)?;
        let before = Timestamp(time.0.saturating_sub(1));
        let from = topic.index.older_end(before, 0, topic.next);
        let mut letters = topic.dead_letters.range(from..);
        let letter = letters.find(|(_, letter)| letter.dead_at >= time);
        let alias = topic.aliases.first_in(from..);
        let offsets = [letter.map(|(at, _)| at), alias];
        offsets.into_iter().flatten().min().map(Offset)
    }

    /// Returns all API tokens, in name order.
    #[must_use]
    pub fn tokens(&self) -> Vec<TokenView> {
        let tokens = self.tokens.by_name.iter();
        let view = |(name, token): (&String, &crate::state::token::Token)| TokenView {
            name: name.clone(),
            created_at: token.created_at,
        };
        tokens.map(view).collect()
    }

    /// Returns the API tokens whose names follow `after`, in name order.
    pub fn stored_tokens(
        &self,
        after: Option<&str>,
    ) -> impl Iterator<Item = (&str, &crate::state::token::Token)> {
        let after = after.map_or(Bound::Unbounded, Bound::Excluded);
        let tokens = self
            .tokens
            .by_name
            .range::<str, _>((after, Bound::Unbounded));
        tokens.map(|(name, token)| (name.as_str(), token))
    }

    /// Returns a number that rises whenever a token is added or revoked. It starts at 0 in a restored state.
    #[must_use]
    pub fn token_changes(&self) -> u64 {
        self.tokens.changes
    }

    /// Returns the name of the token with this hash. Every hash is compared in full, so that timing reveals nothing.
    #[must_use]
    pub fn token_by_hash(&self, hash: &[u8; 32]) -> Option<&str> {
        let differs = |other: &[u8; 32]| {
            let pairs = hash.iter().zip(other);
            pairs.fold(0, |seen, (a, b)| seen | (a ^ b))
        };
        let mut found = None;
        for (name, token) in &self.tokens.by_name {
            if differs(&token.hash) == 0 {
                found = Some(name.as_str());
            }
        }
        found
    }

    /// Returns whether the body published at this offset may still be read.
    #[must_use]
    pub fn is_live(&self, topic: TopicId, offset: Offset) -> bool {
        let kept = self.topics.get(&topic);
        kept.is_some_and(|kept| offset.0 >= kept.first || kept.remembers(offset.0))
            || self.pins.has_body((topic, offset))
    }

    /// Returns the topic's first offset. Earlier bodies may still be live through dead letters; see
    /// [`is_live`](Self::is_live).
    #[must_use]
    pub fn first_kept(&self, topic: TopicId) -> Offset {
        Offset(
            self.topics
                .get(&topic)
                .map_or(u64::MAX, |topic| topic.first),
        )
    }

    /// Returns whether this record holds the failure history of a dead letter or retry.
    #[must_use]
    pub fn record_is_pinned(&self, record_id: RecordId) -> bool {
        self.pins.has_record(record_id)
    }

    pub(crate) fn subscriptions_of(&self, topic: &Topic) -> impl Iterator<Item = &Subscription> {
        let ids = topic.subscriptions.values();
        ids.filter_map(|id| self.subscriptions.get(id))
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
        let gets_none = sub.dispatch.is_draining(session)
            || self.sessions.get(&session).is_some_and(|session| {
                session.live.isolated.is_some() || session.left_to_hold() == 0
            });
        let waits = |ack: &AckRun| {
            let (first, end) = (ack.offset.0, ack.offset.0.saturating_add(ack.run.into()));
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

    /// Returns why the subscription is not delivering messages, if there is a known reason.
    fn stalled(&self, sub: &Subscription, ready: u64, now: Timestamp) -> Option<String> {
        let reason = if let Some(reason) = self.scheduler.hold {
            reason
        } else if self.scheduler.draining {
            "the broker is shutting down"
        } else if sub.paused {
            sub.pause_reason()
        } else if sub.flow.outage.is_some() {
            "its circuit breaker is open, so only probes are delivered"
        } else if let Some(code) = sub
            .dispatch
            .deferred_code
            .filter(|_| sub.rules.is_push() && sub.retries.waiting() > 0)
        {
            return Some(format!(
                "its last push failed with code {code}, and will be repeated without costing an attempt"
            ));
        } else if ready == 0 {
            return None;
        } else if sub.has_key_outages() {
            "its circuit breaker is open for some keys, so those get only probes"
        } else if !sub.is_consumed(now) {
            "it has no consumers"
        } else if sub.leases.count() >= u64::from(sub.config.max_in_flight) {
            "max_in_flight messages are leased"
        } else if sub
            .rate_allowance(now)
            .is_some_and(|allowance| allowance.count == 0)
        {
            "it is at its rate limit"
        } else if self.store.holds_deliveries() {
            TABLES_FULL
        } else if sub.is_at_max_retrying() {
            "max_retrying retries are waiting, so no new message is delivered"
        } else {
            lanes::lanes_stalled(sub, self.topics.get(&sub.topic)?, now)?
        };
        Some(reason.to_owned())
    }
}

/// The work that one query may still do, across all subscriptions in it.
struct ScanBudget {
    /// Delayed messages that may be counted individually.
    delays: u64,
    /// Delayed messages that may be examined to find the first that is due.
    due_scan: usize,
    /// Runs of unavailable messages that may be skipped to find the oldest ready one.
    runs: usize,
}

impl Default for ScanBudget {
    fn default() -> Self {
        Self {
            delays: DELAYS_COUNTED_MAX,
            due_scan: UNAVAILABLE_RUNS_MAX,
            runs: UNAVAILABLE_RUNS_MAX,
        }
    }
}

fn dead(sub: &Subscription) -> u64 {
    sub.dead.len() + sub.parked.len()
}

/// Counts the subscription's delayed messages that are not yet due. If that would exceed `budget`, returns the count
/// for the whole topic.
fn delayed(sub: &Subscription, topic: &Topic, now: Timestamp, budget: &mut u64) -> u64 {
    if !sub.is_queue() {
        return 0;
    }
    let Some(rest) = budget.checked_sub(topic.delays.len()) else {
        return topic.delays.len();
    };
    *budget = rest;
    let later = topic.delays.range(sub.start, u64::MAX);
    let later = later.filter(|(offset, due)| *due > now && is_untouched(sub, *offset));
    later.count() as u64
}

/// Returns whether a delayed message has neither been finished early nor become a retry.
fn is_untouched(sub: &Subscription, offset: u64) -> bool {
    !sub.is_finished(offset) && !sub.retries.contains(offset)
}

fn oldest_ready_ms(
    sub: &Subscription,
    topic: &Topic,
    now: Timestamp,
    budget: &mut ScanBudget,
) -> u64 {
    let fresh = first_fresh(sub, topic, now, budget);
    let fresh = fresh.and_then(|offset| topic.index.published_by(offset));
    let oldest = sub.retries.first_due().into_iter().chain(fresh).min();
    oldest.map_or(0, |oldest| now.ms_since(oldest))
}

/// Returns the first ready message that has never been delivered. If the budget runs out, returns the first formerly
/// delayed message that is ready.
fn first_fresh(
    sub: &Subscription,
    topic: &Topic,
    now: Timestamp,
    budget: &mut ScanBudget,
) -> Option<u64> {
    if !sub.is_queue() {
        return (sub.cursor < topic.next).then_some(sub.cursor);
    }
    let matured = first_matured(sub, topic, now, &mut budget.due_scan);
    let came_due = sub
        .ready_set
        .next_present(0)
        .into_iter()
        .chain(matured)
        .min();
    // A message at or after the cursor may be older.
    let end = came_due.unwrap_or(topic.next);
    let mut at = sub.dispatch.after_skipped(sub.dispatch.cursor);
    while at < end {
        let next = sub.skip_unavailable(at, topic);
        if next == at {
            return Some(at);
        }
        let Some(rest) = budget.runs.checked_sub(1) else {
            break;
        };
        budget.runs = rest;
        at = next;
    }
    came_due
}

/// Returns the lowest offset that has become due since the last record. If the budget runs out, returns the one with
/// the earliest due time.
fn first_matured(
    sub: &Subscription,
    topic: &Topic,
    now: Timestamp,
    budget: &mut usize,
) -> Option<u64> {
    let (_, earliest) = topic.delays.ready(now).next()?;
    for (offset, due) in topic.delays.range(sub.start, u64::MAX) {
        if due <= now && is_untouched(sub, offset) {
            return Some(offset);
        }
        let Some(rest) = budget.checked_sub(1) else {
            return is_untouched(sub, earliest).then_some(earliest);
        };
        *budget = rest;
    }
    None
}
