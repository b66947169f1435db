//! JSON schemas of the settings, for the OpenAPI document. They refer to [`backoff`] as `#/components/schemas/Backoff`.

use millpond_protocol::limits::{BACKOFF_LIST_MAX, DELAY_MS_MAX};
use serde_json::{Map, Value as Json, json};

use super::kind::{Kind, Value};
use super::{Setting, Settings, SettingsError, Storage};

/// Returns the schema of a request that creates or updates a topic or a subscription.
#[must_use]
pub fn request<S: Settings>() -> Json {
    let mut properties = Map::new();
    for setting in S::TABLE {
        let mut help = format!("{} Default: {}.", setting.help, setting.default_text());
        if setting.is_fixed {
            help += " Fixed at creation.";
        }
        if setting.is_limit {
            help += " Null removes the limit.";
        }
        let mut stored = stored(setting);
        if let Some((min, max)) = range(setting) {
            stored["minimum"] = min.into();
            // Many tools read numbers as floats, which would round a larger bound.
            if max < 1 << 53 {
                stored["maximum"] = max.into();
            }
        }
        let mut add = |name: &str, mut schema: Json, help: String| {
            schema["description"] = help.into();
            properties.insert(name.to_owned(), schema);
        };
        if setting.storage == Storage::Backoff {
            let whole = json!({"anyOf": [stored, {"type": "string"}, waits(), {"type": "null"}]});
            add(setting.field, whole, WHOLE_BACKOFF.to_owned());
            add(setting.name, nullable(written(setting.kind)), help);
        } else if setting.name != setting.field {
            let like = format!("Like `{}`, in the form of the command line.", setting.field);
            add(setting.name, nullable(written(setting.kind)), like);
            add(setting.field, nullable(stored), help);
        } else {
            // One field takes both forms.
            stored["type"] = written(setting.kind)["type"].take();
            add(setting.field, nullable(stored), help);
        }
    }
    json!({"type": "object", "additionalProperties": false, "properties": properties})
}

/// Returns the schema of the object `config` in a response.
#[must_use]
pub fn config<S: Settings>() -> Json {
    response::<S>(|setting| setting.storage != Storage::Rule)
}

/// Returns the schema of the object `rules` in a response.
#[must_use]
pub fn rules<S: Settings>() -> Json {
    response::<S>(|setting| setting.storage == Storage::Rule)
}

/// Returns the schema of a backoff.
#[must_use]
pub fn backoff() -> Json {
    let wait = |min: u64| json!({"type": "integer", "minimum": min, "maximum": DELAY_MS_MAX});
    let multiplier = json!({
        "type": "integer", "minimum": 1_000, "maximum": 100_000, "description": "2,000 doubles the wait.",
    });
    let waits = json!({
        "type": "array", "items": wait(0), "minItems": 1, "maxItems": BACKOFF_LIST_MAX,
        "description": "The last one is repeated.",
    });
    json!({
        "type": "object",
        "description": "The wait before a retry. Exactly one of the fields is present.",
        "additionalProperties": false,
        "minProperties": 1,
        "maxProperties": 1,
        "properties": {
            "exponential": object([("initial_ms", wait(1)), ("multiplier_milli", multiplier), ("max_ms", wait(1))]),
            "fixed": object([("wait_ms", wait(0))]),
            "list": object([("waits_ms", waits)]),
        },
    })
}

fn response<S: Settings>(includes: fn(&Setting<S>) -> bool) -> Json {
    let property = |setting: &'static Setting<S>| {
        let mut schema = stored(setting);
        if setting.storage != Storage::Backoff {
            schema["description"] = setting.help.into();
            // This tells clients which numbers may not fit a float.
            if range(setting).is_some_and(|(_, max)| max >= 1 << 53) {
                schema["format"] = "uint64".into();
            }
            if setting.value(&S::default()).is_none() {
                schema = nullable(schema);
            }
        }
        (setting.field, schema)
    };
    object(S::TABLE.iter().filter(|one| includes(one)).map(property))
}

