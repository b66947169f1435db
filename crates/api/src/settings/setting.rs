//! A row of the table, and the conversions between its [`Value`] and the field that stores it.

use millpond_protocol::filter::Filter;
use millpond_protocol::rules::TaskOrder;
use millpond_protocol::{Jitter, OnLimit, SubscriptionMode};
use serde_json::{Value as Json, json};

use super::kind::{Kind, Value};

/// One setting of the settings `S`.
pub struct Setting<S> {
    /// The key in a topic file, and the field of its written form over HTTP. With hyphens, it is the flag.
    pub name: &'static str,
    /// The field of its stored form in JSON, such as `lease_ms`.
    pub field: &'static str,
    pub kind: Kind,
    pub storage: Storage,
    /// The name in the console.
    pub label: &'static str,
    /// Whole sentences that suit every front end.
    pub help: &'static str,
    /// Describes what applies while the setting has no value.
    pub fallback: &'static str,
    /// Whether it can be chosen only at creation.
    pub is_fixed: bool,
    /// Whether a stream subscription has no use for it.
    pub is_for_queues: bool,
    /// Whether it is a limit, which a null removes over HTTP.
    pub is_limit: bool,
    /// For a rate, the field that holds it per day if it is not a whole number per hour.
    pub(super) daily_field: Option<&'static str>,
    pub(super) get: fn(&S) -> Option<Value>,
    /// Sets a value, or restores the default. A rule is then left at the value that removes it in an update.
    pub(super) set: fn(&mut S, Option<Value>),
}

/// Where a setting is stored.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Storage {
    /// A field of the configuration.
    Config,
    /// A limit in the configuration, which `none` or a null removes.
    Limit,
    /// A part of the configuration's backoff. Only the parts of the kind of backoff in use have a value.
    Backoff,
    /// A rule, which `none`, false, 0 or an empty value removes.
    Rule,
}

impl<S> Setting<S> {
    pub(super) const fn new(
        name: &'static str,
        field: &'static str,
        kind: Kind,
        storage: Storage,
        get: fn(&S) -> Option<Value>,
        set: fn(&mut S, Option<Value>),
    ) -> Self {
        Self {
            name,
            field,
            kind,
            storage,
            label: "",
            help: "",
            fallback: "none",
            is_fixed: false,
            is_for_queues: false,
            is_limit: matches!(storage, Storage::Limit),
            daily_field: None,
            get,
            set,
        }
    }

    pub(super) const fn text(mut self, label: &'static str, help: &'static str) -> Self {
        self.label = label;
        self.help = help;
        self
    }

    pub(super) const fn fallback(mut self, fallback: &'static str) -> Self {
        self.fallback = fallback;
        self
    }

    pub(super) const fn limit(mut self) -> Self {
        self.is_limit = true;
        self
    }

    pub(super) const fn fixed(mut self) -> Self {
        self.is_fixed = true;
        self
    }

    pub(super) const fn for_queues(mut self) -> Self {
        self.is_for_queues = true;
        self
    }

    /// Returns the name of its flag, without the leading hyphens.
    #[must_use]
    pub fn flag(&self) -> String {
        self.name.replace('_', "-")
    }

    /// Returns its value in `settings`, if it has one.
    pub fn value(&self, settings: &S) -> Option<Value> {
        (self.get)(settings)
    }

    /// Returns the written form of its value in `settings`, if it has one.
    pub fn written(&self, settings: &S) -> Option<Json> {
        self.value(settings).map(|value| self.kind.format(&value))
    }

    /// Returns whether the word `none` removes it.
    #[must_use]
    pub fn takes_none(&self) -> bool {
        matches!(self.storage, Storage::Limit | Storage::Rule)
            && (self.kind.number_max().is_some()
                || matches!(self.kind, Kind::Codes | Kind::Url | Kind::Filter))
    }

    /// Returns its default as people write it.
    #[must_use]
    pub fn default_text(&self) -> String
    where
        S: Default,
    {
        match (self.written(&S::default()), self.kind) {
            (Some(Json::String(text)), _) => text,
            (Some(other), _) => other.to_string(),
            (None, Kind::Flag) => "false".to_owned(),
            (None, Kind::Either([(word, _), _])) => (*word).to_owned(),
            (None, _) => self.fallback.to_owned(),
        }
    }
}

/// The type of a field that stores a setting.
pub(super) trait Field: Sized {
    fn to_value(&self) -> Value;

    /// Returns `None` for a value of another kind.
    fn try_from_value(value: Value) -> Option<Self>;

    fn from_value(value: Value) -> Self {
        Self::try_from_value(value).expect("a row's kind gives only values that its field can hold")
    }
}

macro_rules! plain_fields {
    ($($type:ty => $variant:ident),*) => {$(
        impl Field for $type {
            fn to_value(&self) -> Value {
                Value::$variant(self.to_owned())
            }

            fn try_from_value(value: Value) -> Option<Self> {
                match value {
                    Value::$variant(inner) => Some(inner),
                    _ => None,
                }
            }
        }
    )*};
}

plain_fields!(bool => Flag, u64 => Number, Vec<u64> => Numbers, String => Text, Filter => Filter);

macro_rules! choice_fields {
    ($($type:ty),*) => {$(
        impl Field for $type {
            fn to_value(&self) -> Value {
                Value::Text(json!(self).as_str().unwrap_or_default().to_owned())
            }

            fn try_from_value(value: Value) -> Option<Self> {
                serde_json::from_value(String::try_from_value(value)?.into()).ok()
            }
        }
    )*};
}

choice_fields!(Jitter, OnLimit, SubscriptionMode, TaskOrder);

impl Field for u32 {
    fn to_value(&self) -> Value {
        Value::Number((*self).into())
    }

    fn try_from_value(value: Value) -> Option<Self> {
        u64::try_from_value(value)?.try_into().ok()
    }
}

impl Field for Vec<u32> {
    fn to_value(&self) -> Value {
        Value::Numbers(self.iter().copied().map(u64::from).collect())
    }

    fn try_from_value(value: Value) -> Option<Self> {
        let numbers = Vec::<u64>::try_from_value(value)?.into_iter();
        numbers.map(|number| number.try_into().ok()).collect()
    }
}
