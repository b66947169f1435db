//! The traits with which requests and their fields describe themselves, and the object that collects their schemas.
//! It knows no particular request or kind.

use schemars::SchemaGenerator;
use serde_json::{Map, Value, json};

use super::fields::Kind;
use crate::grammar::schema::{nullable, with};

/// A request that `request!` has declared.
pub(crate) trait Described {
    const NAME: &str;
    const ABOUT: &str;

    fn describe(object: &mut Object<'_>);
}

/// A kind of field that can describe itself.
pub(crate) trait Property {
    /// Adds the field in each of its spellings.
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str);
}

/// The fields of a body, or the parameters of a query string.
pub(crate) struct Object<'a> {
    pub generator: &'a mut SchemaGenerator,
    pub is_query: bool,
    pub properties: Vec<(String, Value)>,
    pub required: Vec<String>,
    /// Further keywords of the object's schema.
    pub keywords: Value,
}

impl<'a> Object<'a> {
    pub(crate) fn of<T: Described>(
        generator: &'a mut SchemaGenerator,
        is_query: bool,
        omitted: &[&str],
    ) -> Self {
        let mut object = Self {
            generator,
            is_query,
            properties: Vec::new(),
            required: Vec::new(),
            keywords: json!({}),
        };
        T::describe(&mut object);
        object.properties.retain(|(name, _)| !omitted.contains(&name.as_str()));
        object
    }

    pub(crate) fn field<T, K: Kind<Value = T> + Property>(
        &mut self,
        name: &str,
        about: &str,
        kind: &K,
    ) {
        kind.describe(self, name, about.trim());
    }

    /// Adds keywords to the schema of a field. A null removes one.
    pub(crate) fn extend(&mut self, name: &str, keywords: Value) {
        let schema = self.property(name);
        *schema = with(schema.take(), keywords);
    }

    pub(crate) fn add(&mut self, name: &str, about: &str, mut schema: Value) {
        if !about.is_empty() {
            schema["description"] = about.into();
        }
        self.properties.push((name.to_owned(), schema));
    }

    pub(crate) fn property(&mut self, name: &str) -> &mut Value {
        let found = self.properties.iter_mut().find(|(own, _)| own == name);
        &mut found.expect("the field's kind has added it").1
    }

    pub(crate) fn into_schema(self, about: &str) -> Value {
        let mut schema = json!({"type": "object", "additionalProperties": false});
        if !about.is_empty() {
            schema["description"] = about.trim().into();
        }
        if !self.required.is_empty() {
            schema["required"] = self.required.into();
        }
        schema = with(schema, self.keywords);
        let required = schema["required"].as_array().cloned().unwrap_or_default();
        let property = |(name, one): (String, Value)| {
            if required.contains(&json!(name)) { (name, one) } else { (name, nullable(one)) }
        };
        schema["properties"] =
            self.properties.into_iter().map(property).collect::<Map<_, _>>().into();
        schema
    }
}
