//! The producers with which a client sends jobs: one for each queue, opened at its first job.
//!
//! A publish yields only an offset, which another job gets if the queue is deleted or restored. So a send also finds the
//! job's ID. The jobs that one opening of a producer appends have IDs that differ only in their offsets.

use std::collections::HashMap;
use std::sync::Arc;

use millpond_protocol::message_id::MessageId;
use millpond_protocol::{ErrorClass, ErrorCode, Message, Offset, TopicId};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep_until};

use super::ClientTasks;
use super::queue::{self, QueueSettings};
use super::tree::JobTree;
use crate::backoff::{RetryBackoff, random};
use crate::client::Client;
use crate::error::Error;
use crate::limits::SEND_TIMEOUT;
use crate::producer::{Opening, Producer};

/// It is bounded by the number of queues in the program's code.
#[derive(Default)]
pub(super) struct Producers(Mutex<HashMap<String, Slot>>);

type Slot = Arc<OnceCell<QueueProducer>>;

struct QueueProducer {
    producer: Producer,
    /// The ID of one job that this opening has appended.
    sample: Mutex<Option<(Opening, Sample)>>,
    /// Set once the queue is known to have its subscription.
    subscription: OnceCell<()>,
}

/// Concurrent sends share one request for it. It holds `None` if that has failed.
type Sample = Arc<OnceCell<Option<MessageId>>>;

/// A job that is durable.
pub(super) struct Sent {
    /// `None` if the broker has not confirmed the job's offset, or could not be asked for its ID.
    pub id: Option<MessageId>,
    pub is_duplicate: bool,
}

/// Publishes a job to its queue.
pub(super) async fn send(client: &Client, job: &JobTree) -> Result<Sent, Error> {
    let queue = job.queue.as_str();
    let slot = slot(client, queue);
    let producer = opened_for_send(&slot, client, queue).await?;
    match producer.send(client, queue, job.message_now()).await {
        // The producer has ended and stored nothing, as when its queue was deleted.
        Err(error) if is_missing(&error) || error.class() == ErrorClass::HandleFatal => {
            let slot = self::slot(client, queue);
            let producer = opened_for_send(&slot, client, queue).await?;
            producer.send(client, queue, job.message_now()).await
        }
        sent => sent,
    }
}

impl QueueProducer {
    async fn send(&self, client: &Client, queue: &str, message: Message) -> Result<Sent, Error> {
        let before = self.producer.opening();
        let receipt = self.producer.send(message).await?;
        let id = match (receipt.offset, before, self.producer.opening()) {
            (Some(offset), Some(before), Some(after)) if before == after && !receipt.duplicate => {
                let sample = self.sample_of(after);
                let ask = || Box::pin(ask_id(client, queue, after.topic, offset));
                let parts = sample.get_or_init(ask).await.map(MessageId::parts);
                parts.map(|(identity, topic, _)| MessageId::from_parts(identity, topic, offset))
            }
            (Some(offset), Some(before), Some(after)) => {
                let opening = if receipt.sequence >= after.first { after } else { before };
                Box::pin(ask_id(client, queue, opening.topic, offset)).await
            }
            _ => None,
        };
        let is_duplicate = receipt.duplicate;
        Ok(Sent { id, is_duplicate })
    }

    fn sample_of(&self, opening: Opening) -> Sample {
        let mut sample = self.sample.lock();
        sample.take_if(|(of, id)| *of != opening || id.get() == Some(&None));
        Arc::clone(&sample.get_or_insert_with(|| (opening, Sample::default())).1)
    }
}

/// Returns the ID of the job at an offset, unless the queue's name has passed to another topic. A failure must not fail
/// the send, because the job is stored.
async fn ask_id(client: &Client, queue: &str, topic: TopicId, offset: Offset) -> Option<MessageId> {
    let id = client.message_id(queue, offset).await;
    let id = id.inspect_err(
        |error| tracing::warn!(%error, queue, "a job is stored, but its ID is unknown"),
    );
    let id: MessageId = id.ok()?.parse().ok()?;
    (id.parts().1 == topic).then_some(id)
}

/// Creates the topic of a queue, unless this client knows that it exists.
pub(super) async fn ensure_topic(client: &Client, queue: &str) -> Result<(), Error> {
    opened(&slot(client, queue), client, queue).await.map(drop)
}

/// Creates the topic and the subscription of a queue, unless this client knows that they exist.
pub(super) async fn ensure_subscription(client: &Client, queue: &str) -> Result<(), Error> {
    let slot = slot(client, queue);
    let settings = QueueSettings::new();
    let known = &opened(&slot, client, queue).await?.subscription;
    let create = || queue::create_subscription(client, queue, &settings);
    known.get_or_try_init(create).await.copied()
}

fn slot(client: &Client, queue: &str) -> Slot {
    let mut slots = ClientTasks::of(client).producers.0.lock();
    let slot = slots.entry(queue.to_owned()).or_default();
    if slot.get().is_some_and(|it| it.producer.has_ended()) {
        *slot = Slot::default();
    }
    Arc::clone(slot)
}

/// Like [`opened`], but waits for the broker as long as a send of an open producer would.
async fn opened_for_send<'a>(
    slot: &'a Slot,
    client: &Client,
    queue: &str,
) -> Result<&'a QueueProducer, Error> {
    if let Some(producer) = slot.get() {
        return Ok(producer);
    }
    let shared = &client.inner.shared;
    let deadline = Instant::now() + shared.send_timeout.unwrap_or(SEND_TIMEOUT);
    let mut backoff = RetryBackoff::default();
    loop {
        if shared.http.is_none() {
            Box::pin(shared.link(deadline)).await?;
        }
        let error = match opened(slot, client, queue).await {
            Err(error) if error.may_pass() => error,
            result => return result,
        };
        let retry_at = Instant::now() + backoff.next(random());
        if retry_at >= deadline {
            return Err(error);
        }
        Box::pin(sleep_until(retry_at)).await;
    }
}

async fn opened<'a>(
    slot: &'a Slot,
    client: &Client,
    queue: &str,
) -> Result<&'a QueueProducer, Error> {
    // Boxed, so that later sends do not reserve space for it.
    slot.get_or_try_init(|| Box::pin(open_or_create(client, queue))).await
}

async fn open_or_create(client: &Client, queue: &str) -> Result<QueueProducer, Error> {
    let open = || client.producer(queue).owned_by_client().open();
    let producer = match open().await {
        Err(error) if is_missing(&error) => {
            queue::create_topic(client, queue).await?;
            open().await?
        }
        opened => opened?,
    };
    Ok(QueueProducer { producer, sample: Mutex::default(), subscription: OnceCell::new() })
}

fn is_missing(error: &Error) -> bool {
    error.code() == Some(ErrorCode::UnknownTopic)
}