/// Returns the schema of an object that has all of these properties.
fn object(properties: impl IntoIterator<Item = (&'static str, Json)>) -> Json {
    let properties = properties.into_iter();
    let properties: Map<_, _> = properties.map(|(name, one)| (name.into(), one)).collect();
    let required: Vec<_> = properties.keys().cloned().collect();
    json!({"type": "object", "required": required, "properties": properties})
}

fn stored<S>(setting: &Setting<S>) -> Json {
    match setting.kind {
        _ if setting.storage == Storage::Backoff => json!({"$ref": "#/components/schemas/Backoff"}),
        Kind::Text | Kind::Topic | Kind::Url => json!({"type": "string"}),
        Kind::Flag | Kind::Either(_) => json!({"type": "boolean"}),
        Kind::Count
        | Kind::LargeCount
        | Kind::Duration
        | Kind::Size
        | Kind::Rate
        | Kind::Multiplier => {
            json!({"type": "integer"})
        }
        Kind::Durations => json!({"type": "array", "items": {"type": "integer"}}),
        Kind::Codes => {
            json!({"type": "array", "items": {"type": "integer", "minimum": 1, "maximum": u32::MAX}})
        }
        Kind::Choice(words) => {
            let names = words.iter().map(|(word, _)| word.replace('-', "_"));
            json!({"type": "string", "enum": names.collect::<Json>()})
        }
        Kind::Filter => json!({"type": "array", "items": {"type": "string"}}),
    }
}

/// Returns the schema of the written form, which can always be the string that a flag takes.
fn written(kind: Kind) -> Json {
    let mut schema = match kind {
        Kind::Text | Kind::Topic | Kind::Url => json!({"type": "string"}),
        Kind::Rate => json!({"type": ["string", "number"]}),
        Kind::Flag => json!({"type": ["boolean", "string"]}),
        Kind::Count | Kind::LargeCount | Kind::Size => {
            json!({"type": ["integer", "string"], "minimum": 0})
        }
        // The number 0 needs no unit.
        Kind::Duration => json!({"type": ["string", "integer"], "minimum": 0, "maximum": 0}),
        Kind::Durations => json!({"type": ["array", "string"], "items": waits()["items"]}),
        Kind::Multiplier => json!({"type": ["number", "string"], "minimum": 1, "maximum": 100}),
        Kind::Codes => json!({"type": ["array", "string"], "items": {"type": "integer"}}),
        Kind::Choice(_) | Kind::Either(_) => {
            let words = kind.words().iter().map(|(word, _)| *word);
            json!({"type": "string", "enum": words.collect::<Json>()})
        }
        Kind::Filter => json!({"type": ["array", "string"], "items": {"type": "string"}}),
    };
    schema["examples"] = json!([kind.example()]);
    schema
}

fn waits() -> Json {
    json!({"type": "array", "items": written(Kind::Duration)})
}

fn nullable(mut schema: Json) -> Json {
    let mut types = match schema["type"].take() {
        Json::Array(types) => types,
        one => vec![one],
    };
    types.push("null".into());
    schema["type"] = types.into();
    if let Some(Json::Array(words)) = schema.get_mut("enum") {
        words.push(Json::Null);
    }
    schema
}

/// Returns the range of a number. The protocol's checks own the ranges, so this asks them about the extreme values.
fn range<S: Settings>(setting: &Setting<S>) -> Option<(u64, u64)> {
    let max = setting.kind.number_max();
    let max = max.filter(|_| setting.storage != Storage::Backoff)?;
    let refusal = |number| {
        let mut settings = S::default();
        (setting.set)(&mut settings, Some(Value::Number(number)));
        match settings.check() {
            Err(SettingsError::Range(error)) => Some(error),
            _ => None,
        }
    };
    Some((
        refusal(0).map_or(0, |error| error.min),
        refusal(max).map_or(max, |error| error.max),
    ))
}

const WHOLE_BACKOFF: &str = "The whole backoff: an object, a fixed wait such as `5s`, or a list such as `1s,10s,5m`. \
                             It cannot be combined with the fields that set a part of it.";
