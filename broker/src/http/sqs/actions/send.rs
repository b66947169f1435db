//! SendMessage and SendMessageBatch. The valid entries of a batch are published as one record.

use std::sync::Arc;

use bytes::Bytes;
use millpond_protocol::{ErrorCode, Message};

use super::{Call, Outcome, target};
use crate::http::sqs::error::{Kind, SqsError};
use crate::http::sqs::message::{
    self, Attribute, TRACE_ATTRIBUTE, TRACE_HEADER, md5_of_attributes,
};
use crate::http::sqs::request::{Batch, Integer, SendMessage, required};
use crate::http::sqs::response::Writer;
use crate::http::sqs::settings::{DELAY, MESSAGE_BYTES, MESSAGE_BYTES_MAX};
use crate::http::sqs::text::first_invalid;
use crate::http::sqs::{batch, fifo};
use crate::service::access::auth::Action;
use crate::service::admin::command::ShareFairly;
use crate::service::admin::queues::{Labels, QueueChange};
use crate::service::publishing::publish::{self, Published};

/// The maximum length of a group ID or a deduplication ID.
const ID_BYTES_MAX: usize = 128;
/// Marks a standard queue that has had a message with a group. Fair sharing is switched on only once, so that an
/// operator can switch it off for good.
const HAS_GROUPS: &str = "sqs:HasGroups";
const WRONG_QUEUE_TYPE: &str =
    "The request include parameter that is not valid for this queue type.";

/// The queue to which a request sends.
struct Destination {
    name: String,
    labels: Arc<Labels>,
    is_fifo: bool,
}

/// The digests with which a client checks that its message arrived unchanged.
struct Digests {
    body: String,
    attributes: Option<String>,
    system_attributes: Option<String>,
}

impl Call<'_> {
    pub(super) async fn send(&self, mut input: SendMessage, out: &mut Writer) -> Outcome {
        let queue = self.destination(input.queue_url.take()).await?;
        queue.check_required(&input)?;
        let (message, digests) = prepare(input, &queue, self.trace)?;
        let published = self.publish(&queue, &[message]).await?;
        queue.write_ids(&published, 0, out);
        digests.write(out);
        Ok(())
    }

    pub(super) async fn send_batch(&self, input: Batch<SendMessage>, out: &mut Writer) -> Outcome {
        let queue = self.destination(input.queue_url).await?;
        let (ids, entries) =
            batch::split("SendMessageBatch", input.entries, |entry| entry.id.take())?;
        let bytes: usize = entries.iter().map(message_bytes).sum();
        if bytes > MESSAGE_BYTES_MAX as usize {
            let text = format!(
                "Batch requests cannot be longer than {MESSAGE_BYTES_MAX} bytes. You have sent {bytes} bytes."
            );
            return Err(SqsError::new(Kind::BatchTooLong, text));
        }
        entries.iter().try_for_each(|entry| queue.check_required(entry))?;
        let mut messages = Vec::with_capacity(entries.len());
        let results = entries.into_iter().map(|entry| {
            let (message, digests) = prepare(entry, &queue, self.trace)?;
            messages.push(message);
            Ok((messages.len() - 1, digests))
        });
        let results: Vec<_> = results.collect();
        let published =
            if messages.is_empty() { None } else { Some(self.publish(&queue, &messages).await?) };
        batch::write(
            out,
            "SendMessageBatchResultEntry",
            &ids,
            &results,
            |(index, digests), out| {
                if let Some(published) = &published {
                    queue.write_ids(published, *index, out);
                }
                digests.write(out);
            },
        );
        Ok(())
    }

    async fn destination(&self, url: Option<String>) -> Result<Destination, SqsError> {
        let name = self.queue(url)?;
        let settings = self.settings(Action::Publish, &name).await?;
        Ok(Destination {
            is_fifo: fifo::is_fifo(&name, settings.is_ordered),
            labels: settings.labels,
            name,
        })
    }

    /// Publishes the messages. The first one with a group makes a standard queue a fair queue.
    async fn publish(
        &self,
        queue: &Destination,
        messages: &[Message],
    ) -> Result<Published, SqsError> {
        let Self { context, caller, .. } = self;
        let has_group = messages.iter().any(|message| !message.key.is_empty());
        if has_group && !queue.is_fifo && !queue.labels.contains_key(HAS_GROUPS) {
            let change = QueueChange {
                labels: vec![(HAS_GROUPS.to_owned(), Some("true".to_owned()))],
                ..QueueChange::default()
            };
            let at = target(&queue.name);
            match self.administer(ShareFairly { at, change }).await {
                // A queue with no room for the label still accepts messages.
                Err(error) if error.code == ErrorCode::LimitReached => {}
                result => result?,
            }
        }
        Ok(publish::publish(context, caller, queue.name.clone(), messages, self.permits.if_any())
            .await?)
    }
}

