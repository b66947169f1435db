//! Topics.

use millpond_protocol::call;
use millpond_protocol::control::TopicView;
use millpond_protocol::policy::TopicConfig;
use millpond_protocol::rules::TopicRules;
use serde::Serialize;

use crate::json::{Ledger, Time};

/// A topic and its figures.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Topic<'a> {
    pub name: &'a str,
    pub first_offset: u64,
    pub next_offset: u64,
    pub bytes: u64,
    pub delayed: u64,
    pub subscriptions: u32,
    /// Set for a dead-letter topic.
    pub dead_letters: Option<u64>,
    pub created_at: Time,
    #[cfg_attr(feature = "openapi", schemars(with = "super::stored::Stored<TopicConfig>"))]
    pub config: &'a TopicConfig,
}

/// A topic with its rules.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct TopicDetails<'a> {
    #[serde(flatten)]
    pub topic: Topic<'a>,
    #[cfg_attr(feature = "openapi", schemars(with = "super::stored::Stored<TopicRules>"))]
    pub rules: &'a TopicRules,
    /// Present if settings may not do what they appear to say.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A topic with its rules, and with what has become of its messages.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "openapi", schemars(rename = "TopicDetails"))]
pub struct TopicReport<'a> {
    #[serde(flatten)]
    details: TopicDetails<'a>,
    /// Unhandled messages that no subscription awaits. They stay for the next one.
    unclaimed: u64,
    /// Counts each message once, under its first outcome.
    ledger: Option<Ledger>,
}

impl<'a> From<&'a TopicView> for Topic<'a> {
    fn from(view: &'a TopicView) -> Self {
        Self {
            name: &view.name,
            first_offset: view.first.0,
            next_offset: view.next.0,
            bytes: view.bytes,
            delayed: view.delayed,
            subscriptions: view.subscriptions,
            dead_letters: view.dead_letters,
            created_at: Time(view.created_at),
            config: &view.config,
        }
    }
}

impl<'a> TopicDetails<'a> {
    #[must_use]
    pub fn new(view: &'a TopicView, rules: &'a TopicRules) -> Self {
        Self { topic: view.into(), rules, warnings: Vec::new() }
    }
}

impl<'a> TopicReport<'a> {
    #[must_use]
    pub fn new(details: TopicDetails<'a>, unclaimed: u64, ledger: Option<&call::Ledger>) -> Self {
        Self { details, unclaimed, ledger: ledger.map(Ledger::from) }
    }
}

/// Returns the warning for a new subscription that leaves out this many unclaimed messages, if there are any.
#[must_use]
pub fn unclaimed_warning(count: u64) -> Option<String> {
    let text = "earlier messages that no subscription awaits stay in the topic";
    (count > 0).then(|| {
        format!(
            "{text} ({count} unclaimed); to get them, start or seek a subscription at `earliest`"
        )
    })
}
