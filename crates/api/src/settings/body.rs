//! Reads a change from the body of an HTTP request.
//!
//! Each setting is accepted in its written form under its name (`"lease": "1m"`), or in its stored form under its field
//! (`"lease_ms": 60000`). A null counts as absent, except that it removes a limit.

use millpond_protocol::limits::DELAY_MS_MAX;
use millpond_protocol::name::check_topic;
use millpond_protocol::policy::SubscriptionPatch;
use millpond_protocol::rules::{SubscriptionRules, rate_fields};
use serde_json::{Map, Value as Json};

use super::kind::{Kind, Value, waits};
use super::{Change, Edit, Setting, Settings, Storage, SubscriptionChange};
use crate::grammar::read::{self, not_valid, together_with};

/// A field with an invalid value. `problem` continues a sentence that starts with the field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the field {field:?} {problem}")]
pub struct FieldError {
    pub field: &'static str,
    pub problem: String,
}

impl<S: Settings> Change<S> {
    /// Takes the fields that are settings out of `body`. The caller refuses any that it does not know among the rest.
    pub fn from_body(body: &mut Map<String, Json>) -> Result<Self, FieldError> {
        let mut change = Self::default();
        for setting in S::TABLE {
            change.take(setting, body)?;
            if let Some(field) = setting.daily_field
                && let Some(json) = body.remove(field)
            {
                let given = change.give_daily(setting, &json);
                given.map_err(|problem| FieldError { field, problem })?;
            }
        }
        if S::TABLE.iter().any(|setting| setting.field == BACKOFF)
            && let Some(backoff) = body.remove(BACKOFF).filter(|json| !json.is_null())
        {
            change
                .give_backoff(&backoff)
                .map_err(|problem| FieldError { field: BACKOFF, problem })?;
        }
        Ok(change)
    }

    fn take(
        &mut self,
        setting: &Setting<S>,
        body: &mut Map<String, Json>,
    ) -> Result<(), FieldError> {
        let name = setting.name;
        let field = setting.field;
        let written = body.remove(name);
        let stored = match setting.storage {
            Storage::Backoff => None,
            _ => body.remove(field),
        };
        if setting.is_limit && (written.is_some() || stored.is_some()) {
            self.clear(setting);
        }
        let error = |field, problem| FieldError { field, problem };
        match [written, stored].map(|json| json.filter(|json| !json.is_null())) {
            [None, None] => Ok(()),
            [Some(_), Some(_)] => Err(error(name, together_with(field))),
            [Some(json), None] => {
                self.give_written(setting, &json).map_err(|problem| error(name, problem))
            }
            [None, Some(json)] => {
                self.give_stored(setting, &json).map_err(|problem| error(field, problem))
            }
        }?;
        let problem =
            self.edit(name).and_then(Edit::value).and_then(|value| malformed(setting, value));
        problem.map_or(Ok(()), |problem| Err(error(name, problem)))
    }

    /// Reads a rate per day. The rate per hour may be beside it only as the broker reports it.
    fn give_daily(&mut self, setting: &Setting<S>, json: &Json) -> Result<(), String> {
        let other = self.edit(setting.name).and_then(Edit::value).cloned();
        if json.is_null() {
            self.put(setting, other);
            return Ok(());
        }
        let per_day = read::number(json, 0..=u64::MAX)?;
        if other.is_some() && other != rate_fields(per_day).0.map(Value::Number) {
            return Err(together_with(setting.field));
        }
        self.put(setting, Some(Value::of_rate(per_day)));
        Ok(())
    }

    fn give_written(&mut self, setting: &Setting<S>, json: &Json) -> Result<(), String> {
        let ms_name = (setting.storage != Storage::Backoff).then_some(setting.field);
        let value = match setting.kind {
            Kind::Duration if !json.is_string() => Value::Number(read::duration(json, ms_name)?),
            Kind::Topic | Kind::Url if !json.is_string() => Value::Text(read::text(json.clone())?),
            Kind::Count | Kind::LargeCount | Kind::Size if json.is_number() => {
                return self.give_stored(setting, json);
            }
            Kind::Durations | Kind::Codes if json.is_number() => {
                return Err("must be a list".to_owned());
            }
            _ => return self.give(setting, json).map_err(not_valid),
        };
        self.put(setting, Some(value));
        Ok(())
    }

    fn give_stored(&mut self, setting: &Setting<S>, json: &Json) -> Result<(), String> {
        let value = match (setting.kind, setting.kind.number_max()) {
            (_, Some(max)) => Value::Number(read::number(json, 0..=max)?),
            (Kind::Either(_), _) => Value::Flag(read::flag(json)?),
            (Kind::Url, _) => return self.give_written(setting, json),
            _ if json.is_array() => return self.give_written(setting, json),
            _ => return Err("must be an array".to_owned()),
        };
        self.put(setting, Some(value));
        Ok(())
    }

    /// Reads a whole backoff: the object that the broker reports, a fixed wait, or a list of waits.
    fn give_backoff(&mut self, json: &Json) -> Result<(), String> {
        if let Some(part) = self.backoff_parts().first() {
            return Err(together_with(part));
        }
        let row = |name: &str| S::setting(name).expect("the table has every part of a backoff");
        if json.is_string() || json.is_array() {
            let is_list = json.is_array() || waits(json).len() > 1;
            let name = if is_list { "backoff_list" } else { "backoff_fixed" };
            return self.give_written(row(name), json);
        }
        let patch = SubscriptionPatch {
            backoff: Some(read::as_reported(json)?),
            ..SubscriptionPatch::default()
        };
        for (part, edit) in SubscriptionChange::of_update(&patch, SubscriptionRules::new()).edits()
        {
            self.put(row(part.name), edit.value().cloned());
        }
        Ok(())
    }
}

/// Describes a value that the HTTP API has always refused as malformed. The resolver would refuse it with another code.
fn malformed<S>(setting: &Setting<S>, value: &Value) -> Option<String> {
    match (setting.kind, value) {
        (Kind::Count | Kind::LargeCount | Kind::Size, Value::Number(number)) => {
            read::number(&(*number).into(), 1..=u64::MAX).err()
        }
        (Kind::Topic, Value::Text(name)) => check_topic(name).err().map(not_valid),
        (Kind::Duration, Value::Number(ms))
            if *ms > DELAY_MS_MAX
                && ["idempotency_window", "unique_max"].contains(&setting.name) =>
        {
            Some("is longer than the limit of 30d".to_owned())
        }
        _ => None,
    }
}

const BACKOFF: &str = "backoff";
