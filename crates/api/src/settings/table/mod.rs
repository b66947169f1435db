//! A row for each setting. A test fails until every field of the configurations and the rules has one.

pub(super) use self::subscription::OF_SUBSCRIPTION;
pub(super) use self::topic::OF_TOPIC;

/// A field of the configuration that always has a value.
macro_rules! config {
    ($name:literal, $field:ident, $kind:expr) => {
        Row::new(
            $name,
            stringify!($field),
            $kind,
            Storage::Config,
            |s| Some(s.config.$field.to_value()),
            |s, value| {
                s.config.$field = value.map_or_else(|| Config::default().$field, Field::from_value)
            },
        )
    };
}

/// A field of the configuration that may have no value.
macro_rules! optional {
    ($name:literal, $field:ident, $kind:expr, $storage:expr) => {
        Row::new(
            $name,
            stringify!($field),
            $kind,
            $storage,
            |s| s.config.$field.as_ref().map(Field::to_value),
            |s, value| s.config.$field = value.map(Field::from_value),
        )
    };
}

macro_rules! rule {
    ($name:literal, $field:ident, $kind:expr) => {
        Row::new(
            $name,
            stringify!($field),
            $kind,
            Storage::Rule,
            |s| s.rules.$field.as_ref().map(Field::to_value),
            |s, value| s.rules.$field = Some(value.map(Field::from_value).unwrap_or_default()),
        )
    };
}

/// A rate, with its fields per hour and per day, and the method that reads both.
macro_rules! rate {
    ($name:literal, $hourly:ident, $daily:ident, $read:ident) => {
        Row {
            daily_field: Some(stringify!($daily)),
            ..Row::new(
                $name,
                stringify!($hourly),
                Kind::Rate,
                Storage::Rule,
                |s| s.rules.$read().map(Value::of_rate),
                |s, value| {
                    let per_day = value.and_then(|value| value.rate_per_day());
                    (s.rules.$hourly, s.rules.$daily) = rate_fields(per_day.unwrap_or(0));
                },
            )
        }
        .limit()
        .for_queues()
    };
}

/// A part of the backoff, with the functions that read and replace it.
macro_rules! backoff {
    ($name:literal, $kind:expr, $get:expr, $set:expr) => {
        Row::new(
            $name,
            "backoff",
            $kind,
            Storage::Backoff,
            |s| $get(&s.config.backoff).map(|part| part.to_value()),
            |s, value| {
                let replace = |value| $set(&s.config.backoff, Field::from_value(value));
                s.config.backoff = value.map(replace).unwrap_or_default();
            },
        )
        .for_queues()
    };
}

mod backoff;
mod subscription;
pub(super) mod task;
mod topic;
