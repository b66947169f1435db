//! Reads the topics and subscriptions of a broker, as far as the token may see them.
//!
//! The result is not one snapshot. An object that is deleted meanwhile is left out.

use std::collections::BTreeMap;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use millpond_api::settings::{SubscriptionSettings, TopicSettings};
use millpond_client::{
    Client, DeclaredSetting, Error, ErrorCode, ScheduleSettings, SubscriptionDetails,
    SubscriptionView, TopicDetails, TopicView,
};

use super::{normalized, schedules};
use crate::output::{Format, progress};

/// The number of topics that are read at once.
const CONCURRENCY: usize = 8;

/// The topics by name.
pub type Live = BTreeMap<String, LiveTopic>;

pub struct LiveTopic {
    pub view: TopicView,
    pub settings: TopicSettings,
    pub subscriptions: BTreeMap<String, LiveSubscription>,
    pub schedules: BTreeMap<String, ScheduleSettings>,
    /// The number of messages that no subscription has finished, if the broker reports it.
    pub unhandled: Option<u64>,
    /// The settings and schedules that an application's code declares.
    pub declared: Vec<DeclaredSetting>,
}

pub struct LiveSubscription {
    pub view: SubscriptionView,
    pub settings: SubscriptionSettings,
    /// The settings that an application's code declares.
    pub declared: Vec<DeclaredSetting>,
}

impl LiveSubscription {
    /// Returns the topic that gets its dead letters, if it has one.
    pub fn dead_letter_topic(&self) -> Option<&str> {
        Some(self.view.dead_letter.as_str()).filter(|name| !name.is_empty())
    }
}

pub async fn read(client: &Client, format: Format) -> Result<Live, Error> {
    let listed = client.list_topics().await?;
    let mut schedules = schedules::read(client, format).await?;
    let bar = progress::bar(format, listed.len() as u64, "reading topics");
    let mut live: Live = stream::iter(listed)
        .map(|view| async move { unless_deleted(topic(client, &view.name).await) })
        .buffered(CONCURRENCY)
        .inspect(|_| bar.inc(1))
        .try_filter_map(async |found| Ok(found.map(|topic| (topic.view.name.clone(), topic))))
        .try_collect()
        .await?;
    for (name, topic) in &mut live {
        topic.schedules = schedules.remove(name).unwrap_or_default();
    }
    Ok(live)
}

async fn topic(client: &Client, topic: &str) -> Result<LiveTopic, Error> {
    let mut live = topic_alone(client, topic).await?;
    let listed = match live.view.subscriptions {
        0 => Vec::new(),
        _ => client.subscriptions(topic).await?,
    };
    for SubscriptionView { name, .. } in listed {
        if let Some(found) = unless_deleted(subscription(client, topic, &name).await)? {
            live.subscriptions.insert(name, found);
        }
    }
    Ok(live)
}

/// Reads a topic without its subscriptions and schedules.
pub async fn topic_alone(client: &Client, topic: &str) -> Result<LiveTopic, Error> {
    let TopicDetails { view, rules, ledger, declared, .. } = client.topic_details(topic).await?;
    let config = view.config.clone();
    Ok(LiveTopic {
        view,
        settings: TopicSettings { config, rules },
        subscriptions: BTreeMap::new(),
        schedules: BTreeMap::new(),
        unhandled: ledger.map(|ledger| ledger.unfinished),
        declared,
    })
}

async fn subscription(client: &Client, topic: &str, name: &str) -> Result<LiveSubscription, Error> {
    let SubscriptionDetails { view, rules, declared, .. } =
        client.subscription_details(topic, name).await?;
    let config = view.config.clone();
    Ok(LiveSubscription {
        view,
        settings: normalized(SubscriptionSettings { config, rules }, topic, name),
        declared,
    })
}

/// Turns the error for a missing topic or subscription into `None`.
pub fn unless_deleted<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    use ErrorCode::{UnknownSubscription, UnknownTopic};
    match result {
        Err(error) if matches!(error.code(), Some(UnknownTopic | UnknownSubscription)) => Ok(None),
        result => result.map(Some),
    }
}
