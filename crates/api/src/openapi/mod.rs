//! Generates the OpenAPI document from the types in [`crate::json`] and the table of settings.
//!
//! The broker serves a checked-in copy, which `.ci/generated` compares with [`document`]. Ordinary builds therefore
//! compile neither this module nor schemars.

mod operation;
mod portable;
mod requests;
mod routes;
mod settings;
mod task_rules;
mod values;

use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use self::operation::Paths;
use crate::json::{Content, Error};

/// Returns the OpenAPI 3.1 document of the HTTP API.
#[must_use]
pub fn document() -> Value {
    let mut settings = SchemaSettings::draft2020_12().for_serialize();
    settings.definitions_path = "/components/schemas".into();
    let mut generator = settings.into_generator();
    let mut paths = Paths::new(&mut generator);
    routes::describe(&mut paths);
    let paths = paths.finish();

    // Messages include its fields, so nothing refers to it. It lets a client handle all of them with one function.
    generator.subschema_for::<Content>();
    let error = json!({
        "description": "429 and 503 can be repeated. After 504 the request may or may not have taken effect.",
        "headers": {"Retry-After": {"description": "Seconds, with 429 and 503.", "schema": {"type": "integer"}}},
        "content": {"application/json": {"schema": generator.subschema_for::<Error>()}},
    });
    let mut schemas = generator.take_definitions(true);
    schemas.insert("Backoff".to_owned(), crate::settings::schema::backoff());
    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Millpond HTTP API",
            "version": "1",
            "description": "A durable message queue. Responses may gain fields. Requests with unknown fields or \
                            parameters are refused.",
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "security": [{"token": []}, {}],
        "paths": paths,
        "components": {
            "securitySchemes": {"token": {
                "type": "http",
                "scheme": "bearer",
                "description": "An API token. By default, a broker on loopback needs none from its own user and root.",
            }},
            "parameters": path_parameters(),
            "responses": {"Error": error},
            "schemas": schemas,
        },
    });
    join_lines(&mut document);
    portable::adapt(&mut document);
    document
}

#[rustfmt::skip]
fn path_parameters() -> Map<String, Value> {
    let name = || json!({"type": "string", "pattern": "^[A-Za-z0-9._-]{1,200}$"});
    let number = || json!({"type": "integer", "minimum": 0});
    let undotted = json!({"type": "string", "pattern": "^[A-Za-z0-9_-]{1,200}$"});
    let text = json!({"type": "string", "minLength": 1});
    let parameters = [
        ("topic", name(), json!("orders"), "The topic's name."),
        ("subscription", undotted, json!("billing"), "The subscription's name."),
        ("offset", number(), json!(0), "The message's offset."),
        ("job", number(), json!(1), "The bulk action's number."),
        ("token", name(), json!("worker"), "The token's name."),
        ("schedule", name(), json!("report"), "The schedule's name."),
        ("member", text, json!("127.0.0.1:7410"), "The member's ID, client address or peer address."),
    ];
    let parameter = |(name, schema, example, about): (&str, Value, Value, &str)| (
        name.to_owned(),
        json!({"name": name, "in": "path", "required": true, "schema": schema, "example": example, "description": about}),
    );
    parameters.into_iter().map(parameter).collect()
}

/// Removes the line breaks that descriptions inherit from doc comments.
fn join_lines(value: &mut Value) {
    match value {
        Value::String(text) => *text = text.replace('\n', " "),
        Value::Array(items) => items.iter_mut().for_each(join_lines),
        Value::Object(fields) => fields.values_mut().for_each(join_lines),
        _ => {}
    }
}