impl Destination {
    fn check_required(&self, input: &SendMessage) -> Outcome {
        if self.is_fifo { fifo::check_required(input, &self.labels) } else { Ok(()) }
    }

    /// Writes the IDs of the message at `index` of a batch. A duplicate has those of the message that it repeats.
    fn write_ids(&self, published: &Published, index: usize, out: &mut Writer) {
        out.text("MessageId", &published.id(index).to_string());
        if self.is_fifo {
            out.text("SequenceNumber", &fifo::sequence_number(published.messages[index].offset));
        }
    }
}

impl Digests {
    fn write(&self, out: &mut Writer) {
        out.text("MD5OfMessageBody", &self.body);
        out.optional_text("MD5OfMessageAttributes", self.attributes.as_ref());
        out.optional_text("MD5OfMessageSystemAttributes", self.system_attributes.as_ref());
    }
}

/// Validates a message for a queue, and converts it.
fn prepare(
    input: SendMessage,
    queue: &Destination,
    request_trace: Option<&[u8]>,
) -> Result<(Message, Digests), SqsError> {
    let labels = &queue.labels;
    let bytes_max = MESSAGE_BYTES.of(labels);
    if message_bytes(&input) > bytes_max as usize {
        return Err(SqsError::invalid(format!(
            "One or more parameters are invalid. Reason: Message must be shorter than {bytes_max} bytes."
        )));
    }
    let body = required("MessageBody", input.message_body)?;
    check_characters(&body)?;
    let delay_s = match input.delay_seconds {
        None => DELAY.of(labels),
        Some(Integer(0)) if queue.is_fifo => DELAY.of(labels),
        Some(Integer(delay)) if queue.is_fifo => {
            return Err(SqsError::invalid_value(
                "DelaySeconds",
                &delay.to_string(),
                WRONG_QUEUE_TYPE,
            ));
        }
        Some(delay) => delay.within(&DELAY.range).ok_or_else(|| {
            SqsError::invalid_value(
                "DelaySeconds",
                &delay.0.to_string(),
                "DelaySeconds must be >= 0 and <= 900.",
            )
        })?,
    };
    if let Some(id) = &input.message_deduplication_id {
        if !queue.is_fifo {
            return Err(SqsError::invalid_value("MessageDeduplicationId", id, WRONG_QUEUE_TYPE));
        }
        check_id("MessageDeduplicationId", id)?;
    }
    if let Some(id) = &input.message_group_id {
        check_id("MessageGroupId", id)?;
    }
    let mut headers = message::to_headers(input.message_attributes)?;
    let trace = message::trace_header(input.message_system_attributes)?;
    let attributes = headers.iter().filter_map(|(name, value)| Attribute::from_header(name, value));
    let system_attribute =
        trace.as_ref().and_then(|value| Attribute::from_header(TRACE_ATTRIBUTE, value));
    let digests = Digests {
        body: message::md5_of_body(&body),
        attributes: md5_of_attributes(attributes),
        system_attributes: md5_of_attributes(system_attribute),
    };
    let trace = trace.or_else(|| request_trace.map(Bytes::copy_from_slice));
    headers.extend(trace.map(|value| (TRACE_HEADER.to_owned(), value)));
    let mut message = Message {
        key: input.message_group_id.unwrap_or_default().into(),
        headers,
        delay_ms: u64::from(delay_s) * 1_000,
        ..Message::new(body)
    };
    if queue.is_fifo {
        message = fifo::deduplicated(message, input.message_deduplication_id, labels);
    }
    // Publishing checks this too, but would refuse the whole batch.
    let checked = message.check();
    checked.map_err(|error| {
        SqsError::invalid(format!("The message attributes are too large: {error}."))
    })?;
    Ok((message, digests))
}

/// Returns the size of a message as SQS counts it, which leaves out the system attributes.
fn message_bytes(input: &SendMessage) -> usize {
    input.message_body.as_ref().map_or(0, String::len)
        + message::attribute_bytes(&input.message_attributes)
}

fn check_characters(body: &str) -> Outcome {
    let Some(found) = first_invalid(body) else {
        return Ok(());
    };
    let text = format!(
        "Invalid binary character '#x{:X}' was found in the message body, the set of allowed characters is #x9 | #xA | \
         #xD | #x20 to #xD7FF | #xE000 to #xFFFD | #x10000 to #x10FFFF",
        u32::from(found)
    );
    Err(SqsError::new(Kind::InvalidMessageContents, text))
}

fn check_id(parameter: &str, id: &str) -> Outcome {
    if (1..=ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(());
    }
    let reason = format!(
        "{parameter} can only include alphanumeric and punctuation characters. 1 to 128 in length."
    );
    Err(SqsError::invalid_value(parameter, id, &reason))
}
