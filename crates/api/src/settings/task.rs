//! A row of the table of a task's settings, and the forms in which people write and read its value.

use millpond_parse::{count, duration, rate};
use millpond_protocol::rules::TaskRules;
use serde_json::Value as Json;

use super::kind::{Kind, Value, spells};
pub use super::table::task::TASK_SETTINGS;

/// The word that lifts a limit.
pub(crate) const NONE: &str = "none";

/// One setting of a task.
#[derive(Debug)]
pub struct TaskSetting {
    /// The field of its written form over HTTP. With hyphens, it is the flag.
    pub name: &'static str,
    /// The field of [`TaskRules`], and of its stored form in JSON.
    pub field: &'static str,
    pub kind: TaskSettingKind,
    /// The name in the console.
    pub label: &'static str,
    /// Whole sentences that suit every front end.
    pub help: &'static str,
    pub(crate) get: fn(&TaskRules) -> Option<Value>,
    pub(crate) set: fn(&mut TaskRules, Value),
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum TaskSettingKind {
    /// At least 1.
    Count,
    /// A count that an operator can lift with `none`, which is stored as 0.
    Limit,
    /// Stored per day, and lifted like a limit.
    Rate,
    /// Stored in milliseconds.
    Duration,
    Codes,
}

impl TaskSetting {
    /// Returns the settings that an operator may override.
    pub fn overridable() -> impl Iterator<Item = &'static Self> {
        TASK_SETTINGS.iter().filter(|it| it.overridden_as().is_some())
    }

    /// Returns its name in a task's `overridden`. That of a burst is its rate's.
    #[must_use]
    pub fn overridden_as(&self) -> Option<&'static str> {
        self.with(1).given().next()?.overridden_as
    }

    /// Returns whether `none` lifts it.
    #[must_use]
    pub fn is_limit(&self) -> bool {
        matches!(self.kind, TaskSettingKind::Limit | TaskSettingKind::Rate)
    }

    /// Parses the written form of its value into `rules`.
    pub fn give(&self, rules: &mut TaskRules, text: &str) -> Result<(), String> {
        let (min, max) = self.range();
        let count = count::parse::<u64>(text).ok().filter(|it| (min..=max).contains(it));
        let value = match self.kind {
            _ if self.is_limit() && spells(text, NONE) => Value::Number(0),
            TaskSettingKind::Rate => Value::Number(rate::parse_per_day(text)?),
            TaskSettingKind::Count => Value::Number(count.ok_or_else(|| format!("expected a whole number from {min} to {max}"))?),
            TaskSettingKind::Limit => Value::Number(count.ok_or_else(|| {
                format!("expected `none` or a whole number from {min} to {max}; to stop a task, pause it")
            })?),
            TaskSettingKind::Duration => match Kind::Duration.parse(&text.into())? {
                Value::Number(ms) if !(min..=max).contains(&ms) => {
                    let [min, max] = [min, max].map(duration::format_exact);
                    return Err(format!("expected a duration from {min} to {max}"));
                }
                value => value,
            },
            TaskSettingKind::Codes => Kind::Codes.parse(&text.into())?,
        };
        (self.set)(rules, value);
        Ok(())
    }

    /// Returns the written form of its value in `rules`, if it has one.
    #[must_use]
    pub fn written(&self, rules: &TaskRules) -> Option<Json> {
        Some(match (self.kind, (self.get)(rules)?) {
            (_, Value::Number(0)) if self.is_limit() => NONE.into(),
            (TaskSettingKind::Rate, Value::Number(per_day)) => rate::format_per_day(per_day).into(),
            (TaskSettingKind::Duration, value) => Kind::Duration.format(&value),
            _ => self.stored(rules)?,
        })
    }

    pub(crate) fn stored(&self, rules: &TaskRules) -> Option<Json> {
        (self.get)(rules).map(|value| Kind::LargeCount.format(&value))
    }

    /// Returns the range of a count or a duration. The protocol's check owns it, so this asks that about the largest value.
    pub(crate) fn range(&self) -> (u64, u64) {
        let (min, max) = match self.kind {
            TaskSettingKind::Duration => (0, u64::MAX),
            _ => (1, u32::MAX.into()),
        };
        let refusal = self.with(max).check().err();
        refusal.map_or((min, max), |it| (it.min.max(min), it.max))
    }

    /// Returns settings in which only this one has a value.
    fn with(&self, number: u64) -> TaskRules {
        let mut rules = TaskRules::new();
        match self.kind {
            TaskSettingKind::Codes => (self.set)(&mut rules, Value::Numbers(vec![number])),
            _ => (self.set)(&mut rules, Value::Number(number)),
        }
        rules
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_setting_has_a_row_that_reads_what_it_writes() {
        let mut rules = TaskRules::new();
        for setting in TASK_SETTINGS {
            let text = match setting.kind {
                TaskSettingKind::Rate => "5/s",
                TaskSettingKind::Duration => "7m",
                _ => "17",
            };
            setting.give(&mut rules, text).unwrap();
            let written = setting.written(&rules).unwrap().to_string();
            assert_eq!(written.trim_matches(['"', '[', ']']), text);
        }
        assert!(!format!("{rules:?}").contains("None"), "{rules:?}");
    }
}
