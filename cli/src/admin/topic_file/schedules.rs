//! The keys of a schedule in the topic file. A setting at its default is `None`, so equal schedules have equal settings.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use millpond_api::settings::kind::{self, with_text};
use millpond_broker::internal::calendar::CronCalendar;
use millpond_client::{
    Client, Error, ErrorCode, MissedSlots, Overlap, ScheduleDetails, ScheduleSettings,
};
use millpond_parse::count;
use millpond_protocol::cron;
use serde_json::{Value, json};

use super::{Difference, Entries};
use crate::output::{Format, progress};

const DEFAULT_ZONE: &str = "UTC";
/// The number of schedules that are read at once.
const CONCURRENCY: usize = 8;

type Header = (String, Bytes);

/// One key, and how it maps to the settings.
pub(super) struct Key {
    pub name: &'static str,
    /// Returns `None` for a setting that is absent.
    get: fn(&ScheduleSettings) -> Option<Value>,
    pub set: fn(&mut ScheduleSettings, &Value) -> Result<(), String>,
}

/// How a value is written. `parse` returns the value that `format` got.
struct Syntax<T> {
    parse: fn(&Value) -> Result<T, String>,
    format: fn(&T) -> Value,
}

/// A key for a field. With `$is_written`, it is one of two keys for that field, and is written only for some values.
macro_rules! key {
    ($name:literal, $field:ident, $kind:expr) => {
        key!($name, $field, $kind, |_| true)
    };
    ($name:literal, $field:ident, $kind:expr, $is_written:expr) => {
        Key {
            name: $name,
            get: |s| s.$field.as_ref().filter($is_written).map($kind.format),
            set: |s, value| match s.$field.replace(($kind.parse)(value)?) {
                Some(_) => {
                    Err(concat!("`", stringify!($field), "` is set too; remove one").to_owned())
                }
                None => Ok(()),
            },
        }
    };
}

pub(super) const KEYS: &[Key] = &[
    key!("cron", cron, TEXT),
    key!("every", every_ms, DURATION),
    key!("tz", time_zone, TEXT),
    key!("missed", missed, MISSED),
    key!("overlap", overlap, OVERLAP),
    key!("priority", priority, PRIORITY),
    key!("key", key, UTF8, |bytes| is_utf8(bytes)),
    key!("key_base64", key, BASE64, |bytes| !is_utf8(bytes)),
    key!("headers", headers, HEADERS, |all| are_plain(all)),
    key!("headers_base64", headers, BASE64_HEADERS, |all| !are_plain(all)),
    key!("payload", payload, UTF8, |bytes| is_utf8(bytes)),
    key!("payload_base64", payload, BASE64, |bytes| !is_utf8(bytes)),
];

/// Refuses what the broker would refuse whatever its state.
pub(super) fn check(settings: &ScheduleSettings) -> Result<(), String> {
    // The reader reports a missing timing once, instead of for each key.
    let complete = match (&settings.cron, settings.every_ms) {
        (None, None) => settings.clone().cron("@daily"),
        _ => settings.clone(),
    };
    millpond_queue::check_schedule::<CronCalendar>(&complete).map_err(|error| error.message)
}

/// Returns the keys that are set, with their values.
pub(super) fn entries(settings: &ScheduleSettings) -> Entries {
    let entry = |key: &Key| Some((key.name, (key.get)(settings)?));
    KEYS.iter().filter_map(entry).collect()
}

/// Returns the keys that change on the way from `current` to `wanted`.
pub fn differences(current: &ScheduleSettings, wanted: &ScheduleSettings) -> Vec<Difference> {
    let compare = |key: &Key| Difference::of(key.name, (key.get)(current), (key.get)(wanted));
    KEYS.iter().filter_map(compare).collect()
}

/// Returns the settings of a schedule that was read with its message. A pause is not among them.
pub fn of(details: &ScheduleDetails) -> ScheduleSettings {
    let message = details.message.clone().unwrap_or_default();
    let mut settings = ScheduleSettings::new()
        .missed(details.missed)
        .overlap(details.overlap)
        .payload(message.payload)
        .key(message.key);
    settings.cron = details.cron.clone();
    settings.time_zone = details.time_zone.clone();
    settings.every_ms = details.every_ms;
    settings.headers = Some(message.headers);
    settings.priority = Some(message.priority);
    normalized(settings)
}

/// Removes the settings that spell out their defaults, and spells the timing as the broker stores it.
pub fn normalized(mut settings: ScheduleSettings) -> ScheduleSettings {
    settings.cron = settings.cron.as_deref().map(cron::standard_expression);
    settings.time_zone = settings.time_zone.as_deref().map(cron::standard_zone);
    settings.time_zone.take_if(|zone| zone == DEFAULT_ZONE);
    settings.missed.take_if(|missed| *missed == MissedSlots::Latest);
    settings.overlap.take_if(|overlap| *overlap == Overlap::Allow);
    settings.payload.take_if(|payload| payload.is_empty());
    settings.key.take_if(|key| key.is_empty());
    settings.headers.take_if(|headers| headers.is_empty());
    settings.priority.take_if(|priority| priority.is_none());
    settings
}

