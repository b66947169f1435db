//! Adapts the document to OpenAPI Generator with its default options.
//!
//! It gives an integer 32 bits unless the format is `int64`. In Go it puts all types, constructors and the values of all
//! enums into one namespace.

use serde_json::{Map, Value, json};

/// The new names of the schemas whose constructor in Go, such as `NewToken`, would have the name of a request's schema.
const RENAMED: [(&str, &str); 5] = [
    ("Header", "HeaderInfo"),
    ("Redrive", "RedriveInfo"),
    ("Schedule", "ScheduleInfo"),
    ("Subscription", "SubscriptionInfo"),
    ("Token", "TokenInfo"),
];

/// The enums that share a value with another, and the prefixes of their constants. The list is explicit, so that a new
/// enum renames no constant in a user's program.
const PREFIXED: [(&str, &str); 12] = [
    ("EditResult", "EDIT_RESULT"),
    ("MessageOutcome", "MESSAGE_OUTCOME"),
    ("MissedSlots", "MISSED_SLOTS"),
    ("NoticeKind", "NOTICE_KIND"),
    ("PartFilter", "PART_FILTER"),
    ("PartState", "PART_STATE"),
    ("PendingState", "PENDING_STATE"),
    ("RejectKind", "REJECT_KIND"),
    ("ScheduledJobState", "SCHEDULED_JOB_STATE"),
    ("Sort", "SORT"),
    ("SummaryState", "SUMMARY_STATE"),
    ("TaskProblemKind", "TASK_PROBLEM_KIND"),
];

const REFERENCE_PREFIX: &str = "#/components/schemas/";

pub(super) fn adapt(document: &mut Value) {
    let schemas = document["components"]["schemas"].as_object_mut().expect("they are an object");
    for (old, new) in RENAMED {
        let schema = schemas.remove(old).expect("a renamed schema exists");
        schemas.insert(new.to_owned(), schema);
    }
    for (name, prefix) in PREFIXED {
        let words = schemas[name]["enum"].as_array().expect("it is an enum");
        let constant = |word: &str| format!("{prefix}_{}", word.to_uppercase());
        let constants: Value = words.iter().filter_map(Value::as_str).map(constant).collect();
        schemas[name]["x-enum-varnames"] = constants;
    }
    adapt_schemas(document);
}

fn adapt_schemas(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(adapt_schemas),
        Value::Object(schema) => {
            schema.values_mut().for_each(adapt_schemas);
            rename_reference(schema);
            size_integer(schema);
        }
        _ => {}
    }
}

fn rename_reference(schema: &mut Map<String, Value>) {
    let name = schema.get("$ref").and_then(|it| it.as_str()?.strip_prefix(REFERENCE_PREFIX));
    if let Some((_, new)) = RENAMED.into_iter().find(|(old, _)| name == Some(*old)) {
        schema["$ref"] = format!("{REFERENCE_PREFIX}{new}").into();
    }
}

/// Gives the format `int64` to an integer that may not fit 32 bits with a sign.
fn size_integer(schema: &mut Map<String, Value>) {
    let types = match schema.get("type") {
        Some(Value::Array(types)) => types.clone(),
        one => Vec::from_iter(one.cloned()),
    };
    if !types.iter().any(|it| it == "integer") {
        return;
    }
    let format = schema.remove("format");
    let max = schema.get("maximum").and_then(Value::as_u64).unwrap_or(u64::MAX);
    if i32::try_from(max).is_ok() {
        return;
    }
    if format.is_some_and(|it| it == "uint64") {
        // The console reads such a number as text.
        schema.insert("x-may-exceed-float".to_owned(), true.into());
    }
    if types.iter().all(|it| it == "integer" || it == "null") {
        schema.insert("format".to_owned(), "int64".into());
        return;
    }
    // The generator ignores the format beside a list of types.
    let form = |name: Value| {
        if name == "integer" {
            json!({"type": name, "format": "int64"})
        } else {
            json!({"type": name})
        }
    };
    schema.remove("type");
    schema.insert("anyOf".to_owned(), types.into_iter().map(form).collect());
}
