//! The rules about push subscriptions: which settings they may have, how their secrets change, and their state after a
//! restore.
//!
//! The broker's pusher is an ordinary consumer, except that it may attach an `Excuse` to a nack, so
//! that the failure costs no attempt (`consume/excuse.rs`).

use millpond_protocol::push::PUSH_SECRETS_MAX;
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{Backoff, ErrorCode, Jitter, SubscriptionId, Timestamp, WireError};

use crate::queue::Queue;

/// A subscription whose messages the broker posts to a URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PushSubscription {
    pub id: SubscriptionId,
    pub topic: String,
    pub name: String,
    /// The subscription's rules, in which `push_url` is always set.
    pub rules: SubscriptionRules,
    pub backoff: Backoff,
    pub jitter: Jitter,
    pub is_paused: bool,
}

impl Queue {
    /// Returns the subscriptions that have a URL, paused or not. Visits every subscription.
    #[must_use]
    pub fn push_subscriptions(&self) -> Vec<PushSubscription> {
        let all = self.subscriptions.values();
        let pushed = all.filter(|sub| sub.rules.is_push());
        let described = pushed.filter_map(|sub| {
            Some(PushSubscription {
                id: sub.id,
                topic: self.topics.get(&sub.topic)?.name.to_string(),
                name: sub.name.to_string(),
                rules: sub.rules.clone(),
                backoff: sub.config.backoff.clone(),
                jitter: sub.config.jitter,
                is_paused: sub.paused,
            })
        });
        described.collect()
    }

    /// Returns a number that changes whenever the result of [`Self::push_subscriptions`] may have
    /// changed. It is volatile, and starts at 0 in a state that was read from a snapshot.
    #[must_use]
    pub fn push_revision(&self) -> u64 {
        self.subscriptions.push_revision()
    }

    /// Returns the time at which the rules of `Level::Causes` began to apply to a subscription's
    /// topic.
    #[must_use]
    pub fn causes_since(&self, id: SubscriptionId) -> Option<Timestamp> {
        let topic = self.topics.get(&self.subscriptions.get(&id)?.topic)?;
        Some(topic.ledger.as_ref()?.head.counts.since)
    }

    /// Returns the version of each active secret, newest first, and the label from which it is derived.
    ///
    /// If a subscription was created at level 3 or later, its labels include its id and its time of
    /// creation. It therefore shares no secret with an earlier subscription of the same name. Names
    /// cannot contain a slash, so the labels are unambiguous.
    #[must_use]
    pub fn push_secret_labels(&self, id: SubscriptionId) -> Vec<(u32, String)> {
        let sub = self.subscriptions.get(&id);
        let Some((sub, topic)) = sub.and_then(|sub| Some((sub, self.topics.get(&sub.topic)?)))
        else {
            return Vec::new();
        };
        let identity = match self.causes_since(id) {
            Some(since) if sub.created_at >= since => format!("/{}/{}", id.0, sub.created_at.0),
            _ => String::new(),
        };
        let label = |version| (version, format!("{}/{}/{version}{identity}", topic.name, sub.name));
        let versions = sub.rules.active_secret_versions();
        versions.into_iter().map(label).collect()
    }

    /// Pauses every push subscription, so that a copy of a broker does not call the original's endpoints.
    pub(super) fn pause_pushes(&mut self) {
        for pushed in self.push_subscriptions() {
            self.pause(pushed.id, true);
        }
    }
}

/// Returns the change of `rules` that adds a new secret.
pub fn rotate_secret(rules: &SubscriptionRules) -> Result<SubscriptionRules, WireError> {
    let mut versions = rules.active_secret_versions();
    if versions.len() >= PUSH_SECRETS_MAX {
        let text = "two secrets are active already; retire the older one first";
        return Err(WireError::new(ErrorCode::InvalidPolicy, text));
    }
    let next = versions[0].checked_add(1).ok_or_else(|| {
        let text =
            "the secret has reached its last version; create a subscription with another name";
        WireError::new(ErrorCode::LimitReached, text)
    })?;
    versions.insert(0, next);
    Ok(SubscriptionRules::new().push_secret_versions(versions))
}

/// Returns the change of `rules` that keeps only the newest secret.
pub fn retire_secret(rules: &SubscriptionRules) -> Result<SubscriptionRules, WireError> {
    match rules.active_secret_versions()[..] {
        [newest, _, ..] => Ok(SubscriptionRules::new().push_secret_versions([newest])),
        _ => {
            let text = "the only secret cannot be retired; rotate first, and give the endpoint the new secret";
            Err(WireError::new(ErrorCode::InvalidPolicy, text))
        }
    }
}
