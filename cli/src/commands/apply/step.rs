//! One atomic change to a topic, a subscription or a schedule.

use millpond_client::{
    Client, Error, ErrorCode, Request, SubscriptionConfig, SubscriptionPatch, SubscriptionRules,
    TopicConfig, TopicPatch, TopicRules, WireError,
};
use millpond_protocol::name::default_dead_letter;

use super::schedules::ScheduleChange;
use crate::admin::change::{self, Counts};
use crate::admin::conflicts;
use crate::admin::topic_file::live::unless_deleted;
use crate::admin::topic_file::read::{DeclaredSubscription, DeclaredTopic};
use crate::admin::topic_file::{Difference, Settings, SubscriptionSettings, TopicSettings};

pub struct Step {
    pub topic: String,
    pub subscription: Option<String>,
    /// The line that declares the object. A deletion has none.
    pub line: Option<usize>,
    change: Change,
    pub differences: Vec<Difference>,
    /// The messages that the step affects, once they have been counted.
    pub counts: Option<Counts>,
    topic_rules: TopicRules,
    /// The rules that the step sets or removes.
    pub subscription_rules: SubscriptionRules,
}

enum Change {
    Request(Box<Request>),
    Schedule(String, ScheduleChange),
}

impl Step {
    pub fn create_topic(name: &str, wanted: &DeclaredTopic) -> Self {
        let request = Request::TopicCreate {
            name: name.to_owned(),
            config: wanted.settings.config.clone(),
        };
        Self {
            line: Some(wanted.line),
            differences: additions(&wanted.settings),
            topic_rules: wanted.settings.rules.clone(),
            ..Self::new(name, None, request)
        }
    }

    pub fn update_topic(name: &str, current: &TopicSettings, wanted: &DeclaredTopic) -> Self {
        let request = Request::TopicUpdate {
            name: name.to_owned(),
            patch: topic_patch(&current.config, &wanted.settings.config),
        };
        Self {
            line: Some(wanted.line),
            differences: current.differences(&wanted.settings),
            topic_rules: current.with_removals(&wanted.settings).rules,
            ..Self::new(name, None, request)
        }
    }

    /// Without `force`, the step fails if the topic holds dead letters by then.
    pub fn delete_topic(name: &str, force: bool) -> Self {
        let request = Request::TopicDelete {
            name: name.to_owned(),
            force,
        };
        Self::new(name, None, request)
    }

    pub fn create_subscription(topic: &str, name: &str, wanted: &DeclaredSubscription) -> Self {
        let request = Request::SubscriptionCreate {
            topic: topic.to_owned(),
            name: name.to_owned(),
            config: wanted.settings.config.clone(),
            start: wanted.from,
        };
        Self {
            line: Some(wanted.line),
            differences: additions(&wanted.settings),
            subscription_rules: wanted.settings.rules.clone(),
            ..Self::new(topic, Some(name), request)
        }
    }

    pub fn update_subscription(
        topic: &str,
        name: &str,
        current: &SubscriptionSettings,
        wanted: &DeclaredSubscription,
    ) -> Self {
        let (old, new) = (&current.config, &wanted.settings.config);
        let mut patch = subscription_patch(old, new);
        if old.dead_letter != new.dead_letter {
            patch
                .dead_letter
                .get_or_insert_with(|| default_dead_letter(topic, name));
        }
        if old.max_attempts != new.max_attempts {
            // The broker would otherwise choose a value that fits the attempts.
            patch.max_deliveries = Some(new.max_deliveries);
        }
        let request = Request::SubscriptionUpdate {
            topic: topic.to_owned(),
            name: name.to_owned(),
            patch,
        };
        Self {
            line: Some(wanted.line),
            differences: current.differences(&wanted.settings),
            subscription_rules: current.with_removals(&wanted.settings).rules,
            ..Self::new(topic, Some(name), request)
        }
    }

    pub fn delete_subscription(topic: &str, name: &str) -> Self {
        let request = Request::SubscriptionDelete {
            topic: topic.to_owned(),
            name: name.to_owned(),
        };
        Self::new(topic, Some(name), request)
    }

    pub fn of_schedule(topic: &str, name: &str, change: ScheduleChange) -> Self {
        Self::of(topic, None, Change::Schedule(name.to_owned(), change))
    }

    fn new(topic: &str, subscription: Option<&str>, request: Request) -> Self {
        Self::of(topic, subscription, Change::Request(request.into()))
    }

    fn of(topic: &str, subscription: Option<&str>, change: Change) -> Self {
        Self {
            topic: topic.to_owned(),
            subscription: subscription.map(str::to_owned),
            line: None,
            change,
            differences: Vec::new(),
            counts: None,
            topic_rules: TopicRules::new(),
            subscription_rules: SubscriptionRules::new(),
        }
    }

    /// Returns the request of a step that concerns a topic or a subscription.
    pub fn request(&self) -> Option<&Request> {
        match &self.change {
            Change::Request(request) => Some(request),
            Change::Schedule(..) => None,
        }
    }

    /// Returns the name of the schedule that the step concerns.
    pub fn schedule(&self) -> Option<&str> {
        match &self.change {
            Change::Request(_) => None,
            Change::Schedule(name, _) => Some(name),
        }
    }

