//! The encoding of dead letters in a table. Messages that die together differ only in the last fields.

use std::sync::Arc;

use millpond_protocol::limits::HISTORY_MAX;
use millpond_protocol::{LogIndex, Offset, Timestamp};

use super::{DeadLetter, Source};
use crate::ids::RecordId;
use crate::state::subscription::redelivery::OutageFailures;
use crate::table::codec::{Decoder, Encoder, Row};
use crate::table::shared_text;

impl Row for DeadLetter {
    const PARTITION_ROWS: usize = 1_024;

    fn encode(&self, out: &mut Vec<u8>) {
        out.text(&self.source_topic);
        out.text(&self.subscription);
        out.value(&(self.source, self.subscription_id, self.body.0, self.reason));
        out.value(&(self.failures, self.deliveries, self.releases, self.redrives));
        out.value(&(self.overrides, self.settled, self.delivery, self.session, self.code));
        out.number(self.errors.len() as u64);
        let mut before = "";
        for error in &self.errors {
            out.text_after(error, before);
            before = error;
        }
        out.fixed(self.dead_at.0);
        out.number(self.place.index.0);
        out.number(self.place.record);
        out.value(&self.first_attempt_at.is_some());
        if let Some(at) = self.first_attempt_at {
            out.difference(at.0, self.dead_at.0);
        }
        out.difference(self.body.1.0, self.source_offset.0);
        out.fixed(self.source_offset.0);
        OutageFailures::encode_last(self.outage.as_deref(), out);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let source_topic = shared_text(input.text()?);
        let subscription = shared_text(input.text()?);
        let (source, subscription_id, body_topic, reason) = input.value()?;
        let (failures, deliveries, releases, redrives) = input.value()?;
        let (overrides, settled, delivery, session, code) = input.value()?;
        let count = input.number::<usize>().filter(|count| *count <= HISTORY_MAX)?;
        let mut errors = Vec::with_capacity(count);
        for _ in 0..count {
            errors.push(input.text_after(errors.last())?);
        }
        let dead_at = input.fixed()?;
        let index = LogIndex(input.number()?);
        let record = input.number()?;
        let first_attempt_at =
            if input.value()? { Some(Timestamp(input.difference(dead_at)?)) } else { None };
        let body_distance = input.difference(0)?;
        let source_offset = input.fixed()?;
        Some(Self {
            source,
            source_offset: Offset(source_offset),
            source_topic,
            subscription,
            subscription_id,
            body: (body_topic, Offset(source_offset.wrapping_add(body_distance))),
            reason,
            place: RecordId { index, record },
            failures,
            deliveries,
            releases,
            redrives,
            first_attempt_at,
            dead_at: Timestamp(dead_at),
            delivery,
            session,
            settled,
            overrides,
            code,
            errors,
            outage: OutageFailures::decode_last(input)?,
        })
    }

    fn heap_bytes(&self) -> usize {
        let texts = self.errors.iter().chain([&self.source_topic, &self.subscription]);
        texts.map(|text| text.len() + 2 * size_of::<Arc<str>>()).sum::<usize>()
            + OutageFailures::heap_bytes(self.outage.as_deref())
    }
}

impl Row for Source {
    fn encode(&self, out: &mut Vec<u8>) {
        out.value(self);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        input.value()
    }

    fn heap_bytes(&self) -> usize {
        self.topic.len() + self.subscription.len()
    }
}
