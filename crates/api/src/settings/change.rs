//! A change of settings, in which each setting is absent, cleared or set.

use std::fmt;

use millpond_parse::rate;
use serde_json::Value as Json;

use super::kind::{Kind, Value, with_text};
use super::{Setting, Settings, Storage};

/// The settings that a user gave. An absent setting keeps its value, or gets its default at creation.
#[derive(Clone, PartialEq, Eq)]
pub struct Change<S> {
    /// One slot for each row of the table.
    edits: Vec<Option<Edit>>,
    /// Warnings about values that could not be stored exactly.
    pub(super) roundings: Vec<String>,
    /// Warnings about values that may have been meant differently, each with the name of its setting.
    pub(super) doubts: Vec<(&'static str, String)>,
    settings: std::marker::PhantomData<fn(S)>,
}

/// The effect of a change on a setting that is not absent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Edit {
    /// Removes a limit or a rule, or restores the default.
    Clear,
    Set(Value),
}

impl<S: Settings> Change<S> {
    /// Returns the change that leads from `current` to exactly `wanted`, with as few settings as possible.
    #[must_use]
    pub fn between(current: &S, wanted: &S) -> Self {
        // One setting can move a later one, so replay them.
        let mut change = Self::default();
        let mut implied = current.clone();
        for setting in S::TABLE {
            let value = setting.value(wanted);
            // The parts of another kind of backoff go when the wanted kind is set.
            let is_replaced = value.is_none() && setting.storage == Storage::Backoff;
            if value != setting.value(&implied) && !is_replaced {
                (setting.set)(&mut implied, value.clone());
                change.put(setting, value);
            }
        }
        change
    }

    /// Gives a setting in its written form, such as `"1h"` or `"none"`. The error says what is wrong with the value.
    pub fn give(&mut self, setting: &Setting<S>, written: &Json) -> Result<(), String> {
        let text = written.as_str().map(str::trim);
        let is_none = text.is_some_and(|text| text.eq_ignore_ascii_case("none"));
        if (setting.takes_none() && is_none) || (setting.kind == Kind::Topic && text == Some("")) {
            self.put(setting, None);
            return Ok(());
        }
        let value = setting.kind.parse(written)?;
        let doubt = setting.kind.doubt(written);
        self.doubts.extend(doubt.map(|text| (setting.name, text)));
        if setting.kind == Kind::Rate
            && let Some(per_day) = value.rate_per_day()
            && !with_text(written, rate::parse)?.is_whole_per(24 * rate::HOUR_MS)
        {
            self.roundings.push(daily_rounding(per_day));
        }
        let meant = value.clone().without_none();
        if meant != value && !meant.is_empty() {
            let text = r#"none is ignored beside other conditions; write @"none" for a header of that name"#;
            self.doubts.push((setting.name, text.to_owned()));
        }
        self.put(setting, Some(meant));
        Ok(())
    }

    /// Removes a limit or a rule, or restores a default.
    pub fn clear(&mut self, setting: &Setting<S>) {
        self.put(setting, None);
    }

    /// `value` must be of the setting's kind.
    pub(super) fn put(&mut self, setting: &Setting<S>, value: Option<Value>) {
        let value = value.filter(|value| setting.storage != Storage::Rule || !value.is_empty());
        self.edits[Self::position(setting.name)] = Some(value.map_or(Edit::Clear, Edit::Set));
    }

    /// Returns the change that gives the rules of `given`, and the parts of its configuration that `is_given` selects.
    pub(super) fn of_parts(given: &S, is_given: impl Fn(&Setting<S>) -> bool) -> Self {
        let mut change = Self::default();
        for setting in S::TABLE {
            let value = setting.value(given).map(Value::without_none);
            let is_given = match setting.storage {
                Storage::Rule => value.is_some(),
                Storage::Backoff => value.is_some() && is_given(setting),
                Storage::Config | Storage::Limit => is_given(setting),
            };
            if is_given {
                change.put(setting, value);
            }
        }
        change
    }

    /// Returns whether every setting is absent.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.edits().next().is_none()
    }

    /// Returns the settings that are not absent, in the order of the table.
    pub fn edits(&self) -> impl Iterator<Item = (&'static Setting<S>, &Edit)> {
        let slots = S::TABLE.iter().zip(&self.edits);
        slots.filter_map(|(setting, edit)| Some((setting, edit.as_ref()?)))
    }

    /// Returns what the change does to a setting, or `None` if it is absent. Panics if the table has no such name.
    #[must_use]
    pub fn edit(&self, name: &str) -> Option<&Edit> {
        self.edits[Self::position(name)].as_ref()
    }

    /// Returns whether a setting is cleared or set.
    #[must_use]
    pub fn gives(&self, name: &str) -> bool {
        self.edit(name).is_some()
    }

    /// Returns whether a setting gets a value.
    #[must_use]
    pub fn sets(&self, name: &str) -> bool {
        matches!(self.edit(name), Some(Edit::Set(_)))
    }

    /// Returns the names of the parts of the backoff that are given.
    pub(super) fn backoff_parts(&self) -> Vec<&'static str> {
        let settings = self.edits().map(|(setting, _)| setting);
        let parts = settings.filter(|setting| setting.storage == Storage::Backoff);
        parts.map(|setting| setting.name).collect()
    }

    /// Returns the default settings with this change, which is not checked. A cleared rule has the value that removes it.
    #[must_use]
    pub fn on_defaults(&self) -> S {
        self.applied_to(S::default())
    }

    pub(super) fn applied_to(&self, mut settings: S) -> S {
        for (setting, edit) in self.edits() {
            (setting.set)(&mut settings, edit.value().cloned());
        }
        settings
    }

    /// Returns default settings with the rules of this change, in the form that an update needs.
    pub(super) fn rule_changes(&self) -> S {
        let mut settings = S::default();
        for (setting, edit) in self.edits() {
            if setting.storage == Storage::Rule {
                (setting.set)(&mut settings, edit.value().cloned());
            }
        }
        settings
    }

    fn position(name: &str) -> usize {
        let position = S::TABLE.iter().position(|setting| setting.name == name);
        position.expect("names come from the table or from the code, never from input")
    }
}

/// Returns the warnings about values that may have been meant differently, each with the name of its setting.
#[must_use]
pub fn doubts<S>(change: &Change<S>) -> &[(&'static str, String)] {
    &change.doubts
}

fn daily_rounding(per_day: u64) -> String {
    format!(
        "the rate is rounded down to {}, because it is stored as a whole number per day",
        rate::format_per_day(per_day)
    )
}

impl Edit {
    /// Returns the value that is set.
    #[must_use]
    pub const fn value(&self) -> Option<&Value> {
        match self {
            Self::Clear => None,
            Self::Set(value) => Some(value),
        }
    }
}

impl<S: Settings> Default for Change<S> {
    fn default() -> Self {
        Self {
            edits: vec![None; S::TABLE.len()],
            roundings: Vec::new(),
            doubts: Vec::new(),
            settings: std::marker::PhantomData,
        }
    }
}

impl<S: Settings> fmt::Debug for Change<S> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let edits = self.edits().map(|(setting, edit)| (setting.name, edit));
        formatter.debug_map().entries(edits).finish()
    }
}
