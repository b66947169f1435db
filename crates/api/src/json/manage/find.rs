//! The results of a search through the stored messages.

use millpond_protocol::call;
use serde::Serialize;

use crate::json::{Content, Explanation, Identity, OutageFailures, Time};

/// A page of a search.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct FoundPage<'a> {
    /// Newest first.
    pub messages: Vec<FoundMessage<'a>>,
    /// Pass this as `from` to continue. Null at the end.
    pub next: Option<&'a str>,
    /// The number of messages that were examined for this page.
    pub examined: u64,
    /// About how many are still to be examined.
    pub remaining: u64,
    /// Present if conditions of the filter may not mean what they appear to say.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A stored message, finished or not.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct FoundMessage<'a> {
    pub topic: &'a str,
    pub offset: u64,
    pub published_at: Time,
    #[serde(flatten)]
    pub content: Content<'a>,
    /// The first 50 queue subscriptions that it has entered, by name.
    pub subscriptions: Vec<Fate<'a>>,
    /// The number of further ones.
    pub more_subscriptions: u32,
    #[serde(flatten)]
    pub identity: Identity<'a>,
}

/// The state and the history of a message in one subscription.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Fate<'a> {
    pub subscription: &'a str,
    #[serde(flatten)]
    pub explanation: Explanation<'a>,
    pub outage_failures: Option<OutageFailures<'a>>,
}

impl<'a> FoundPage<'a> {
    #[must_use]
    pub fn new(page: &'a call::FoundPage, warnings: Vec<String>) -> Self {
        Self {
            messages: page.messages.iter().map(FoundMessage::from).collect(),
            next: page.next.as_deref(),
            examined: page.examined,
            remaining: page.remaining,
            warnings,
        }
    }
}

impl<'a> From<&'a call::FoundMessage> for FoundMessage<'a> {
    fn from(found: &'a call::FoundMessage) -> Self {
        let fate = |fate: &'a call::Fate| Fate {
            subscription: &fate.subscription,
            explanation: Explanation::from(&fate.explanation),
            outage_failures: fate.explanation.outage_failures.as_ref().map(Into::into),
        };
        Self {
            topic: &found.topic,
            offset: found.offset.0,
            published_at: Time(found.published_at),
            content: Content::decode(&found.message),
            subscriptions: found.subscriptions.iter().map(fate).collect(),
            more_subscriptions: found.more_subscriptions,
            identity: Identity::new(&found.id, &found.message),
        }
    }
}
