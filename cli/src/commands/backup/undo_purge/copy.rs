//! Turns a purged job into a message that continues where the job left off.

use std::time::Instant;

use millpond_broker::internal::{PurgedMessage, PurgedTopic};
use millpond_client::{Client, Error, Message, Timestamp};
use millpond_protocol::coalesce::DEBOUNCE_MAX_HEADER;
use millpond_protocol::limits::{LONG_DELAY_MS_MAX, TTL_MS_MAX};
use millpond_protocol::message::{is_broker_header, send_id};

/// The broker's time. It errs on the early side, so that no job becomes due too soon.
struct BrokerClock {
    start: Timestamp,
    started: Instant,
}

impl BrokerClock {
    fn now(&self) -> Timestamp {
        let elapsed = u64::try_from(self.started.elapsed().as_millis());
        self.start.plus_ms(elapsed.unwrap_or(u64::MAX))
    }
}

pub struct Copier {
    clock: BrokerClock,
    /// Whether the claims of the purged jobs still exist, which end with their topic.
    has_claims: bool,
    topic_ttl_ms: Option<u64>,
    /// The longest max age of the topic's subscriptions, if all have one.
    max_age_ms: Option<u64>,
}

impl Copier {
    /// Reads the limits that the running broker has for the topic.
    pub async fn new(client: &Client, old: &PurgedTopic, now: Timestamp) -> Result<Self, Error> {
        let clock = BrokerClock { start: now, started: Instant::now() };
        let topic = client.topic(&old.view.name).await?;
        let subscriptions = client.subscriptions(&topic.name).await?;
        let max_ages: Option<Vec<u64>> =
            subscriptions.iter().map(|it| it.config.max_age_ms).collect();
        Ok(Self {
            clock,
            has_claims: topic.id == old.view.id,
            topic_ttl_ms: topic.config.ttl_ms,
            max_age_ms: max_ages.into_iter().flatten().max(),
        })
    }

    /// Returns `None` for a job that expires before it can run, which the broker would refuse.
    pub fn copy(&self, job: PurgedMessage) -> Option<Message> {
        let PurgedMessage { mut message, state } = job;
        let now = self.clock.now();
        let until = |time: Timestamp| time.0.saturating_sub(now.0).div_ceil(1_000);
        let ttl_ms = state.expires_at.map(|at| until(at).min(TTL_MS_MAX));
        message.delay_ms = state.due.map_or(0, until).min(LONG_DELAY_MS_MAX);
        message.ttl_ms = ttl_ms.unwrap_or(0);
        let limits = [ttl_ms.or(self.topic_ttl_ms), self.max_age_ms];
        if limits.into_iter().flatten().any(|ms| ms <= message.delay_ms) {
            return None;
        }
        // A debounced copy would replace a newer job. Its delay has what is left of the debounce.
        let is_kept = |name: &str| !is_broker_header(name) && name != DEBOUNCE_MAX_HEADER;
        message.headers.retain(|(name, _)| is_kept(name));
        let message = match state.sent_as {
            Some(offset) => send_id::with_first_offset(message, offset),
            None => send_id::without(message),
        };
        // The copy must not be a repeat of its own original, nor of another copy. An idempotency key's claim outlasts the
        // purge, and goes on refusing other sends.
        let is_unique = message.idempotency_key().is_some_and(|key| key.is_unique);
        let is_free = |ends_at: Timestamp| is_unique || !self.has_claims || ends_at <= now;
        Some(if state.claim_ends_at.is_some_and(is_free) {
            message
        } else {
            message.without_idempotency_key()
        })
    }
}
