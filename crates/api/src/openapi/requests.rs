//! The schemas of request bodies and query parameters, from the kinds of their fields.

use millpond_protocol::filter::FILTER_CONDITIONS_MAX;
use millpond_protocol::limits::SAVED_VALUES_MAX;
use schemars::SchemaGenerator;
use serde_json::{Value, json};

use crate::grammar::kind::Kind as Basic;
use crate::grammar::schema::{choice, number, with};
use crate::json::request::admin::declare::{Declarations, DeclaringWorker};
use crate::json::request::describe::{Described, Object, Property};
use crate::json::request::kinds::*;
use crate::json::request::messages::groups::{After, Output, Parts, Wait};
use crate::json::request::messages::reports::{JsonText, ProgressField, ResultFields, StackField};
use crate::json::request::messages::saved_values::{
    NewSavedValue, NewValues, NullableJson, SaveField,
};
use crate::json::request::tasks::counts::MissingHandler;
use crate::json::request::tasks::registration::{RegisterWorker, StatedTask, StatedTasks};
use crate::json::request::tasks::worker::{Settlements, SubscriptionName};
use crate::json::request::{BATCH_MAX, Extend, Nack, NewHeader, Reject, Release};
use crate::json::{Named, Word};

/// Returns the schema of a body.
pub(super) fn schema<T: Described>(generator: &mut SchemaGenerator, omitted: &[&str]) -> Value {
    Object::of::<T>(generator, false, omitted).into_schema(T::ABOUT)
}

/// Returns the parameters of a query string.
pub(super) fn parameters<T: Described>(
    generator: &mut SchemaGenerator,
    omitted: &[&str],
) -> Vec<Value> {
    let parameter = |(name, mut schema): (String, Value)| {
        let about = schema.as_object_mut().and_then(|all| all.remove("description"));
        json!({"name": name, "in": "query", "description": about, "schema": schema})
    };
    let object = Object::of::<T>(generator, true, omitted);
    object.properties.into_iter().map(parameter).collect()
}

/// Adds a schema to the document's components, and returns a reference to it.
pub(super) fn define(generator: &mut SchemaGenerator, name: &str, schema: Value) -> Value {
    let previous = generator.definitions_mut().insert(name.to_owned(), schema.clone());
    assert!(previous.is_none_or(|previous| previous == schema), "two schemas are named {name}");
    json!({"$ref": format!("#/components/schemas/{name}")})
}

/// Returns a reference to the schema of a body.
pub(super) fn reference<T: Described>(generator: &mut SchemaGenerator) -> Value {
    let schema = schema::<T>(generator, &[]);
    define(generator, T::NAME, schema)
}

/// Returns a reference to the schema of a settlement for the subscription in the path.
pub(super) fn settlement(generator: &mut SchemaGenerator) -> Value {
    settlement_forms(
        generator,
        ("", |object| {
            let about = "Names the sender of the whole request. Default: the name of the take.";
            object.field("consumer", about, &ConsumerName);
        }),
    )
}

impl Property for Settlements {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        let items = settlement_forms(object.generator, ("Worker", SubscriptionName::describe));
        object.add(name, about, json!({"type": "array", "items": items, "maxItems": BATCH_MAX}));
    }
}

impl Property for StatedTasks {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        let items = reference::<StatedTask>(object.generator);
        let list = json!({"type": "array", "items": items, "maxItems": BATCH_MAX});
        object.add(name, about, list);
    }
}

impl Property for Wait {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        let after = reference::<After>(object.generator);
        object.add(name, about, after);
    }
}

impl Property for Parts {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        // A part has the schema that this field is within, and describing that again would never end.
        let items = json!({"$ref": format!("#/components/schemas/{}", Output::NAME)});
        let list = json!({"type": "array", "items": items, "maxItems": BATCH_MAX - 1});
        object.add(name, about, list);
        object.required.push(name.to_owned());
    }
}

impl Property for DeclaringWorker {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        let mut schema = schema::<RegisterWorker>(object.generator, &[]);
        schema["description"] =
            "A registration. It needs `subscriptions` unless the declaration has a `digest`."
                .into();
        schema["required"] = json!(["worker"]);
        let schema = define(object.generator, "DeclaringWorker", schema);
        object.add(name, about, schema);
    }
}

impl Property for Declarations {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        let (title, mut item, names): (_, _, &[&str]) = match self {
            Self::Topics => ("DeclaredTopic", super::settings::topic(), &["topic"]),
            Self::Subscriptions => (
                "DeclaredSubscription",
                super::settings::subscription(),
                &["topic", "subscription"],
            ),
            Self::Schedules => {
                let item = schema::<crate::json::request::ScheduleSettings>(object.generator, &[]);
                ("DeclaredSchedule", item, &["topic", "name"])
            }
        };
        for name in names {
            item["properties"][name] = json!({"type": "string", "minLength": 1, "maxLength": millpond_protocol::limits::NAME_BYTES_MAX});
        }
        item["required"] = json!(names);
        let items = define(object.generator, title, item);
        object.add(name, about, json!({"type": "array", "items": items, "maxItems": BATCH_MAX}));
    }
}

/// The prefix of the names of a settlement's schemas, and a function that adds the fields that they share.
type Family = (&'static str, fn(&mut Object<'_>));

