//! The schemas of a task's settings in requests and responses, which come from the table of those.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

use crate::grammar::schema::{nullable, number, with};
use crate::json::request::describe::{Object, Property};
use crate::json::request::kinds::{Duration, Scalar, Text};
use crate::json::request::tasks::rules::{Overrides, StatedRules};
use crate::json::tasks::status::RulesInForce;
use crate::settings::task::{NONE, TASK_SETTINGS, TaskSetting, TaskSettingKind};

impl Property for StatedRules {
    fn describe(&self, object: &mut Object<'_>, _: &str, _: &str) {
        TASK_SETTINGS.iter().for_each(|it| describe(it, object));
    }
}

impl Property for Overrides {
    fn describe(&self, object: &mut Object<'_>, _: &str, _: &str) {
        for setting in TaskSetting::overridable() {
            if setting.is_limit() {
                let about = format!("{} `none` or null removes the limit.", setting.help);
                let schema = json!({"type": ["string", "number"], "examples": [NONE]});
                object.add(setting.name, &about, schema);
            } else {
                describe(setting, object);
            }
        }
    }
}

impl JsonSchema for RulesInForce {
    fn schema_name() -> Cow<'static, str> {
        "TaskRules".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let mut properties = Map::new();
        let mut add = |name: &str, schema: Schema, about: &str| {
            let schema = with(schema.into(), json!({"description": about}));
            properties.insert(name.to_owned(), nullable(schema));
        };
        for &TaskSetting { name, field, kind, help, .. } in TASK_SETTINGS {
            match kind {
                TaskSettingKind::Count | TaskSettingKind::Limit => {
                    add(field, u32::json_schema(generator), help)
                }
                TaskSettingKind::Duration => add(field, u64::json_schema(generator), help),
                TaskSettingKind::Codes => add(field, Vec::<u32>::json_schema(generator), help),
                TaskSettingKind::Rate => {
                    add(name, String::json_schema(generator), help);
                    add(field, u64::json_schema(generator), "The same as a number.");
                }
            }
        }
        let required = Value::from_iter(properties.keys().cloned());
        schemars::json_schema!({"type": "object", "required": required, "properties": properties})
    }
}

fn describe(setting: &TaskSetting, object: &mut Object<'_>) {
    let field = setting.field;
    let help = setting.help;
    let (min, max) = setting.range();
    match setting.kind {
        TaskSettingKind::Count | TaskSettingKind::Limit => {
            object.add(field, help, number(min, max))
        }
        TaskSettingKind::Rate => Scalar(Text).describe(object, setting.name, help),
        TaskSettingKind::Duration => {
            Duration(max).describe(object, field, help);
            object.extend(field, number(min, max));
        }
        TaskSettingKind::Codes => {
            let list = json!({"type": "array", "items": number(min, max), "maxItems": 16});
            object.add(field, help, list);
        }
    }
}
