//! The fields of a request that give a task's settings. They come from the table of those.

use millpond_protocol::rules::TaskRules;
use millpond_protocol::{ErrorCode, WireError};

use crate::grammar::kind::{Value, with_text};
use crate::grammar::read::not_valid;
use crate::json::request::Fields;
use crate::json::request::kinds::{Kind, Scalar, Text};
use crate::settings::task::{NONE, TASK_SETTINGS, TaskSetting, TaskSettingKind};

/// All the settings, as a worker states them.
pub(crate) struct StatedRules;
/// The settings that an operator may override. For a limit, null is the same as `none`.
pub(crate) struct Overrides;

impl Kind for StatedRules {
    type Value = TaskRules;

    fn read(&self, fields: &mut Fields, _: &str) -> Result<TaskRules, WireError> {
        let mut rules = TaskRules::new();
        for setting in TASK_SETTINGS {
            read(setting, fields, &mut rules)?;
        }
        Ok(rules)
    }
}

impl Kind for Overrides {
    type Value = TaskRules;

    fn read(&self, fields: &mut Fields, _: &str) -> Result<TaskRules, WireError> {
        let mut rules = TaskRules::new();
        for setting in TaskSetting::overridable() {
            if !setting.is_limit() {
                read(setting, fields, &mut rules)?;
                continue;
            }
            fields.respell(setting.name, |it| it.is_null().then(|| NONE.into()));
            fields.read(setting.name, |value| {
                let text = with_text(&value, str::parse::<String>);
                text.and_then(|text| setting.give(&mut rules, &text)).map_err(not_valid)
            })?;
        }
        Ok(rules)
    }
}

fn read(
    setting: &TaskSetting,
    fields: &mut Fields,
    rules: &mut TaskRules,
) -> Result<(), WireError> {
    let name = setting.name;
    let (min, max) = setting.range();
    let value = match setting.kind {
        TaskSettingKind::Count | TaskSettingKind::Limit => {
            fields.number(name, min..=max)?.map(Value::Number)
        }
        TaskSettingKind::Duration => fields.ms(name, max)?.map(Value::Number),
        TaskSettingKind::Codes => {
            let codes = fields.decode::<Vec<u32>>(name)?.filter(|it| !it.is_empty());
            codes.map(|codes| Value::Numbers(codes.into_iter().map(u64::from).collect()))
        }
        TaskSettingKind::Rate => {
            let text = Scalar(Text).read(fields, name)?;
            let given = text.map_or(Ok(()), |text| setting.give(rules, &text));
            return given.map_err(|text| WireError::new(ErrorCode::InvalidPolicy, text));
        }
    };
    if let Some(value) = value {
        (setting.set)(rules, value);
    }
    Ok(())
}
