//! The serialized form of a checkpoint, which applications keep in any Serde format.
//!
//! Version 0.6.0 wrote two fields. A binary format may store neither their names nor their number, so there a flag in the offset says
//! that the third follows.

use std::fmt;

use millpond_protocol::{Offset, Timestamp};
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::StreamCheckpoint;

/// No offset has this bit, and it keeps the number within an `i64`.
const HAS_ORIGIN: u64 = 1 << 62;

#[derive(Serialize, Deserialize)]
#[serde(rename = "StreamCheckpoint")]
struct Fields {
    next_offset: Offset,
    latest: Timestamp,
    #[serde(default)]
    origin: u64,
}

impl From<Fields> for StreamCheckpoint {
    fn from(fields: Fields) -> Self {
        Self::new(Offset(fields.next_offset.0 & !HAS_ORIGIN), fields.latest)
            .with_origin(fields.origin)
    }
}

impl Serialize for StreamCheckpoint {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let flag = if serializer.is_human_readable() { 0 } else { HAS_ORIGIN };
        let next_offset = Offset(self.next_offset.0 | flag);
        Fields { next_offset, latest: self.latest, origin: self.origin }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for StreamCheckpoint {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let names = &["next_offset", "latest", "origin"];
        let visitor = FieldsVisitor { is_text: deserializer.is_human_readable() };
        deserializer.deserialize_struct("StreamCheckpoint", names, visitor).map(Self::from)
    }
}

struct FieldsVisitor {
    is_text: bool,
}

impl<'de> Visitor<'de> for FieldsVisitor {
    type Value = Fields;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a stream checkpoint")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Fields, A::Error> {
        Fields::deserialize(MapAccessDeserializer::new(map))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<Fields, A::Error> {
        let next_offset: Offset =
            fields.next_element()?.ok_or_else(|| A::Error::invalid_length(0, &self))?;
        let latest = fields.next_element()?.ok_or_else(|| A::Error::invalid_length(1, &self))?;
        let may_have_origin = self.is_text || next_offset.0 & HAS_ORIGIN != 0;
        let origin = if may_have_origin { fields.next_element()?.unwrap_or(0) } else { 0 };
        Ok(Fields { next_offset, latest, origin })
    }
}
