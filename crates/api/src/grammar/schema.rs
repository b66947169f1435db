//! The JSON schemas of values.

use serde_json::{Value as Json, json};

use super::kind::Kind;

impl Kind {
    /// Returns the schema of the stored form.
    pub(crate) fn stored_schema(self) -> Json {
        match self {
            Self::Text | Self::Topic | Self::Url => json!({"type": "string"}),
            Self::Flag | Self::Either(_) => json!({"type": "boolean"}),
            Self::Count | Self::LargeCount | Self::Duration => json!({"type": "integer"}),
            Self::Size | Self::Rate | Self::Multiplier => json!({"type": "integer"}),
            Self::Durations => list(Self::Duration.stored_schema()),
            Self::Codes => list(number(1, u32::MAX.into())),
            Self::Choice(words) => choice(words.iter().map(|(word, _)| word.replace('-', "_"))),
            Self::Filter => list(Self::Text.stored_schema()),
        }
    }

    /// Returns the schema of the written form, which can always be the string that a flag takes.
    pub(crate) fn written_schema(self) -> Json {
        let list = |items: Json| json!({"type": ["array", "string"], "items": items});
        let mut schema = match self {
            Self::Text | Self::Topic | Self::Url => self.stored_schema(),
            Self::Rate => json!({"type": ["string", "number"]}),
            Self::Flag => json!({"type": ["boolean", "string"]}),
            Self::Count | Self::LargeCount | Self::Size => {
                json!({"type": ["integer", "string"], "minimum": 0})
            }
            // The number 0 needs no unit.
            Self::Duration => json!({"type": ["string", "integer"], "minimum": 0, "maximum": 0}),
            Self::Durations => list(Self::Duration.written_schema()),
            Self::Multiplier => json!({"type": ["number", "string"], "minimum": 1, "maximum": 100}),
            Self::Codes => list(Self::Count.stored_schema()),
            Self::Choice(_) | Self::Either(_) => choice(self.words().iter().map(|(word, _)| *word)),
            Self::Filter => list(Self::Text.stored_schema()),
        };
        schema["examples"] = json!([self.example()]);
        schema
    }
}

pub(crate) fn number(min: u64, max: u64) -> Json {
    if max < FLOAT_EXACT_END {
        json!({"type": "integer", "minimum": min, "maximum": max})
    } else {
        json!({"type": "integer", "minimum": min})
    }
}

pub(crate) fn choice(words: impl Iterator<Item: Into<Json>>) -> Json {
    json!({"type": "string", "enum": words.collect::<Json>()})
}

pub(crate) fn list(items: Json) -> Json {
    json!({"type": "array", "items": items})
}

/// Adds keywords to a schema. A null removes one.
pub(crate) fn with(mut schema: Json, keywords: Json) -> Json {
    if let (Json::Object(schema), Json::Object(keywords)) = (&mut schema, keywords) {
        schema.extend(keywords);
        schema.retain(|_, value| !value.is_null());
    }
    schema
}

/// Lets a field also be null, which counts as leaving it out.
pub(crate) fn nullable(mut schema: Json) -> Json {
    if let Some(reference) = schema.as_object_mut().and_then(|all| all.remove("$ref")) {
        schema["anyOf"] = json!([{"$ref": reference}, {"type": "null"}]);
        return schema;
    }
    match schema.get_mut("type") {
        Some(Json::Array(types)) => types.push("null".into()),
        Some(one) => *one = json!([one, "null"]),
        None => {}
    }
    if let Some(Json::Array(words)) = schema.get_mut("enum") {
        words.push(Json::Null);
    }
    schema
}

/// Many tools read numbers as floats, which may round one from here on.
pub(crate) const FLOAT_EXACT_END: u64 = 1 << 53;

/// Returns the schema of a position in a topic.
#[cfg(feature = "openapi")]
pub(crate) fn position() -> Json {
    json!({
        "type": ["string", "integer"],
        "minimum": 0,
        "examples": ["earliest", "latest", 0, "10m ago"],
        "description": "`earliest`, `latest`, an offset, or a time such as `2026-01-31T09:30:00Z` or `10m ago`.",
    })
}
