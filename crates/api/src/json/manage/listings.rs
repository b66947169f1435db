//! The listings of messages, with the ID and the task of each. They extend the released types of the same names.

use millpond_protocol::call::{self, task_of};
use serde::Serialize;

use crate::json::messages::outage::OutageFailures;
use crate::json::{Content, NoHistory, Time};

/// The ID and the task of a message.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct Identity<'a> {
    /// The UUID that its publish returned. It stays the same through retries, as a dead letter and after a redrive.
    #[cfg_attr(feature = "openapi", schemars(with = "String"))]
    id: Option<&'a str>,
    /// The value of the header `millpond-task`. Null if there is none.
    task: Option<&'a str>,
}

/// An unfinished message.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct ListedMessage<'a> {
    #[serde(flatten)]
    pub common: crate::json::ListedMessage<'a>,
    outage_failures: Option<OutageFailures<'a>>,
    #[serde(flatten)]
    identity: Identity<'a>,
}

/// A page of unfinished messages.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct MessagePage<'a> {
    pub messages: Vec<ListedMessage<'a>>,
    /// Pass this as `from` to continue. Null at the end.
    pub next: Option<u64>,
}

/// A finished message.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct FinishedMessage<'a> {
    #[serde(flatten)]
    pub common: crate::json::FinishedMessage<'a>,
    outage_failures: Option<OutageFailures<'a>>,
    #[serde(flatten)]
    identity: Identity<'a>,
}

/// A page of finished messages, by falling offset.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct FinishedPage<'a> {
    pub messages: Vec<FinishedMessage<'a>>,
    /// Pass this as `before` to continue. Null at the end.
    next: Option<u64>,
    /// Null if the subscription keeps a history.
    no_history: Option<NoHistory<'a>>,
}

/// A stored message, finished or not.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct FoundMessage<'a> {
    topic: &'a str,
    offset: u64,
    published_at: Time,
    #[serde(flatten)]
    pub content: Content<'a>,
    /// The first 50 queue subscriptions that it has entered, by name.
    subscriptions: Vec<Fate<'a>>,
    /// The number of further ones.
    more_subscriptions: u32,
    #[serde(flatten)]
    identity: Identity<'a>,
}

/// The state and the history of a message in one subscription.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
struct Fate<'a> {
    #[serde(flatten)]
    common: crate::json::Fate<'a>,
    outage_failures: Option<OutageFailures<'a>>,
}

/// A page of a search.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct FoundPage<'a> {
    /// Newest first.
    pub messages: Vec<FoundMessage<'a>>,
    /// Pass this as `from` to continue. Null at the end.
    next: Option<&'a str>,
    /// The number of messages that were examined for this page.
    examined: u64,
    /// About how many are still to be examined.
    remaining: u64,
    /// Present if conditions of the filter may not mean what they appear to say.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

/// A dead-lettered message and its failures.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct DeadLetter<'a> {
    #[serde(flatten)]
    pub common: crate::json::DeadLetter<'a>,
    outage_failures: Option<OutageFailures<'a>>,
    #[serde(flatten)]
    identity: Identity<'a>,
}

/// A part of a count of finished messages.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct FinishedCount {
    pub count: u64,
    /// The `from` that continues the count, unless it is complete.
    pub next: Option<u64>,
}

/// One step of the removal of finished messages, or its preview.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
pub struct FinishedPurged {
    /// False for a preview.
    pub done: bool,
    /// The messages that this request removes. It may be 0 although more follow.
    pub purged: u64,
    /// The `from` of the next request. Null once all messages have been examined.
    pub next: Option<u64>,
}

impl<'a> Identity<'a> {
    /// An older broker reports no IDs, for which the command line prints null.
    fn new(id: &'a str, message: &'a [u8]) -> Self {
        Self { id: Some(id).filter(|id| !id.is_empty()), task: task_of(message) }
    }
}

impl<'a> From<&'a call::ListedMessage> for ListedMessage<'a> {
    fn from(message: &'a call::ListedMessage) -> Self {
        Self {
            common: message.into(),
            outage_failures: message.outage_failures.as_ref().map(Into::into),
            identity: Identity::new(&message.id, &message.message),
        }
    }
}

impl<'a> From<&'a call::FinishedMessage> for FinishedMessage<'a> {
    fn from(message: &'a call::FinishedMessage) -> Self {
        Self {
            common: message.into(),
            outage_failures: message.outage_failures.as_ref().map(Into::into),
            identity: Identity::new(&message.id, &message.message),
        }
    }
}

impl<'a> From<&'a call::FinishedPage> for FinishedPage<'a> {
    fn from(page: &'a call::FinishedPage) -> Self {
        Self {
            messages: page.messages.iter().map(FinishedMessage::from).collect(),
            next: page.next.map(|offset| offset.0),
            no_history: page.no_history.as_ref().map(NoHistory::from),
        }
    }
}

impl<'a> From<&'a call::FoundMessage> for FoundMessage<'a> {
    fn from(message: &'a call::FoundMessage) -> Self {
        let common = crate::json::FoundMessage::from(message);
        let fates = common.subscriptions.into_iter().zip(&message.subscriptions);
        let fates = fates.map(|(common, fate)| Fate {
            common,
            outage_failures: fate.explanation.outage_failures.as_ref().map(Into::into),
        });
        Self {
            topic: common.topic,
            offset: common.offset,
            published_at: common.published_at,
            content: common.content,
            subscriptions: fates.collect(),
            more_subscriptions: common.more_subscriptions,
            identity: Identity::new(&message.id, &message.message),
        }
    }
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

impl<'a> DeadLetter<'a> {
    #[must_use]
    pub fn new(
        details: &'a call::DeadLetterDetails,
        id: &'a str,
        outage: Option<&'a call::OutageFailures>,
    ) -> Self {
        Self {
            common: details.into(),
            outage_failures: outage.map(Into::into),
            identity: Identity::new(id, &details.letter.message),
        }
    }
}
