//! CreateQueue, GetQueueUrl, PurgeQueue and DeleteQueue.

use jiff::Timestamp;
use millpond_protocol::name::check_topic;
use millpond_protocol::{ErrorCode, StartAt};

use super::{Call, Outcome, tags, target};
use crate::http::sqs::error::{Kind, SqsError};
use crate::http::sqs::fifo;
use crate::http::sqs::request::{CreateQueue, GetQueueUrl, QueueOnly, required};
use crate::http::sqs::response::Writer;
use crate::http::sqs::settings::{FIFO_QUEUE, RETENTION, Settings};
use crate::http::sqs::text::is_identifier;
use crate::service::admin::command::{self, ClearClaims, DeleteQueue, SeekSubscription};
use crate::service::admin::queues::{Labels, QueueInfo};

/// The label that holds the time of the last purge, in milliseconds since 1970.
const PURGED_AT: &str = "sqs:PurgedAt";
const PURGE_INTERVAL_MS: u64 = 60_000;

impl Call<'_> {
    /// Creates a queue, or confirms that it exists with the given attributes.
    ///
    /// Many libraries call this at startup to learn a queue's URL. That changes nothing, so any scope allows it.
    pub(super) async fn create_queue(&self, input: CreateQueue, out: &mut Writer) -> Outcome {
        let is_fifo = asks_for_fifo(&input);
        let queue = input.queue_name.ok_or_else(|| SqsError::missing("QueueName"))?;
        if is_fifo {
            fifo::check_name(&queue)?;
        } else if !is_identifier(&queue) {
            return Err(SqsError::invalid(
                "Can only include alphanumeric characters, hyphens, or underscores. 1 to 80 in length",
            ));
        }
        let settings = Settings::parse(input.attributes, is_fifo)?;
        let tags = tags::to_labels(&queue, input.tags, &Labels::new())?;
        let existing = match self.describe_in_force(&queue).await {
            Err(error) if error.kind == Kind::QueueDoesNotExist => {
                settings.check_against(&Labels::new())?;
                let mut change = self.change_for(&queue, is_fifo, &settings).await?;
                change.labels.extend(tags);
                change.max_age_ms.get_or_insert(u64::from(RETENTION.default) * 1_000);
                let rules = is_fifo.then(fifo::rules).unwrap_or_default();
                let at = target(&queue);
                match self.administer(command::CreateQueue { at, change, rules }).await {
                    // Another request has created it meanwhile.
                    Err(error) if error.code == ErrorCode::AlreadyExists => {
                        Some(self.describe_in_force(&queue).await?)
                    }
                    result => result.map(|()| None)?,
                }
            }
            described => Some(described?),
        };
        let difference = existing.and_then(|(info, in_force)| {
            if fifo::is_fifo(&queue, info.is_ordered) == is_fifo {
                // An operator's native change must not keep the application that made the queue from starting.
                settings.difference(&info.labels).and(settings.difference(&in_force))
            } else {
                Some(FIFO_QUEUE)
            }
        });
        if let Some(name) = difference {
            let text = format!(
                "A queue already exists with the same name and a different value for attribute {name}"
            );
            return Err(SqsError::new(Kind::QueueNameExists, text));
        }
        out.text("QueueUrl", &self.url(&queue));
        Ok(())
    }

    pub(super) async fn get_queue_url(&self, input: GetQueueUrl, out: &mut Writer) -> Outcome {
        let queue = required("QueueName", input.queue_name)?;
        check_topic(&queue).map_err(|_| SqsError::no_queue())?;
        self.describe(&queue).await?;
        out.text("QueueUrl", &self.url(&queue));
        Ok(())
    }

    pub(super) async fn purge_queue(&self, input: QueueOnly) -> Outcome {
        let queue = self.queue(input.queue_url)?;
        let info = self.describe(&queue).await?;
        let now_ms = Timestamp::now().as_millisecond();
        let last_ms = info.labels.get(PURGED_AT).and_then(|text| text.parse().ok());
        if last_ms.is_some_and(|last_ms| now_ms.abs_diff(last_ms) < PURGE_INTERVAL_MS) {
            let text =
                format!("Only one PurgeQueue operation on {queue} is allowed every 60 seconds.");
            return Err(SqsError::new(Kind::PurgeInProgress, text));
        }
        // In the other order, a message sent between the two steps would stay and could be sent again.
        self.forget_deduplication(&queue, &info).await?;
        let at = target(&queue);
        let to = StartAt::Latest;
        self.administer(SeekSubscription { at, to }).await?;
        // The time is stored last, so that a purge that failed can be repeated at once.
        let labels = vec![(PURGED_AT.to_owned(), Some(now_ms.to_string()))];
        self.update_labels(&queue, labels).await
    }

    pub(super) async fn delete_queue(&self, input: QueueOnly) -> Outcome {
        let queue = self.queue(input.queue_url)?;
        // The topic may outlive the queue, and its IDs would make a new queue drop messages.
        self.forget_deduplication(&queue, &self.describe(&queue).await?).await?;
        let at = target(&queue);
        Ok(self.administer(DeleteQueue { at }).await?)
    }

    /// Forgets the deduplication IDs of a FIFO queue.
    async fn forget_deduplication(&self, queue: &str, info: &QueueInfo) -> Outcome {
        if fifo::is_fifo(queue, info.is_ordered) {
            let topic = queue.to_owned();
            self.administer(ClearClaims { topic }).await?;
        }
        Ok(())
    }
}

fn asks_for_fifo(input: &CreateQueue) -> bool {
    let mut attributes = input.attributes.0.items.iter();
    attributes.any(|(name, value)| name == FIFO_QUEUE && value.eq_ignore_ascii_case("true"))
}
