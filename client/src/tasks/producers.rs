//! The producers that a client keeps for its jobs and for [`Client::publish`]: one for each topic in recent use.
//!
//! A publish yields only an offset, which another job gets if the queue is deleted or restored. So a send also finds the
//! job's ID. The jobs that one opening of a producer appends have IDs that differ only in their offsets.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use millpond_protocol::message_id::MessageId;
use millpond_protocol::{ErrorClass, ErrorCode, Message, Offset, TopicId};
use parking_lot::{Mutex, Once};
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, sleep_until};

use super::ClientTasks;
use super::queue::{self, QueueSettings};
use super::tree::JobTree;
use crate::backoff::{RetryBackoff, random};
use crate::client::{Client, ClientInner};
use crate::error::Error;
use crate::limits::SEND_TIMEOUT;
use crate::producer::{Opening, Producer, SendReceipt};

/// A producer is dropped after one to two such periods without a message.
const IDLE_PERIOD: Duration = Duration::from_secs(60);

/// It is bounded by the number of topics that the program uses within two idle periods.
#[derive(Default)]
pub(super) struct Producers {
    by_topic: Mutex<HashMap<String, Entry>>,
    sweeping: Once,
}

#[derive(Default)]
struct Entry {
    slot: Slot,
    was_used: bool,
}

/// The reaction to a topic that does not exist.
#[derive(Copy, Clone, PartialEq)]
enum IfMissing {
    Create,
    Fail,
}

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

/// # Publishing by name
impl Client {
    /// Publishes a message to an existing topic, and waits until it is durable.
    ///
    /// The client keeps a producer for each topic, so concurrent calls share batches. It drops one that has been idle for a
    /// minute or two, and replaces one that has ended. For a producer ID, or to enqueue without waiting, open a
    /// [`producer`](Self::producer).
    ///
    /// # Errors
    /// The same as [`Producer::send`], which also describes cancellation. A missing topic gives `UnknownTopic`, and is not
    /// created.
    pub async fn publish(&self, topic: &str, mut message: Message) -> Result<SendReceipt, Error> {
        let mut is_repeat = false;
        loop {
            let slot = slot(self, topic);
            let kept = opened_for_send(&slot, self, topic, IfMissing::Fail).await?;
            match kept.producer.send_borrowed(&mut message).await {
                Err(error) if has_ended_unsent(&error) && !is_repeat => is_repeat = true,
                sent => return sent,
            }
        }
    }
}

/// Publishes a job to its queue.
pub(super) async fn send(client: &Client, job: &JobTree) -> Result<Sent, Error> {
    let queue = job.queue.as_str();
    let slot = slot(client, queue);
    let producer = opened_for_send(&slot, client, queue, IfMissing::Create).await?;
    match producer.send(client, queue, job.message_now()).await {
        Err(error) if has_ended_unsent(&error) => {
            let slot = self::slot(client, queue);
            let producer = opened_for_send(&slot, client, queue, IfMissing::Create).await?;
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
    opened(&slot(client, queue), client, queue, IfMissing::Create).await.map(drop)
}

/// Creates the topic and the subscription of a queue, unless this client knows that they exist.
pub(super) async fn ensure_subscription(client: &Client, queue: &str) -> Result<(), Error> {
    let slot = slot(client, queue);
    let settings = QueueSettings::new();
    let known = &opened(&slot, client, queue, IfMissing::Create).await?.subscription;
    let create = || queue::create_subscription(client, queue, &settings);
    known.get_or_try_init(create).await.copied()
}

fn slot(client: &Client, topic: &str) -> Slot {
    let producers = &ClientTasks::of(client).producers;
    producers.sweeping.call_once(|| {
        client.inner.shared.io.spawn(sweep(Arc::downgrade(&client.inner)));
    });
    producers.slot(topic)
}

impl Producers {
    fn slot(&self, topic: &str) -> Slot {
        let mut by_topic = self.by_topic.lock();
        if let Some(entry) = by_topic.get_mut(topic)
            && !entry.slot.get().is_some_and(|it| it.producer.has_ended())
        {
            entry.was_used = true;
            return Arc::clone(&entry.slot);
        }
        let slot = Slot::default();
        by_topic.insert(topic.to_owned(), Entry { slot: Arc::clone(&slot), was_used: true });
        slot
    }

    /// Drops the producers that have not been used since the last call. They still send what they have accepted.
    fn drop_idle(&self) {
        let is_in_use = |entry: &mut Entry| {
            std::mem::take(&mut entry.was_used) || Arc::strong_count(&entry.slot) > 1
        };
        self.by_topic.lock().retain(|_, entry| is_in_use(entry));
    }
}

/// Drops idle producers for as long as the client exists.
async fn sweep(client: Weak<ClientInner>) {
    loop {
        sleep(IDLE_PERIOD).await;
        let Some(inner) = client.upgrade() else { return };
        ClientTasks::of(&Client::from_inner(inner)).producers.drop_idle();
    }
}

/// Like [`opened`], but waits for the broker as long as a send of an open producer would.
async fn opened_for_send<'a>(
    slot: &'a Slot,
    client: &Client,
    queue: &str,
    if_missing: IfMissing,
) -> Result<&'a QueueProducer, Error> {
    if let Some(producer) = slot.get() {
        return Ok(producer);
    }
    let shared = &client.inner.shared;
    let opening = Box::pin(async {
        let deadline = Instant::now() + shared.send_timeout.unwrap_or(SEND_TIMEOUT);
        let mut backoff = RetryBackoff::default();
        loop {
            if shared.http.is_none() {
                shared.link(deadline).await?;
            }
            let error = match opened(slot, client, queue, if_missing).await {
                Err(error) if error.may_pass() => error,
                result => return result,
            };
            let retry_at = Instant::now() + backoff.next(random());
            if retry_at >= deadline {
                return Err(error);
            }
            sleep_until(retry_at).await;
        }
    });
    shared.io.timed(opening).await
}

async fn opened<'a>(
    slot: &'a Slot,
    client: &Client,
    queue: &str,
    if_missing: IfMissing,
) -> Result<&'a QueueProducer, Error> {
    // Boxed, so that later sends do not reserve space for it.
    slot.get_or_try_init(|| Box::pin(open(client, queue, if_missing))).await
}

async fn open(client: &Client, queue: &str, if_missing: IfMissing) -> Result<QueueProducer, Error> {
    let open = || client.producer(queue).owned_by_client().open();
    let producer = match open().await {
        Err(error) if is_missing(&error) && if_missing == IfMissing::Create => {
            queue::create_topic(client, queue).await?;
            open().await?
        }
        opened => opened?,
    };
    Ok(QueueProducer { producer, sample: Mutex::default(), subscription: OnceCell::new() })
}

/// Returns true if the producer has ended and stored nothing, as when its topic was deleted.
fn has_ended_unsent(error: &Error) -> bool {
    is_missing(error) || error.class() == ErrorClass::HandleFatal
}

fn is_missing(error: &Error) -> bool {
    error.code() == Some(ErrorCode::UnknownTopic)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_producer_is_dropped_after_a_whole_period_without_a_user() {
        let producers = Producers::default();
        let idle = Arc::downgrade(&producers.slot("idle"));
        let busy = Arc::downgrade(&producers.slot("busy"));
        let waiting = producers.slot("waiting");
        producers.drop_idle();
        assert!(idle.upgrade().is_some());
        drop(producers.slot("busy"));
        producers.drop_idle();
        assert!(idle.upgrade().is_none() && busy.upgrade().is_some());
        assert!(Arc::ptr_eq(&waiting, &producers.slot("waiting")));
    }
}
