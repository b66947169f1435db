//! The 23 actions. Each validates its parameters, calls the service layer, and writes its result.
//!
//! The service layer checks the caller's scopes and writes the audit log.

mod attributes;
mod listing;
mod moves;
mod permissions;
mod queues;
mod receive;
mod send;
mod settle;
mod tags;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use millpond_protocol::WireError;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use tokio::sync::MutexGuard;
use tokio::time::timeout;

use super::error::{Kind, SqsError};
use super::names::queue_of_url;
use super::response::Writer;
use super::text::excerpt;
use crate::http::permits::RequestPermits;
use crate::http::sqs::settings;
use crate::service::access::auth::{Action, Caller};
use crate::service::admin::command::{DescribeQueue, Target, Typed, UpdateQueue};
use crate::service::admin::queues::{Labels, QueueChange, QueueInfo, QueueSettings};
use crate::service::{Context, admin};

/// The subscription that makes a topic a queue.
const SUBSCRIPTION: &str = "sqs";
/// The memory reserved for a list of queues, or for the attributes or tags of one.
const LISTING_BYTES: usize = 512 << 10;
/// How long an edit of a queue's labels waits for earlier ones, which a full disk may be blocking.
const LABEL_EDIT_WAIT: Duration = Duration::from_secs(5);

type Outcome = Result<(), SqsError>;

/// An authenticated request.
pub struct Call<'a> {
    pub context: &'a Arc<Context>,
    pub caller: Caller,
    pub base_url: String,
    pub account: &'a str,
    pub region: String,
    /// The path of the request, which names the queue if no parameter does.
    pub path: &'a str,
    /// The `AWSTraceHeader` of sent messages that have none of their own.
    pub trace: Option<&'a [u8]>,
    /// The name of the action in the audit log, should the caller be denied the sight of a queue.
    pub audited_as: &'static str,
    pub permits: &'a RequestPermits,
}

/// The parameters of a request, before its action gives them a type.
pub enum Parameters {
    Json(Bytes),
    Query(Map<String, Value>),
}

