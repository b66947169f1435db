//! Lists the keys of the configuration file by asking the types that read it, so that no list can miss a new setting.

use std::cell::Cell;
use std::iter::once;

use serde::de::value::{Error, MapDeserializer};
use serde::de::{DeserializeOwned, Deserializer, Error as _, IntoDeserializer, Visitor};

/// Returns the dotted keys that `T` accepts. A nested struct is a section, and anything else is one setting.
pub(super) fn of<T: DeserializeOwned>() -> Vec<String> {
    let mut keys = Vec::new();
    let mut pending = vec![Vec::new()];
    while let Some(path) = pending.pop() {
        let fields = Cell::new(None);
        // The probe has no values to give, so this always fails.
        let _ = T::deserialize(Probe { path: &path, fields: &fields });
        match fields.get() {
            Some(names) => pending.extend(names.iter().map(|name| [&path[..], &[*name]].concat())),
            None => keys.push(path.join(".")),
        }
    }
    keys
}

/// Leads a type's `Deserialize` along `path`, and notes the fields of the struct at its end, if there is one.
struct Probe<'a> {
    path: &'a [&'static str],
    fields: &'a Cell<Option<&'static [&'static str]>>,
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom("this is a setting"))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Some((&name, path)) = self.path.split_first() else {
            self.fields.set(Some(names));
            return Err(Error::custom("this is a section"));
        };
        let fields = self.fields;
        let entry = once((name, Probe { path, fields }));
        visitor.visit_map(MapDeserializer::<_, Error>::new(entry))
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct
        newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

impl IntoDeserializer<'_, Error> for Probe<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}
