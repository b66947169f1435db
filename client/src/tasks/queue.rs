//! The settings of a queue of tasks, and the creation of its topic and subscription.

use std::time::Duration;

use millpond_protocol::rules::{SubscriptionRules, TopicRules};
use millpond_protocol::{ErrorCode, StartAt, SubscriptionConfig, TopicConfig};
use serde_json::{Map, Value, json};

use super::{SUBSCRIPTION, millis};
use crate::client::Client;
use crate::error::Error;

/// The broker's highest limits. Lower ones would cap every task, and each wait for a deployment is a delivery.
const ATTEMPTS_MAX: u32 = 65_535;
const DELIVERIES_MAX: u32 = 1_000_000;
const ATTEMPTS_DEFAULT: u32 = 16;
/// Results last as long as a job's history.
const HISTORY_DEFAULT_MS: u64 = 86_400_000;

/// The settings that all the tasks of a queue share. Pass them to [`Tasks::queue`](crate::Tasks::queue).
///
/// A worker declares them to the broker, so they follow the code unless an operator has overridden them. Programs that
/// work on the same queue must agree on them.
///
/// ```
/// # use millpond_client::QueueSettings;
/// let videos = QueueSettings::new().concurrency(2).max_attempts(3).setting("rate", "10/min");
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct QueueSettings {
    pub(super) concurrency: Option<usize>,
    subscription: Map<String, Value>,
    topic: Map<String, Value>,
}

impl QueueSettings {
    /// Returns the default settings.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets how many of this queue's jobs one worker runs at once, in place of the worker's
    /// [`concurrency`](crate::TaskWorkerBuilder::concurrency).
    pub fn concurrency(mut self, jobs: usize) -> Self {
        self.concurrency = Some(jobs);
        self
    }

    /// Sets the attempts of the tasks that state none. Default: 16.
    pub fn max_attempts(self, attempts: u32) -> Self {
        self.setting("max_attempts", attempts)
    }

    /// Sets the processing timeout of the tasks that state none. Default: 5 minutes.
    pub fn processing_timeout(self, limit: Duration) -> Self {
        self.setting("processing_timeout", format!("{}ms", millis(limit)))
    }

    /// Sets how long finished jobs and their results are kept. Default: 1 day.
    pub fn history(self, span: Duration) -> Self {
        self.topic_setting("history", format!("{}ms", millis(span)))
    }

    /// Runs the jobs of each [key](crate::NewJob::key) one at a time and in order. Only a new queue can get this setting.
    pub fn order_by_key(self) -> Self {
        self.setting("order", "key")
    }

    /// Shares the workers fairly among the [keys](crate::NewJob::key). It excludes [`order_by_key`](Self::order_by_key).
    pub fn fair(self) -> Self {
        self.setting("fair", true)
    }

    /// Runs jobs with a higher [priority](crate::NewJob::priority) first. It excludes
    /// [`order_by_key`](Self::order_by_key).
    pub fn priorities(self) -> Self {
        self.setting("priorities", true)
    }

    /// Sets any setting of the queue's subscription, spelled as in a topic file. An unknown or invalid one fails the
    /// start of the worker.
    pub fn setting(mut self, name: impl Into<String>, value: impl Into<Value>) -> Self {
        self.subscription.insert(name.into(), value.into());
        self
    }

    /// Like [`setting`](Self::setting), for the queue's topic.
    pub fn topic_setting(mut self, name: impl Into<String>, value: impl Into<Value>) -> Self {
        self.topic.insert(name.into(), value.into());
        self
    }

    /// Returns why no queue of tasks may have these settings. The broker checks the rest.
    pub(super) fn check(&self) -> Result<(), String> {
        if self.subscription.contains_key("filter") {
            return Err("a filter would lose the jobs that it excludes".to_owned());
        }
        match self.default_attempts().as_u64() {
            Some(attempts) if (1..=ATTEMPTS_MAX.into()).contains(&attempts) => Ok(()),
            _ => Err(format!("max_attempts must be from 1 to {ATTEMPTS_MAX}")),
        }
    }

    pub(super) fn has(&self, setting: &str) -> bool {
        self.subscription.contains_key(setting)
    }

    pub(super) fn default_attempts(&self) -> Value {
        let stated = self.subscription.get("max_attempts").cloned();
        stated.unwrap_or(ATTEMPTS_DEFAULT.into())
    }

    /// Returns the subscription's item of a declaration.
    pub(super) fn declared_subscription(&self, queue: &str) -> Value {
        let mut item = json!({ "max_deliveries": DELIVERIES_MAX });
        for (name, value) in &self.subscription {
            item[name] = value.clone();
        }
        item["max_attempts"] = ATTEMPTS_MAX.into();
        (item["topic"], item["subscription"]) = (queue.into(), SUBSCRIPTION.into());
        item
    }

    /// Returns the topic's item of a declaration. It has the default history if the topic has that or none.
    pub(super) async fn declared_topic(
        &self,
        client: &Client,
        queue: &str,
    ) -> Result<Value, Error> {
        let mut item = Value::Object(self.topic.clone());
        item["topic"] = queue.into();
        if self.topic.contains_key("history") || self.topic.contains_key("retention") {
            return Ok(item);
        }
        match client.topic_details(queue).await {
            Ok(topic) => {
                let is_default = topic.rules.history_ms.is_none_or(|ms| ms == HISTORY_DEFAULT_MS);
                if is_default && topic.view.config.retention_ms == 0 {
                    item["history"] = "1d".into();
                }
            }
            Err(error) if error.code() == Some(ErrorCode::Unauthorized) => {}
            Err(error) => return Err(error),
        }
        Ok(item)
    }

    /// Returns the rules that a subscription must have from its creation. The declaration adds the others.
    fn initial_rules(&self) -> SubscriptionRules {
        let has =
            |name, value: Value| (self.subscription.get(name) == Some(&value)).then_some(true);
        let mut rules = SubscriptionRules::new();
        rules.order_by_key = has("order", "key".into());
        rules.block_key_on_dead = has("on_key_dead", "block".into());
        rules.fair = has("fair", true.into());
        rules.priorities = has("priorities", true.into());
        rules
    }
}

/// Creates the topic of a queue if it is missing.
pub(super) async fn create_topic(client: &Client, queue: &str) -> Result<(), Error> {
    let rules = TopicRules::new().history_ms(HISTORY_DEFAULT_MS);
    let create = || client.create_topic_with(queue, TopicConfig::default(), rules.clone());
    unless_present(create).await
}

/// Creates the subscription of a queue if it is missing.
pub(super) async fn create_subscription(
    client: &Client,
    queue: &str,
    settings: &QueueSettings,
) -> Result<(), Error> {
    let create = || {
        let config = SubscriptionConfig {
            max_attempts: ATTEMPTS_MAX,
            max_deliveries: DELIVERIES_MAX,
            ..SubscriptionConfig::default()
        };
        let rules = settings.initial_rules();
        client.create_subscription_with(queue, SUBSCRIPTION, config, StartAt::Earliest, rules)
    };
    unless_present(create).await
}

pub(super) async fn unless_present<V, F>(create: impl Fn() -> F) -> Result<(), Error>
where
    F: Future<Output = Result<V, Error>>,
{
    let mut created = create().await.map(drop);
    if created == Err(Error::Ambiguous) {
        created = create().await.map(drop);
    }
    match created.as_ref().err().and_then(Error::code) {
        // A token may be allowed to use a queue, but not to create it. If the queue is missing, its use will fail.
        Some(ErrorCode::AlreadyExists | ErrorCode::Unauthorized) => Ok(()),
        _ => created,
    }
}