impl Call<'_> {
    /// Runs an action and writes its result.
    pub async fn run(&self, action: &str, input: Parameters, out: &mut Writer) -> Outcome {
        // Each future is boxed, so that a long poll keeps only its own state and not that of the largest action.
        let running: futures_util::future::BoxFuture<'_, Outcome> = match action {
            "AddPermission" => Box::pin(self.add_permission(input.decode()?)),
            "CancelMessageMoveTask" => Box::pin(self.cancel_move(input.decode()?, out)),
            "ChangeMessageVisibility" => Box::pin(self.change_visibility(input.decode()?)),
            "ChangeMessageVisibilityBatch" => {
                Box::pin(self.change_visibility_batch(input.decode()?, out))
            }
            "CreateQueue" => Box::pin(self.create_queue(input.decode()?, out)),
            "DeleteMessage" => Box::pin(self.delete_message(input.decode()?)),
            "DeleteMessageBatch" => Box::pin(self.delete_message_batch(input.decode()?, out)),
            "DeleteQueue" => Box::pin(self.delete_queue(input.decode()?)),
            "GetQueueAttributes" => Box::pin(self.get_attributes(input.decode()?, out)),
            "GetQueueUrl" => Box::pin(self.get_queue_url(input.decode()?, out)),
            "ListDeadLetterSourceQueues" => Box::pin(self.list_sources(input.decode()?, out)),
            "ListMessageMoveTasks" => Box::pin(self.list_moves(input.decode()?, out)),
            "ListQueueTags" => Box::pin(self.list_tags(input.decode()?, out)),
            "ListQueues" => Box::pin(self.list_queues(input.decode()?, out)),
            "PurgeQueue" => Box::pin(self.purge_queue(input.decode()?)),
            "ReceiveMessage" => Box::pin(self.receive(input.decode()?, out)),
            "RemovePermission" => Box::pin(self.remove_permission(input.decode()?)),
            "SendMessage" => Box::pin(self.send(input.decode()?, out)),
            "SendMessageBatch" => Box::pin(self.send_batch(input.decode()?, out)),
            "SetQueueAttributes" => Box::pin(self.set_attributes(input.decode()?)),
            "StartMessageMoveTask" => Box::pin(self.start_move(input.decode()?, out)),
            "TagQueue" => Box::pin(self.tag(input.decode()?)),
            "UntagQueue" => Box::pin(self.untag(input.decode()?)),
            _ => return Err(unknown(action)),
        };
        if action.starts_with("List") || action == "GetQueueAttributes" {
            let memory = &self.context.memory;
            let share = &self.caller.share;
            self.permits.reserve_response(memory, share, LISTING_BYTES).await?;
        }
        running.await
    }

    /// Returns the name of the queue in the `QueueUrl` parameter, or else in the path.
    fn queue(&self, url: Option<String>) -> Result<String, SqsError> {
        let name = match url.as_deref() {
            Some(url) => queue_of_url(url).ok_or_else(SqsError::no_queue),
            None => queue_of_url(self.path).ok_or_else(|| SqsError::missing("QueueUrl")),
        };
        name.map(str::to_owned)
    }

    fn url(&self, queue: &str) -> String {
        format!("{}/{}/{queue}", self.base_url, self.account)
    }

    fn arn(&self, queue: &str) -> String {
        format!("arn:aws:sqs:{}:{}:{queue}", self.region, self.account)
    }

    /// Runs an administrative command. A missing queue is reported as `UnknownTopic` or `UnknownSubscription`.
    async fn administer<C: Typed>(&self, command: C) -> Result<C::Reply, WireError> {
        Ok(admin::run(self.context, &self.caller, command).await?.value)
    }

    /// Returns the settings of a queue on which the caller may perform `action`.
    async fn settings(&self, action: Action, queue: &str) -> Result<QueueSettings, SqsError> {
        Ok(admin::queues::settings(self.context, &self.caller, action, target(queue)).await?)
    }

    /// Describes a queue for which the caller has any scope.
    async fn describe(&self, queue: &str) -> Result<QueueInfo, SqsError> {
        Ok(self.describe_in_force(queue).await?.0)
    }

    /// Like `describe`, but also returns the labels with the values that are in force.
    async fn describe_in_force(&self, queue: &str) -> Result<(QueueInfo, Labels), SqsError> {
        let at = target(queue);
        let audited_as = self.audited_as;
        let (info, config) = self.administer(DescribeQueue { at, audited_as }).await?;
        let mut labels = Labels::clone(&info.labels);
        settings::refresh(&mut labels, &config, |name| self.arn(name));
        Ok((info, labels))
    }

    /// Waits for the turn to change labels whose new values depend on the old ones.
    async fn begin_label_edit(&self) -> Result<MutexGuard<'_, ()>, SqsError> {
        let turn = timeout(LABEL_EDIT_WAIT, self.context.label_edits.lock()).await;
        let text =
            "An earlier change to tags or permissions has not been stored yet. Try again later.";
        turn.map_err(|_| SqsError::new(Kind::Throttled, text))
    }

    /// Sets or removes labels that are not settings, so the time of the last change stays as it is.
    async fn update_labels(&self, queue: &str, labels: Vec<(String, Option<String>)>) -> Outcome {
        let change = QueueChange { labels, ..QueueChange::default() };
        self.update(queue, change).await
    }

    async fn update(&self, queue: &str, change: QueueChange) -> Outcome {
        let at = target(queue);
        Ok(self.administer(UpdateQueue { at, change }).await?)
    }
}

/// Returns the topic and the subscription that make up a queue.
fn target(queue: &str) -> Target {
    Target { topic: queue.to_owned(), subscription: SUBSCRIPTION.to_owned() }
}

impl Parameters {
    fn decode<T: DeserializeOwned>(self) -> Result<T, SqsError> {
        let decoded = match self {
            // Serde would also fill a struct from a list, by position.
            Self::Json(body) if !body.trim_ascii_start().starts_with(b"{") => {
                return Err(SqsError::invalid("The body of the request must be a JSON object."));
            }
            Self::Json(body) => serde_json::from_slice(&body),
            Self::Query(fields) => serde_json::from_value(Value::Object(fields)),
        };
        decoded.map_err(|error| {
            SqsError::invalid(format!(
                "The request's parameters cannot be decoded: {}.",
                excerpt(&error.to_string())
            ))
        })
    }
}

/// Returns the name under which the service layer audits an action.
pub fn audit_name(action: &str) -> &'static str {
    match action {
        "CreateQueue" => "queue.create",
        "DeleteQueue" => "queue.delete",
        "PurgeQueue" => "subscription.seek",
        "StartMessageMoveTask" => "queue.move",
        "SetQueueAttributes" | "TagQueue" | "AddPermission" | "RemovePermission" => "queue.update",
        _ => "queue.show",
    }
}

/// Returns the error for an action that SQS does not have.
pub fn unknown(action: &str) -> SqsError {
    let text = format!("The action {} is not valid for this endpoint.", excerpt(action));
    SqsError::new(Kind::InvalidAction, text)
}
