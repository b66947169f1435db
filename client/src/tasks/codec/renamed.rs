//! Finds the name under which a type reads a field that it writes under another.
//!
//! With `rename(serialize = …)` and a default, serde skips the written field and uses the default. That looks the same as
//! `skip_deserializing`, except that some other name does set the field.

use std::cell::RefCell;
use std::collections::BTreeSet;

use serde::de::value::{MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, IntoDeserializer, Visitor};
use serde::{Deserializer, Serialize, forward_to_deserialize_any};
use serde_json::{Error, Value};

use super::pointer;

/// Returns the name that `T` reads for the field at `path`, whose value in `given` was not kept in `written`.
pub(super) fn name_to_read<T: Serialize + DeserializeOwned>(
    given: &Value,
    written: &Value,
    path: &[String],
) -> Option<String> {
    let (name, parents) = path.split_last()?;
    let field = pointer(path);
    let parent = pointer(parents);
    let has_written_value = |input: Value| {
        let again = serde_json::to_vec(&T::deserialize(input).ok()?).ok()?;
        let again: Value = serde_json::from_slice(&again).ok()?;
        Some(again.pointer(&field) == written.pointer(&field))
    };
    // A default such as the current time differs whatever the input is.
    has_written_value(given.clone()).filter(|is_stable| *is_stable)?;
    let names = RefCell::default();
    let _ = T::deserialize(FieldNames { value: given, names: &names });
    // Serde names no fields for a struct with `flatten`, or for a variant of an enum.
    let mut candidates =
        names.into_inner().into_iter().map(str::to_owned).chain([snake_case(name)]);
    let sets_field = |candidate: &str| {
        let mut moved = given.clone();
        let object = moved.pointer_mut(&parent)?.as_object_mut()?;
        let value = object.remove(name)?;
        let is_free = object.insert(candidate.to_owned(), value).is_none();
        Some(is_free && !has_written_value(moved)?)
    };
    candidates.find(|candidate| sets_field(candidate) == Some(true))
}

fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    let mut follows_lower_case = false;
    for letter in name.chars() {
        if letter.is_uppercase() && follows_lower_case {
            snake.push('_');
        }
        follows_lower_case = letter.is_lowercase() || letter.is_numeric();
        snake.push(if letter == '-' { '_' } else { letter.to_ascii_lowercase() });
    }
    snake
}

/// Reads a value, and collects the field names of the structs that it is asked for.
#[derive(Copy, Clone)]
struct FieldNames<'a> {
    value: &'a Value,
    names: &'a RefCell<BTreeSet<&'static str>>,
}

impl<'a> FieldNames<'a> {
    fn entries(self) -> MapDeserializer<'a, impl Iterator<Item = (&'a str, Self)>, Error> {
        let entries = self.value.as_object().into_iter().flatten();
        MapDeserializer::new(
            entries.map(move |(name, value)| (name.as_str(), Self { value, ..self })),
        )
    }
}

impl<'a> IntoDeserializer<'a, Error> for FieldNames<'a> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for FieldNames<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.value {
            Value::Object(_) => visitor.visit_map(self.entries()),
            Value::Array(items) => {
                let items = items.iter().map(|value| Self { value, ..self });
                visitor.visit_seq(SeqDeserializer::<_, Error>::new(items))
            }
            other => other.deserialize_any(visitor),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.names.borrow_mut().extend(fields.iter().copied());
        self.deserialize_any(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.value.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.value {
            Value::Object(_) => visitor.visit_enum(MapAccessDeserializer::new(self.entries())),
            other => other.deserialize_enum(name, variants, visitor),
        }
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf
        unit unit_struct seq tuple tuple_struct map identifier ignored_any
    }
}
