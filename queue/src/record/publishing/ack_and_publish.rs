//! The record of a request that acknowledges a message and publishes others.
//!
//! ```text
//! Step  0 as Keyed, with 0 for all but the count and the size of the trailer
//!       32 the messages of all outputs | the lease and the outputs in postcard
//! ```

use millpond_protocol::control::LeaseName;
use millpond_protocol::limits::{
    ACK_OUTPUT_BYTES_MAX, ACK_OUTPUT_TOPICS_MAX, ACK_OUTPUTS_MAX, FRAME_BYTES_MAX,
};
use millpond_protocol::{SessionId, SubscriptionId, TopicId};
use serde::{Deserialize, Serialize};

use crate::record::encoding::hot::{publish_with_trailer, split_trailer};
use crate::record::{
    KeyCheck, PUBLISH_FIXED_BYTES, PublishRecord, Record, RecordError, get, kind, put,
};

const _: () = assert!(
    ACK_OUTPUT_BYTES_MAX + KeyCheck::bytes_max(ACK_OUTPUTS_MAX) + 64 * (ACK_OUTPUT_TOPICS_MAX + 2)
        <= FRAME_BYTES_MAX
);

/// An admitted request. See [`Queue::admit_ack_and_publish`](crate::Queue::admit_ack_and_publish).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AckAndPublishRecord<'a> {
    pub ack: PublishingAck,
    pub outputs: Vec<AckOutput>,
    pub messages: &'a [u8],
}

/// The lease with which a request acknowledges its message.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishingAck {
    pub subscription: SubscriptionId,
    /// A session, or the holder of native timed leases.
    pub holder: SessionId,
    pub lease: LeaseName,
}

/// The next messages of a request, which go to one topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AckOutput {
    pub topic: TopicId,
    pub count: u32,
    pub bytes: u32,
    pub check: KeyCheck,
}

impl<'a> AckAndPublishRecord<'a> {
    /// Returns the messages for each topic as a publish, with the claims that admission found for it.
    pub fn publishes(&self) -> impl Iterator<Item = (PublishRecord<'a>, &KeyCheck)> {
        publishes_of(&self.outputs, self.messages)
    }

    /// Returns the number of messages.
    #[must_use]
    pub fn count(&self) -> u32 {
        count_of(&self.outputs)
    }

    /// Appends the bytes that follow the messages to `trailer`, which must be empty. Returns those that precede them.
    pub fn frame(&self, trailer: &mut Vec<u8>) -> [u8; PUBLISH_FIXED_BYTES] {
        put(&(self.ack, &self.outputs), trailer);
        let all = PublishRecord::without_producer(TopicId(0), self.count(), self.messages);
        publish_with_trailer(&all, trailer.len())
    }

    pub(in crate::record) fn encode(&self, out: &mut Vec<u8>) {
        let mut trailer = Vec::new();
        out.extend_from_slice(&self.frame(&mut trailer));
        out.extend_from_slice(self.messages);
        out.extend_from_slice(&trailer);
    }

    pub(in crate::record) fn decode(bytes: &'a [u8]) -> Result<Record<'a>, RecordError> {
        let kind = kind::AckAndPublish;
        let (all, trailer) = split_trailer(bytes).ok_or(RecordError::Layout { kind })?;
        let (ack, outputs) = get(kind, trailer)?;
        let messages = all.messages;
        let request = Self { ack, outputs, messages };
        let bytes: u64 = request.outputs.iter().map(|output| u64::from(output.bytes)).sum();
        if bytes == messages.len() as u64
            && all == PublishRecord::without_producer(TopicId(0), request.count(), messages)
        {
            Ok(Record::AckAndPublish(Box::new(request)))
        } else {
            Err(RecordError::Layout { kind })
        }
    }
}

/// Returns the messages for each of these outputs as a publish, with the claims that admission found for it.
pub(crate) fn publishes_of<'a, 'b>(
    outputs: &'b [AckOutput],
    mut rest: &'a [u8],
) -> impl Iterator<Item = (PublishRecord<'a>, &'b KeyCheck)> {
    outputs.iter().map(move |output| {
        let messages;
        (messages, rest) = rest.split_at(rest.len().min(output.bytes as usize));
        let publish = PublishRecord::without_producer(output.topic, output.count, messages);
        (publish, &output.check)
    })
}

pub(in crate::record) fn count_of(outputs: &[AckOutput]) -> u32 {
    let counts = outputs.iter().map(|output| output.count);
    counts.fold(0, u32::saturating_add)
}