/// Spells out the defaults, which an update would otherwise leave as they are.
pub fn explicit(mut settings: ScheduleSettings) -> ScheduleSettings {
    if settings.cron.is_some() {
        settings.time_zone.get_or_insert_with(|| DEFAULT_ZONE.to_owned());
    }
    settings.missed.get_or_insert(MissedSlots::Latest);
    settings.overlap.get_or_insert(Overlap::Allow);
    settings.payload.get_or_insert_default();
    settings.key.get_or_insert_default();
    settings.headers.get_or_insert_default();
    settings.priority.get_or_insert_default();
    settings
}

/// Reads the schedules that the token may read, by topic and name.
pub async fn read(
    client: &Client,
    format: Format,
) -> Result<BTreeMap<String, BTreeMap<String, ScheduleSettings>>, Error> {
    let listed = client.schedules(None).await?;
    let bar = progress::bar(format, listed.len() as u64, "reading schedules");
    let read = |one: ScheduleDetails| async move { client.schedule(&one.name).await };
    let mut results = stream::iter(listed).map(read).buffered(CONCURRENCY);
    let mut all = BTreeMap::<_, BTreeMap<_, _>>::new();
    while let Some(result) = results.next().await {
        bar.inc(1);
        if !result.as_ref().is_err_and(is_missing) {
            let details = result?;
            let settings = of(&details);
            all.entry(details.topic).or_default().insert(details.name, settings);
        }
    }
    Ok(all)
}

/// Returns whether an application keeps this schedule at run time, which the libraries mark in its name.
pub fn is_run_time(topic: &str, name: &str) -> bool {
    let rest = name.strip_prefix(topic);
    rest.is_some_and(|rest| rest.starts_with(".run-time."))
}

/// Returns whether the error of a call about a schedule says that it does not exist.
pub fn is_missing(error: &Error) -> bool {
    error.code() == Some(ErrorCode::OffsetOutOfRange)
}

const TEXT: Syntax<String> = Syntax { parse: kind::text, format: |text| text.as_str().into() };

const DURATION: Syntax<u64> =
    Syntax { parse: kind::milliseconds, format: |ms| kind::format_milliseconds(*ms) };

const MISSED: Syntax<MissedSlots> = Syntax {
    parse: |value| {
        with_text(value, |text| {
            MissedSlots::from_name(&text.to_lowercase()).ok_or("expected latest or skip")
        })
    },
    format: |missed| missed.as_str().into(),
};

const OVERLAP: Syntax<Overlap> = Syntax {
    parse: |value| {
        with_text(value, |text| {
            Overlap::from_name(&text.to_lowercase()).ok_or("expected allow or skip")
        })
    },
    format: |overlap| overlap.as_str().into(),
};

const PRIORITY: Syntax<Option<u32>> = Syntax {
    parse: |value| {
        Some(value)
            .filter(|value| *value != "none")
            .map(|value| with_text(value, count::parse))
            .transpose()
    },
    format: |priority| json!(priority),
};

const UTF8: Syntax<Bytes> = Syntax {
    parse: |value| kind::text(value).map(Bytes::from),
    format: |bytes| String::from_utf8_lossy(bytes).into(),
};

const BASE64: Syntax<Bytes> = Syntax {
    parse: |value| with_text(value, |text| STANDARD.decode(text).map(Bytes::from)),
    format: |bytes| STANDARD.encode(bytes).into(),
};

const HEADERS: Syntax<Vec<Header>> = Syntax {
    parse: |value| {
        let header = |item: &Value| {
            let (name, value) = item.as_str()?.split_once('=')?;
            (!name.is_empty()).then(|| (name.to_owned(), value.to_owned().into()))
        };
        let all = value.as_array().and_then(|items| items.iter().map(header).collect());
        all.ok_or_else(|| "expected a list such as [\"NAME=VALUE\"]".to_owned())
    },
    format: |all| {
        let header = |(name, value): &Header| format!("{name}={}", String::from_utf8_lossy(value));
        all.iter().map(header).collect()
    },
};

const BASE64_HEADERS: Syntax<Vec<Header>> = Syntax {
    parse: |value| {
        let pairs: Vec<(String, Value)> = serde_json::from_value(value.clone())
            .map_err(|_| "expected a list such as [[\"NAME\", \"BASE64\"]]")?;
        let header = |(name, value)| Ok((name, (BASE64.parse)(&value)?));
        pairs.into_iter().map(header).collect()
    },
    format: |all| all.iter().map(|(name, value)| json!([name, STANDARD.encode(value)])).collect(),
};

fn is_utf8(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes).is_ok()
}

/// Returns whether all headers can be written as `NAME=VALUE`.
fn are_plain(all: &[Header]) -> bool {
    all.iter().all(|(name, value)| !name.is_empty() && !name.contains('=') && is_utf8(value))
}
