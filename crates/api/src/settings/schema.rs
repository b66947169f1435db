//! JSON schemas of the settings, for the OpenAPI document. They refer to [`backoff`] as `#/components/schemas/Backoff`.

use millpond_protocol::limits::{BACKOFF_LIST_MAX, DELAY_MS_MAX};
use serde_json::{Map, Value as Json, json};

use super::{Kind, Setting, Settings, SettingsError, Storage, Value};
use crate::grammar::schema::{FLOAT_EXACT_END, list, nullable, number, with};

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
        let stored = range(setting).map_or_else(|| stored(setting), |(min, max)| number(min, max));
        let written = setting.kind.written_schema();
        let mut add = |name: &str, schema: Json, help: &str| {
            properties.insert(name.to_owned(), with(schema, json!({"description": help})));
        };
        if let Some((name, schema)) = daily(setting) {
            add(name, schema, &format!("Like `{}`, but per day.", setting.field));
        }
        if setting.storage == Storage::Backoff {
            let waits = list(Kind::Duration.written_schema());
            let whole = json!({"anyOf": [stored, {"type": "string"}, waits, {"type": "null"}]});
            add(setting.field, whole, WHOLE_BACKOFF);
            add(setting.name, nullable(written), &help);
        } else if setting.name != setting.field {
            let like = format!("Like `{}`, in the form of the command line.", setting.field);
            add(setting.name, nullable(written), &like);
            add(setting.field, nullable(stored), &help);
        } else {
            // One field takes both forms.
            let both = with(stored, json!({"type": written["type"]}));
            add(setting.field, nullable(both), &help);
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
    let wait = |min| number(min, DELAY_MS_MAX);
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
            if range(setting).is_some_and(|(_, max)| max >= FLOAT_EXACT_END) {
                schema["format"] = "uint64".into();
            }
            if setting.value(&S::default()).is_none() {
                schema = nullable(schema);
            }
        }
        (setting.field, schema)
    };
    let exact = |setting: &'static Setting<S>| {
        let (name, mut schema) = daily(setting)?;
        let about = format!(
            "The rate per day, if it is not a whole number per hour. `{}` is then approximate.",
            setting.field
        );
        schema["description"] = about.into();
        Some((name, schema))
    };
    let rows = S::TABLE.iter().filter(|one| includes(one));
    object(rows.clone().map(property).chain(rows.filter_map(exact)))
}

/// Returns the name and the schema of a rate's field per day.
fn daily<S: Settings>(setting: &Setting<S>) -> Option<(&'static str, Json)> {
    let name = setting.daily_field?;
    let (min, max) = range(setting)?;
    Some((name, nullable(number(min, max.saturating_mul(24)))))
}

/// Returns the schema of an object that has all of these properties.
fn object(properties: impl IntoIterator<Item = (&'static str, Json)>) -> Json {
    let properties = properties.into_iter();
    let properties: Map<_, _> = properties.map(|(name, one)| (name.into(), one)).collect();
    let required: Vec<_> = properties.keys().cloned().collect();
    json!({"type": "object", "required": required, "properties": properties})
}

fn stored<S>(setting: &Setting<S>) -> Json {
    match setting.storage {
        Storage::Backoff => json!({"$ref": "#/components/schemas/Backoff"}),
        _ => setting.kind.stored_schema(),
    }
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
    Some((refusal(0).map_or(0, |error| error.min), refusal(max).map_or(max, |error| error.max)))
}

const WHOLE_BACKOFF: &str = "The whole backoff: an object, a fixed wait such as `5s`, or a list such as `1s,10s,5m`. \
                             It cannot be combined with the fields that set a part of it.";
