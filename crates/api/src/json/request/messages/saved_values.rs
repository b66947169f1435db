//! The field of an extension that saves values for its job.

use std::borrow::Cow;

use millpond_protocol::{WireError, call};

use super::reports::JsonText;
use crate::json::request::kinds::*;
use crate::json::request::text::quote_every_value;
use crate::json::request::{Fields, Request, Source, request};

request! {
    pub struct SaveField {
        /// Values that the job's later attempts get with their takes. They are stored durably, all or none, before the
        /// request's other settlements. A job has at most 1,000 names and 1 MiB of JSON.
        save: Vec<call::SavedValue> = NewValues;
    }

    pub struct NewSavedValue {
        /// It replaces the job's value of the same name. From 1 to 200 bytes.
        name: String = Required(Text);
        /// Any JSON value of at most 64 KiB, including null.
        value: String = Required(NullableJson);
        /// It is the result of a step. Under a new name, that restarts the job's clock for outages.
        step: bool = Flag;
    }
}

/// An array of [`NewSavedValue`].
pub(crate) struct NewValues;

impl Kind for NewValues {
    type Value = Vec<call::SavedValue>;

    fn read(&self, fields: &mut Fields, name: &str) -> Result<Self::Value, WireError> {
        let items = fields.read_unread(name, |value| {
            let items = value.into_items();
            items.ok_or_else(|| "must be an array of objects".to_owned())
        })?;
        let read = |(index, item)| {
            let given = NewSavedValue::read_all(Fields::of_unread(item, Source::Item(index))?)?;
            let mut value = call::SavedValue::new(given.name, given.value);
            value.is_step = given.step;
            Ok(value)
        };
        let values = items.unwrap_or_default().enumerate().map(read);
        let values: Result<_, WireError> = values.collect();
        values.map_err(|error| fields.invalid(name, format!("is invalid: {error}")))
    }
}

/// Like [`JsonText`], but a null is a value. The body must have passed through [`quote_saved_values`].
pub(crate) struct NullableJson;

impl Kind for NullableJson {
    type Value = Option<String>;

    fn read(&self, fields: &mut Fields, name: &str) -> Result<Self::Value, WireError> {
        let null = fields.has(name).then(|| "null".to_owned());
        Ok(JsonText.read(fields, name)?.or(null))
    }
}

/// Turns the values to save, which are in the objects at `depth`, into strings that hold their JSON text.
#[must_use]
pub fn quote_saved_values(text: &[u8], depth: usize) -> Cow<'_, [u8]> {
    quote_every_value(text, &["value"], depth)
}
