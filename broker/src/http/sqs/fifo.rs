//! Translates FIFO queues: a queue is one if its name ends in `.fifo` and its subscription has order by key.
//!
//! The message group is the key. The deduplication ID is the idempotency key, unless deduplication is per group. The
//! key is then a digest of both, and the ID has a header of its own.

use millpond_protocol::rules::{SubscriptionRules, TopicRules};
use millpond_protocol::{Message, MessageView, Offset};
use ring::digest::{SHA256, digest};

use super::error::SqsError;
use super::request::{SendMessage, required};
use super::settings::{CONTENT_DEDUPLICATION, DEDUPLICATION_SCOPE};
use super::text::is_identifier;
use crate::service::admin::queues::{Labels, QueueRules};

/// The time for which a deduplication ID is remembered.
const DEDUPLICATION_WINDOW_MS: u64 = 5 * 60_000;
const SUFFIX: &str = ".fifo";
const NAME_BYTES_MAX: usize = 80;
const DEDUPLICATION_ID_HEADER: &str = "sqs:MessageDeduplicationId";
/// Gives every sequence number 20 digits, as in SQS, so that they sort the same as numbers and as text.
const FIRST_SEQUENCE_NUMBER: u128 = 10_u128.pow(19);

pub fn is_fifo(queue: &str, is_ordered: bool) -> bool {
    is_ordered && queue.ends_with(SUFFIX)
}

/// Returns the rules of a new FIFO queue.
pub fn rules() -> QueueRules {
    QueueRules {
        topic: TopicRules::new().idempotency_window_ms(DEDUPLICATION_WINDOW_MS),
        subscription: SubscriptionRules::new().order_by_key(true),
    }
}

/// Checks the name of a new FIFO queue.
pub fn check_name(queue: &str) -> Result<(), SqsError> {
    if queue.len() <= NAME_BYTES_MAX && queue.strip_suffix(SUFFIX).is_some_and(is_identifier) {
        return Ok(());
    }
    Err(SqsError::invalid(
        "The name of a FIFO queue can only include alphanumeric characters, hyphens, or underscores, must end with \
         .fifo suffix and be 1 to 80 in length.",
    ))
}

/// Checks that a message has a group and can be deduplicated. As in SQS, a failure fails its whole batch.
pub fn check_required(input: &SendMessage, labels: &Labels) -> Result<(), SqsError> {
    required("MessageGroupId", input.message_group_id.clone())?;
    if input.message_deduplication_id.is_some() || CONTENT_DEDUPLICATION.is_chosen(labels) {
        return Ok(());
    }
    Err(SqsError::invalid(
        "The queue should either have ContentBasedDeduplication enabled or MessageDeduplicationId provided explicitly",
    ))
}

/// Gives a message its deduplication ID: `id`, or else the SHA-256 of its body.
pub fn deduplicated(message: Message, id: Option<String>, labels: &Labels) -> Message {
    let id = id.unwrap_or_else(|| sha256(&message.payload));
    if !DEDUPLICATION_SCOPE.is_chosen(labels) {
        return message.with_idempotency_key(id);
    }
    // Neither a group nor an ID can contain a space.
    let scoped = sha256(&[&message.key, b" ".as_slice(), id.as_bytes()].concat());
    message.header(DEDUPLICATION_ID_HEADER, id).with_idempotency_key(format!("group {scoped}"))
}

/// Returns the deduplication ID of a stored message. That of a native message is its idempotency key.
pub fn deduplication_id<'a>(view: &MessageView<'a>) -> Option<&'a [u8]> {
    let own = view.headers().flatten().find(|header| header.0 == DEDUPLICATION_ID_HEADER);
    own.map(|header| header.1).or_else(|| Some(view.idempotency_key()?.bytes))
}

pub fn sequence_number(offset: Offset) -> String {
    (FIRST_SEQUENCE_NUMBER + u128::from(offset.0)).to_string()
}

fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA256, bytes))
}
