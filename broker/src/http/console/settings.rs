//! The script that gives the console the table of settings. `assets/lib/settings-table.d.ts` declares its types.

use std::sync::LazyLock;

use millpond_api::settings::{
    Kind, Setting, Settings, Storage, SubscriptionSettings, TaskSetting, TaskSettingKind,
    TopicSettings,
};
use serde_json::{Value, json};

pub(super) const NAME: &str = "lib/settings-table.js";

pub(super) static SCRIPT: LazyLock<String> = LazyLock::new(|| {
    let topic: Value = TopicSettings::TABLE.iter().map(row).collect();
    let subscription: Value = SubscriptionSettings::TABLE.iter().map(row).collect();
    let task: Value = TaskSetting::overridable().map(task_row).collect();
    format!(
        "export const TOPIC = {topic};\nexport const SUBSCRIPTION = {subscription};\nexport const TASK = {task};\n"
    )
});

fn row<S: Settings>(setting: &Setting<S>) -> Value {
    let kind = match setting.kind {
        Kind::Text | Kind::Url => "text",
        Kind::Topic => "topic",
        Kind::Flag => "flag",
        Kind::Count | Kind::LargeCount | Kind::Codes | Kind::Multiplier => "number",
        Kind::Duration | Kind::Durations => "duration",
        Kind::Size => "size",
        Kind::Rate => "rate",
        Kind::Choice(_) | Kind::Either(_) => "choice",
        Kind::Filter => "filter",
    };
    json!({
        "name": setting.name,
        "field": setting.field,
        "group": if setting.storage == Storage::Rule { "rules" } else { "config" },
        "kind": kind,
        "label": setting.label,
        "byDefault": setting.default_text(),
        "words": setting.kind.words(),
        "takesNone": setting.takes_none(),
        "isFixed": setting.is_fixed,
        "isForQueues": setting.is_for_queues,
    })
}

fn task_row(setting: &TaskSetting) -> Value {
    let kind = match setting.kind {
        TaskSettingKind::Count | TaskSettingKind::Limit | TaskSettingKind::Codes => "number",
        TaskSettingKind::Duration => "duration",
        TaskSettingKind::Rate => "rate",
    };
    json!({
        "name": setting.name,
        "field": setting.field,
        "kind": kind,
        "label": setting.label,
        "takesNone": setting.is_limit(),
        "help": setting.help.replace('`', ""),
        "overriddenAs": setting.overridden_as(),
    })
}