/// Returns a reference to the schema of a settlement, which has one form for each outcome.
fn settlement_forms(generator: &mut SchemaGenerator, family: Family) -> Value {
    struct Ack;
    impl Described for Ack {
        const NAME: &str = "Ack";
        const ABOUT: &str = "The message is finished.";

        fn describe(_: &mut Object<'_>) {}
    }
    struct GiveBack;
    impl Described for GiveBack {
        const NAME: &str = "GiveBack";
        const ABOUT: &str =
            "The message was never started. It returns at once, and the delivery is not counted.";

        fn describe(_: &mut Object<'_>) {}
    }
    fn form<T: Described>(
        generator: &mut SchemaGenerator,
        (prefix, shared): Family,
        outcome: &str,
    ) -> Value {
        let mut object = Object::of::<T>(generator, false, &[]);
        object.field("receipt", "", &Required(Text));
        shared(&mut object);
        match outcome {
            "ack" => ResultFields::describe(&mut object),
            "nack" | "reject" => StackField::describe(&mut object),
            "extend" => {
                ProgressField::describe(&mut object);
                SaveField::describe(&mut object);
            }
            _ => {}
        }
        if (prefix, outcome) == ("Worker", "release") {
            MissingHandler::describe(&mut object);
        }
        object.add("outcome", "", json!({"type": "string", "const": outcome}));
        object.required.push("outcome".to_owned());
        let schema = object.into_schema(T::ABOUT);
        define(generator, &format!("{prefix}{}", T::NAME), schema)
    }
    let forms = [
        form::<Ack>(generator, family, "ack"),
        form::<Nack>(generator, family, "nack"),
        form::<Reject>(generator, family, "reject"),
        form::<Release>(generator, family, "release"),
        form::<Extend>(generator, family, "extend"),
        form::<GiveBack>(generator, family, "give_back"),
    ];
    define(generator, &format!("{}Settlement", family.0), json!({"oneOf": forms}))
}

impl Property for JsonText {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        object.add(name, about, json!({}));
    }
}

impl Property for NullableJson {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        JsonText.describe(object, name, about);
    }
}

impl Property for NewValues {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        let items = reference::<NewSavedValue>(object.generator);
        let list = json!({"type": "array", "items": items, "maxItems": SAVED_VALUES_MAX});
        object.add(name, about, list);
    }
}

impl<K: Property> Property for Required<K> {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        self.0.describe(object, name, about);
        object.required.push(name.to_owned());
    }
}

impl<K: Property, T: Copy + Into<u64>> Property for Or<K, T> {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        let default: u64 = self.1.into();
        // In a query, a duration has another name, and is text.
        if object.is_query && without_ms(name) == name {
            self.0.describe(object, name, about);
            object.property(name)["default"] = default.into();
        } else {
            // Generators make a field with the keyword `default` mandatory, or send it beside its other spelling.
            self.0.describe(object, name, &format!("{about} Default: {default}."));
        }
    }
}

impl<K: Property> Property for Scalar<K> {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        self.0.describe(object, name, about);
        if !object.is_query {
            object.extend(name, json!({"type": ["string", "integer", "boolean"]}));
        }
    }
}

impl<K: Property> Property for Quotable<K> {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        self.0.describe(object, name, about);
        if !object.is_query {
            object.extend(name, json!({"type": ["integer", "string"], "pattern": "^[+]?[0-9]+$"}));
        }
    }
}

impl Property for Conditions {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        let schema = if object.is_query {
            Basic::Filter.stored_schema()
        } else {
            Basic::Filter.written_schema()
        };
        let keywords = json!({"maxItems": FILTER_CONDITIONS_MAX, "examples": null});
        object.add(name, about, with(schema, keywords));
    }
}

impl<T: Described> Property for Inline<T> {
    fn describe(&self, object: &mut Object<'_>, _: &str, _: &str) {
        T::describe(object);
    }
}

impl<T: Named> Property for OneOf<T> {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        let schema = if self.0 == T::VARIANTS {
            object.generator.subschema_for::<Word<T>>().to_value()
        } else {
            choice(self.0.iter().map(|variant| variant.name()))
        };
        object.add(name, about, schema);
    }
}

impl Property for Duration {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        let example = |kind: Basic| with(kind.written_schema(), json!({"examples": ["20s"]}));
        if object.is_query {
            return object.add(without_ms(name), about, example(Basic::Text));
        }
        let like = format!("Like {name}, with a unit.");
        object.add(without_ms(name), &like, example(Basic::Duration));
        object.add(name, about, number(0, self.0));
    }
}

impl Property for PerSecond {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        let written = json!({"type": "string", "examples": ["100/s"]});
        object.add(without_per_s(name), &format!("Like {name}, with a unit."), written);
        Count(1, u32::MAX).describe(object, name, about);
    }
}

impl Property for PerHour {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        PerSecond.describe(object, &format!("{name}_per_s"), about);
    }
}

impl Property for Lease {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        Duration(LEASE_MS_MAX).describe(object, name, about);
        object.property(name)["minimum"] = 1.into();
    }
}

impl Property for Data {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        Text.describe(object, name, about);
        if !object.is_query {
            let encoded = json!({"type": "string", "contentEncoding": "base64"});
            object.add(&format!("{name}_base64"), "", encoded);
        }
    }
}

impl Property for Headers {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        let names =
            "Names must not start with `mp-`. A name that ends in `_base64` has a value in base64.";
        let value = json!({"type": ["string", "integer", "boolean", "null"]});
        let map = json!({"type": "object", "additionalProperties": value, "maxProperties": self.0});
        object.add(name, &format!("{about} {names}"), map);
        let list = json!({"type": "array", "items": reference::<NewHeader>(object.generator), "maxItems": self.0});
        object.add("header_list", "Replaces `headers`, and may repeat a name.", list);
    }
}

impl<T: Described> Property for Items<T> {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        let items = reference::<T>(object.generator);
        object.add(name, about, json!({"type": "array", "items": items, "maxItems": self.0}));
        object.required.push(name.to_owned());
    }
}

impl<T: Described> Property for InPlace<T> {
    fn describe(&self, object: &mut Object<'_>, name: &str, about: &str) {
        self.0.describe(object, name, about);
    }
}