    pub fn action(&self) -> &'static str {
        let request = match &self.change {
            Change::Request(request) => request,
            Change::Schedule(_, change) => return change.action(),
        };
        match **request {
            Request::TopicCreate { .. } | Request::SubscriptionCreate { .. } => "create",
            Request::TopicUpdate { .. } | Request::SubscriptionUpdate { .. } => "update",
            _ => "delete",
        }
    }

    pub fn object(&self) -> String {
        match (&self.subscription, self.schedule()) {
            (Some(name), _) => format!("subscription {}/{name}", self.topic),
            (None, Some(name)) => format!("schedule {name} of {}", self.topic),
            (None, None) => format!("topic {}", self.topic),
        }
    }

    /// Returns whether a step like this one can lose messages.
    pub fn is_destructive_kind(&self) -> bool {
        self.action() != "create" && self.request().is_some_and(change::may_lose_messages)
    }

    /// Describes the messages that the step loses, if it needs a confirmation.
    pub fn losses(&self) -> Option<String> {
        if let Change::Schedule(_, ScheduleChange::Delete) = self.change {
            return Some("its message will no longer be published".to_owned());
        }
        change::losses(self.request()?, self.counts.as_ref()?)
    }

    /// Makes the change, and returns warnings about settings that defeat each other.
    pub async fn execute(&self, client: &Client) -> Result<Vec<String>, Error> {
        let request = match &self.change {
            Change::Request(request) => *request.clone(),
            Change::Schedule(name, change) => {
                return change
                    .execute(client, &self.topic, name)
                    .await
                    .map(|()| Vec::new());
            }
        };
        match request {
            Request::TopicCreate { name, config } => {
                let given = topic_patch(&TopicConfig::default(), &config);
                let view = match self.topic_rules.clone() {
                    rules if rules.is_empty() => client.create_topic(&name, config).await?,
                    rules => client.create_topic_with(&name, config, rules).await?,
                };
                return Ok(conflicts::of_topic(&view, &given, &[]));
            }
            Request::TopicUpdate { name, patch } => {
                let view = match self.topic_rules.clone() {
                    rules if rules.is_empty() => client.update_topic(&name, patch.clone()).await?,
                    rules => {
                        client
                            .update_topic_with(&name, patch.clone(), rules)
                            .await?
                            .0
                    }
                };
                return Ok(conflicts::of_topic(&view, &patch, &[]));
            }
            Request::SubscriptionCreate {
                topic,
                name,
                config,
                start,
            } => {
                let patch = SubscriptionPatch {
                    max_deliveries: Some(config.max_deliveries),
                    ..SubscriptionPatch::default()
                };
                let view = match self.subscription_rules.clone() {
                    rules if rules.is_empty() => {
                        client
                            .create_subscription(&topic, &name, config, start)
                            .await?
                    }
                    rules => {
                        client
                            .create_subscription_with(&topic, &name, config, start, rules)
                            .await?
                    }
                };
                // On creation, the broker cannot tell a chosen limit of 100 from the default, and may raise it.
                if patch.max_deliveries != Some(view.config.max_deliveries) {
                    client.update_subscription(&topic, &name, patch).await?;
                }
            }
            Request::SubscriptionUpdate { topic, name, patch } => {
                match self.subscription_rules.clone() {
                    rules if rules.is_empty() => {
                        drop(client.update_subscription(&topic, &name, patch).await?)
                    }
                    rules => drop(
                        client
                            .update_subscription_with(&topic, &name, patch, rules)
                            .await?,
                    ),
                }
            }
            Request::TopicDelete { name, force } => {
                unless_deleted(delete_topic(client, &name, force).await)?;
            }
            request => drop(unless_deleted(client.request(request).await)?),
        }
        Ok(Vec::new())
    }
}

async fn delete_topic(client: &Client, name: &str, force: bool) -> Result<(), Error> {
    // Dead letters may have arrived since the plan was made. No more can now, because their subscriptions are gone.
    if !force && client.topic(name).await?.dead_letters > Some(0) {
        let text = "it now holds dead letters, which only --force deletes";
        return Err(WireError::new(ErrorCode::NotEmpty, text).into());
    }
    client.delete_topic(name, force).await
}

fn additions(settings: &impl Settings) -> Vec<Difference> {
    let addition = |(key, value)| Difference {
        key,
        from: None,
        to: Some(value),
    };
    settings.entries().into_iter().map(addition).collect()
}

fn topic_patch(old: &TopicConfig, new: &TopicConfig) -> TopicPatch {
    TopicPatch {
        retention_ms: changed(&old.retention_ms, &new.retention_ms),
        max_bytes: changed(&old.max_bytes, &new.max_bytes),
        max_messages: changed(&old.max_messages, &new.max_messages),
        on_limit: changed(&old.on_limit, &new.on_limit),
        ttl_ms: changed(&old.ttl_ms, &new.ttl_ms),
    }
}

/// Returns the settings that differ. A patch cannot express a return to the default dead-letter topic.
pub fn subscription_patch(old: &SubscriptionConfig, new: &SubscriptionConfig) -> SubscriptionPatch {
    SubscriptionPatch {
        lease_ms: changed(&old.lease_ms, &new.lease_ms),
        processing_timeout_ms: changed(&old.processing_timeout_ms, &new.processing_timeout_ms),
        hold_max_ms: changed(&old.hold_max_ms, &new.hold_max_ms),
        backoff: changed(&old.backoff, &new.backoff),
        jitter: changed(&old.jitter, &new.jitter),
        max_attempts: changed(&old.max_attempts, &new.max_attempts),
        max_deliveries: changed(&old.max_deliveries, &new.max_deliveries),
        max_age_ms: changed(&old.max_age_ms, &new.max_age_ms),
        max_in_flight: changed(&old.max_in_flight, &new.max_in_flight),
        dead_letter: changed(&old.dead_letter, &new.dead_letter).flatten(),
    }
}

fn changed<T: Clone + PartialEq>(old: &T, new: &T) -> Option<T> {
    (old != new).then(|| new.clone())
}
