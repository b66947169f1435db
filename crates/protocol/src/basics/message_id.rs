//! Message ids in the form of a UUID, for APIs whose clients expect one.
//!
//! An id is made of the topic and offset at which the message was first published, and of the identity that the broker
//! had then. A message therefore keeps its id as a dead letter and after a redrive. Below feature level 4, the identity
//! is the start of the store's id.

use std::fmt;
use std::str::FromStr;

use crate::{ErrorCode, Offset, TopicId, WireError};

const OFFSET_MASK: u128 = (1 << 62) - 1;

/// A version 8 UUID (RFC 9562): 28 bits of identity, 28 bits of topic id and 62 bits of offset.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct MessageId(u128);

impl MessageId {
    /// Returns the id that has the store's id in place of an identity. The broker resolves it, but gives out another.
    #[must_use]
    pub fn new(store_id: &[u8; 16], topic: TopicId, offset: Offset) -> Self {
        let store = u128::from_be_bytes(*store_id) >> 100;
        Self::from_parts(store as u32, topic, offset)
    }

    #[must_use]
    pub fn from_parts(identity: u32, topic: TopicId, offset: Offset) -> Self {
        let identity = u128::from(identity & 0x0fff_ffff);
        let topic = u128::from(topic.0);
        let offset = u128::from(offset.0);
        let high = identity << 36 | (topic >> 12 & 0xffff) << 16 | 0x8000 | topic & 0xfff;
        Self(high << 64 | 1 << 63 | offset & OFFSET_MASK)
    }

    /// Returns where the message was first published, or `None` if the id is not made of this store's id.
    #[must_use]
    pub fn place(self, store_id: &[u8; 16]) -> Option<(TopicId, Offset)> {
        let (_, topic, offset) = self.parts();
        (Self::new(store_id, topic, offset) == self).then_some((topic, offset))
    }

    /// Returns the identity, the topic and the offset. Any other UUID has such parts too.
    #[must_use]
    pub fn parts(self) -> (u32, TopicId, Offset) {
        let high = (self.0 >> 64) as u32;
        let topic = TopicId((high >> 16) << 12 | high & 0xfff);
        let offset = Offset((self.0 & OFFSET_MASK) as u64);
        ((self.0 >> 100) as u32, topic, offset)
    }
}

impl FromStr for MessageId {
    type Err = WireError;

    fn from_str(text: &str) -> Result<Self, WireError> {
        let id = u128::from_str_radix(&text.replace('-', ""), 16).map(Self);
        let id = id.ok().filter(|id| id.to_string().eq_ignore_ascii_case(text));
        id.ok_or_else(|| {
            let text = "the ID to find is not a UUID; give it as a publish returned it, or as a handler saw it in job.id";
            WireError::new(ErrorCode::Malformed, text)
        })
    }
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d] = [96, 80, 64, 48].map(|shift| (self.0 >> shift) as u32);
        let b = b as u16;
        let c = c as u16;
        let d = d as u16;
        let e = self.0 as u64 & 0xffff_ffff_ffff;
        write!(f, "{a:08x}-{b:04x}-{c:04x}-{d:04x}-{e:012x}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_a_uuid_that_holds_the_store_the_topic_and_the_offset() {
        let id = MessageId::new(&[0xab; 16], TopicId(0x0123_4567), Offset(0x0001_0000_0000_002a));
        assert_eq!(id.to_string(), "abababa0-1234-8567-8001-00000000002a");
        let parsed: MessageId = id.to_string().to_uppercase().parse().unwrap();
        let place = (TopicId(0x0123_4567), Offset(0x0001_0000_0000_002a));
        assert_eq!(parsed.place(&[0xab; 16]), Some(place));
        assert_eq!(parsed.place(&[0xac; 16]), None);
    }

    #[test]
    fn only_the_usual_form_of_a_uuid_is_parsed() {
        for text in
            ["", "42", "abababa012348567800100000000002a", "+bababa0-1234-8567-8001-00000000002a"]
        {
            assert!(text.parse::<MessageId>().is_err(), "{text}");
        }
    }
}
