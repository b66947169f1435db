//! A builder for the document's paths and operations.

use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Map, Value, json};

use super::requests;
use crate::json::request::describe::{Described, Object};

/// The operations described so far.
pub(super) struct Paths<'a> {
    generator: &'a mut SchemaGenerator,
    items: Map<String, Value>,
    /// The tag of the operations that follow.
    pub tag: &'static str,
}

pub(super) struct Operation<'a> {
    generator: &'a mut SchemaGenerator,
    object: &'a mut Value,
}

impl<'a> Paths<'a> {
    pub(super) fn new(generator: &'a mut SchemaGenerator) -> Self {
        Self { generator, items: Map::new(), tag: "" }
    }

    /// Adds an operation. `path` is below `/v1`.
    pub(super) fn add(
        &mut self,
        id: &str,
        method: &str,
        path: &str,
        summary: &str,
    ) -> Operation<'_> {
        let item = self.items.entry(format!("/v1{path}")).or_insert(json!({}));
        let names =
            path.split('/').filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'));
        let parameters: Vec<_> =
            names.map(|name| json!({"$ref": format!("#/components/parameters/{name}")})).collect();
        if !parameters.is_empty() {
            item["parameters"] = parameters.into();
        }
        let object = &mut item[method.to_lowercase()];
        assert!(object.is_null(), "{method} {path} is described twice");
        let error = json!({"$ref": "#/components/responses/Error"});
        *object = json!({
            "operationId": id,
            "tags": [self.tag],
            "summary": summary,
            "responses": {"4XX": error, "5XX": error},
        });
        Operation { generator: self.generator, object }
    }

    pub(super) fn finish(self) -> Map<String, Value> {
        self.items
    }
}

impl Operation<'_> {
    pub(super) fn about(self, text: &str) -> Self {
        self.set("description", text.into())
    }

    /// Sets a field of the operation as it is.
    pub(super) fn set(self, name: &str, value: Value) -> Self {
        self.object[name] = value;
        self
    }

    pub(super) fn query<T: Described>(self) -> Self {
        self.query_without::<T>(&[])
    }

    /// Adds the parameters of `T`, except those that do not apply to this route.
    pub(super) fn query_without<T: Described>(self, omitted: &[&str]) -> Self {
        let parameters = requests::parameters::<T>(self.generator, omitted);
        parameters.into_iter().fold(self, Self::parameter)
    }

    pub(super) fn parameter(self, parameter: Value) -> Self {
        match &mut self.object["parameters"] {
            Value::Array(parameters) => parameters.push(parameter),
            none => *none = json!([parameter]),
        }
        self
    }

    pub(super) fn body<T: Described>(self) -> Self {
        self.body_without::<T>(T::NAME, &[])
    }

    /// Sets the body to `T` under another name, without the fields that do not apply to this route.
    pub(super) fn body_without<T: Described>(self, name: &str, omitted: &[&str]) -> Self {
        let schema = requests::schema::<T>(self.generator, omitted);
        self.named_body(name, schema)
    }

    /// Like [`Self::body_without`], for a route that needs a field which is optional in `T`.
    pub(super) fn required_body<T: Described>(
        self,
        name: &str,
        required: &str,
        omitted: &[&str],
    ) -> Self {
        let mut object = Object::of::<T>(self.generator, false, omitted);
        object.required.push(required.to_owned());
        // The examples of `T` lack the field.
        object.keywords = json!({});
        let schema = object.into_schema(T::ABOUT);
        self.named_body(name, schema)
    }

    /// Sets the body to an object with this schema. It may be left out if it has no required field.
    pub(super) fn named_body(self, name: &str, schema: Value) -> Self {
        let is_required = schema.get("required").is_some();
        let reference = requests::define(self.generator, name, schema);
        self.set("requestBody", json!({"required": is_required, "content": content(reference)}))
    }

    /// Sets the body to an array of at least `min` items.
    pub(super) fn batch(self, min: u32, item: fn(&mut SchemaGenerator) -> Value) -> Self {
        let items = item(self.generator);
        let max = crate::json::request::BATCH_MAX;
        let schema = json!({"type": "array", "items": items, "minItems": min, "maxItems": max});
        self.set("requestBody", json!({"required": true, "content": content(schema)}))
    }

    pub(super) fn ok<T: JsonSchema>(self) -> Self {
        self.response::<T>(200, "Success.")
    }

    pub(super) fn response<T: JsonSchema>(self, status: u16, about: &str) -> Self {
        let schema = self.generator.subschema_for::<T>().to_value();
        self.raw_response(status, about, content(schema))
    }

    pub(super) fn raw_response(self, status: u16, about: &str, content: Value) -> Self {
        self.object["responses"][status.to_string()] =
            json!({"description": about, "content": content});
        self
    }

    /// Describes the responses to a PUT that may find its object.
    pub(super) fn created<T: JsonSchema>(self) -> Self {
        self.about("Fails with 409 if it exists with other settings.")
            .response::<T>(201, "Created.")
            .response::<T>(200, "It already existed with these settings.")
    }

    /// Adds the `Link` header to the successful response.
    pub(super) fn paged(self) -> Self {
        let about = "`<?QUERY>; rel=\"next\"` if more follow. The page may then be short or empty.";
        self.object["responses"]["200"]["headers"] =
            json!({"Link": {"description": about, "schema": {"type": "string"}}});
        self
    }
}

fn content(schema: Value) -> Value {
    json!({"application/json": {"schema": schema}})
}
