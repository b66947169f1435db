//! One atomic change to a topic, a subscription or a schedule.

use millpond_api::settings::{Resolved, SubscriptionSettings, TopicSettings};
use millpond_client::{
    Client, Error, ErrorCode, Impact, Request, SubscriptionRules, TopicRules, WireError,
};
use millpond_protocol::name::default_dead_letter;

use super::order::Timing;
use super::schedules::ScheduleChange;
use crate::admin::change;
use crate::admin::settings;
use crate::admin::topic_file::live::unless_deleted;
use crate::admin::topic_file::read::DeclaredSubscription;
use crate::admin::topic_file::{Difference, differences};

pub struct Step {
    pub topic: String,
    pub subscription: Option<String>,
    /// The line that declares the object. A deletion has none.
    pub line: Option<usize>,
    change: Change,
    pub differences: Vec<Difference>,
    /// The messages that the step affects, once they have been counted.
    pub impact: Option<Impact>,
    /// Whether other steps may change what `impact` says.
    pub is_estimate: bool,
    pub timing: Timing,
    topic_rules: TopicRules,
    /// The rules that the step sets or removes.
    pub subscription_rules: SubscriptionRules,
}

enum Change {
    Request(Box<Request>),
    Schedule(String, ScheduleChange),
}

impl Step {
    /// Creates or updates a topic that is declared on `line`.
    pub fn set_topic(name: &str, resolved: &Resolved<TopicSettings>, line: usize) -> Self {
        let (request, topic_rules) = if resolved.current.is_some() {
            let name = name.to_owned();
            let (patch, rules) = resolved.update();
            (Request::TopicUpdate { name, patch }, rules)
        } else {
            let name = name.to_owned();
            let TopicSettings { config, rules } = resolved.settings.clone();
            (Request::TopicCreate { name, config }, rules)
        };
        let timing =
            |current: &TopicSettings| Timing::of(&current.config, &resolved.settings.config);
        Self {
            timing: resolved.current.as_ref().map(timing).unwrap_or_default(),
            line: Some(line),
            differences: differences(resolved.current.as_ref(), &resolved.settings),
            topic_rules,
            ..Self::new(name, None, request)
        }
    }

    /// Without `force`, the step fails if the topic holds dead letters by then.
    pub fn delete_topic(name: &str, force: bool) -> Self {
        let request = Request::TopicDelete { name: name.to_owned(), force };
        Self::new(name, None, request)
    }

    /// Creates or updates a subscription.
    pub fn set_subscription(
        topic: &str,
        name: &str,
        resolved: &Resolved<SubscriptionSettings>,
        wanted: &DeclaredSubscription,
    ) -> Self {
        let (request, subscription_rules) = if resolved.current.is_some() {
            let (patch, rules) = resolved.update(topic, name);
            let topic = topic.to_owned();
            let name = name.to_owned();
            (Request::SubscriptionUpdate { topic, name, patch }, rules)
        } else {
            let create = Request::SubscriptionCreate {
                topic: topic.to_owned(),
                name: name.to_owned(),
                config: resolved.settings.config.clone(),
                start: wanted.from,
            };
            (create, resolved.settings.rules.clone())
        };
        Self {
            line: Some(wanted.line),
            differences: differences(resolved.current.as_ref(), &resolved.settings),
            subscription_rules,
            ..Self::new(topic, Some(name), request)
        }
    }

    pub fn delete_subscription(topic: &str, name: &str) -> Self {
        let request =
            Request::SubscriptionDelete { topic: topic.to_owned(), name: name.to_owned() };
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
            impact: None,
            is_estimate: false,
            timing: Timing::default(),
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

    /// Returns the topics on which the step needs the right to administer.
    pub fn administered_topics(&self) -> impl Iterator<Item = &str> {
        let target = match self.request() {
            Some(Request::SubscriptionCreate { config, .. }) => config.dead_letter.as_deref(),
            Some(Request::SubscriptionUpdate { patch, .. }) => patch.dead_letter.as_deref(),
            _ => None,
        };
        let name = self.subscription.as_deref().unwrap_or_default();
        let target = target.filter(|target| *target != default_dead_letter(&self.topic, name));
        [self.topic.as_str()].into_iter().chain(target)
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
        let losses = change::losses(self.request()?, self.impact.as_ref()?)?;
        Some(if self.is_estimate {
            losses
                + " (at most: the other changes to this topic may spare some, or finish them in another way)"
        } else {
            losses
        })
    }

    /// Makes the change.
    pub async fn execute(&self, client: &Client) -> Result<(), Error> {
        let request = match &self.change {
            Change::Request(request) => *request.clone(),
            Change::Schedule(name, change) => {
                return change.execute(client, &self.topic, name).await;
            }
        };
        let topic_rules = self.topic_rules.clone();
        let rules = self.subscription_rules.clone();
        match request {
            Request::TopicCreate { name, config } => {
                let rules = topic_rules;
                settings::create_topic(client, &name, &TopicSettings { config, rules }).await?;
            }
            Request::TopicUpdate { name, patch } if topic_rules.is_empty() => {
                client.update_topic(&name, patch).await?;
            }
            Request::TopicUpdate { name, patch } => {
                client.update_topic_with(&name, patch, topic_rules).await?;
            }
            Request::SubscriptionCreate { topic, name, config, start } => {
                let wanted = SubscriptionSettings { config, rules };
                settings::create_subscription(client, &topic, &name, &wanted, start).await?;
            }
            Request::SubscriptionUpdate { topic, name, patch } if rules.is_empty() => {
                client.update_subscription(&topic, &name, patch).await?;
            }
            Request::SubscriptionUpdate { topic, name, patch } => {
                client.update_subscription_with(&topic, &name, patch, rules).await?;
            }
            Request::TopicDelete { name, force } => {
                unless_deleted(delete_topic(client, &name, force).await)?;
            }
            request => drop(unless_deleted(client.request(request).await)?),
        }
        Ok(())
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
