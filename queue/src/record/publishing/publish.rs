//! The content of a publish, which four record kinds share.

use millpond_protocol::{Epoch, MessageView, ProducerKey, Sequence, TopicId};

use crate::record::Record;

/// A batch of messages from one producer.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct PublishRecord<'a> {
    pub topic: TopicId,
    pub producer: ProducerKey,
    pub epoch: Epoch,
    /// The last sequence sent before this batch; 0 if there was none.
    pub previous: Sequence,
    pub count: u32,
    /// The encoded messages, one after the other.
    pub messages: &'a [u8],
}

impl<'a> Record<'a> {
    /// Returns the content of a publish record of any kind.
    #[must_use]
    pub const fn as_publish(&self) -> Option<PublishRecord<'a>> {
        match *self {
            Self::Admitted(publish) | Self::Append(publish) => Some(publish),
            Self::Keyed(ref keyed) => Some(keyed.publish),
            Self::Publish { topic, producer, epoch, previous, count, messages } => {
                Some(PublishRecord { topic, producer, epoch, previous, count, messages })
            }
            _ => None,
        }
    }

    /// Returns the record that version 0.1.0 wrote for this publish.
    #[must_use]
    pub const fn legacy_publish(publish: PublishRecord<'a>) -> Self {
        Self::Publish {
            topic: publish.topic,
            producer: publish.producer,
            epoch: publish.epoch,
            previous: publish.previous,
            count: publish.count,
            messages: publish.messages,
        }
    }
}

impl<'a> PublishRecord<'a> {
    /// Returns the content of a [`Record::Append`].
    #[must_use]
    pub const fn without_producer(topic: TopicId, count: u32, messages: &'a [u8]) -> Self {
        Self {
            topic,
            producer: ProducerKey(0),
            epoch: Epoch(0),
            previous: Sequence(0),
            count,
            messages,
        }
    }

    /// Returns false for a publish that was made by [`Self::without_producer`].
    #[must_use]
    pub const fn has_producer(&self) -> bool {
        self.producer.0 != 0
    }

    /// Returns whether any message has an idempotency key, a unique key or a coalesce key.
    #[must_use]
    pub fn has_keys(&self) -> bool {
        views(self.messages).any(|message| has_key(&message))
    }

    /// Returns the fixed part of the record, which the messages follow unchanged.
    #[must_use]
    pub fn header(&self) -> [u8; crate::record::PUBLISH_FIXED_BYTES] {
        crate::record::publish_header(
            self.topic,
            self.producer,
            self.epoch,
            self.previous,
            self.count,
        )
    }
}

fn has_key(message: &MessageView<'_>) -> bool {
    message.idempotency_key().is_some() || message.coalescing().is_some()
}

/// Returns the messages of a batch, up to the first malformed one.
pub fn views(messages: &[u8]) -> impl Iterator<Item = MessageView<'_>> + Clone {
    let mut rest = messages;
    std::iter::from_fn(move || {
        let (view, after) = MessageView::split(rest).ok()?;
        rest = after;
        Some(view)
    })
}
