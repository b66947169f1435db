//! Converts the settings of topics, subscriptions and schedules to one common form, in which a
//! merge compares and stores them.
//!
//! A value is the text of a JSON object that maps command-line flags to their arguments, such as
//! `{"lease":"30s"}`. It has several flags if they only make sense together, as for a backoff or a
//! cron expression with its zone. The log stores these texts, so their spelling must not change: a
//! release that spelled a value differently would mistake it for an operator's change.

use std::collections::BTreeMap;

use millpond_api::settings::{
    Change, Kind, Setting, Settings, Storage, SubscriptionSettings, TopicSettings, Value, resolve,
};
use millpond_protocol::call::{
    MissedSlots, Overlap, ScheduleDetails, ScheduleSettings, Value as _,
};
use millpond_protocol::name::default_dead_letter;
use millpond_protocol::{cron, push};
use serde_json::{Map, Value as Json, json};
use xxhash_rust::xxh3::xxh3_64;

/// Values by the names of their settings.
pub type Values = BTreeMap<String, String>;

/// The settings of a schedule that have several parts.
pub const TIMING: &str = "timing";
pub const MESSAGE: &str = "message";
/// Code switches a schedule off by declaring it as paused.
pub const PAUSED: &str = "paused";
/// The value of [`PAUSED`] for a schedule that runs.
pub const RUNNING: &str = r#"{"paused":false}"#;
/// The value of [`PAUSED`] for one that does not.
pub const STOPPED: &str = r#"{"paused":true}"#;

/// An entry among a schedule's declared settings, which says that a topic file has named the schedule.
pub const IN_TOPIC_FILE: &str = "in_topic_file";

/// The settings that an object has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Current {
    Topic(TopicSettings),
    Subscription(Box<SubscriptionSettings>),
    Schedule(Values),
}

impl Current {
    pub(super) fn of_schedule(details: ScheduleDetails) -> Self {
        let mut settings = ScheduleSettings::new();
        let message = details.message.unwrap_or_default();
        settings.cron = details.cron;
        settings.time_zone = details.time_zone;
        settings.every_ms = details.every_ms;
        settings.paused = Some(details.paused);
        settings.missed = Some(details.missed);
        settings.overlap = Some(details.overlap);
        settings.payload = Some(message.payload);
        settings.key = Some(message.key);
        settings.headers = Some(message.headers);
        settings.priority = Some(message.priority);
        Self::Schedule(of_schedule(&settings))
    }

    /// Returns the values of the chosen settings. Formatting all of them is too slow for a declaration, which every worker
    /// repeats for each of its objects.
    pub fn values(&self, is_chosen: impl Fn(&str) -> bool) -> Values {
        match self {
            Self::Topic(settings) => of_rows(settings, is_chosen),
            Self::Subscription(settings) => of_rows(&**settings, is_chosen),
            Self::Schedule(values) => values
                .iter()
                .filter(|(name, _)| is_chosen(name))
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect(),
        }
    }

    /// Returns the value of a setting that this kind of object has.
    pub fn value(&self, setting: &str) -> String {
        let value = self.values(|name| name == setting).remove(setting);
        value.expect("the name comes from the values of an object of this kind")
    }
}

/// Clears the name of the dead-letter topic if it is the default one. An update can return to the
/// default only by naming it, and that must compare equal to never having named it.
pub fn with_implicit_dead_letter(
    mut settings: SubscriptionSettings,
    topic: &str,
    name: &str,
) -> SubscriptionSettings {
    let named = &mut settings.config.dead_letter;
    named.take_if(|named| *named == default_dead_letter(topic, name));
    settings
}

/// Returns the name under which a row is merged.
fn name_of<S>(row: &Setting<S>) -> &'static str {
    match row.storage {
        Storage::Backoff => row.field,
        _ => row.name,
    }
}

/// Returns the values that a change declares for a new object, whose resulting settings are
/// `settings`. That includes the settings that the change does not name, but moves away from their
/// defaults as a side effect.
pub fn stated<S: Settings>(change: &Change<S>, settings: &S) -> Values {
    let defaults = S::default();
    let is_given = |name: &str| change.edits().any(|(row, _)| name_of(row) == name);
    let differing = S::TABLE.iter().filter(|row| row.value(settings) != row.value(&defaults));
    let moved = Vec::from_iter(differing.map(name_of).filter(|name| !is_given(name)));
    let mut values = of_rows(settings, |name| is_given(name) || moved.contains(&name));
    // A switch that is off has the same text as one that is absent, so drop the values whose text
    // equals the default.
    let defaults = of_rows(&defaults, |name| moved.contains(&name));
    values.retain(|name, value| defaults.get(name) != Some(value));
    values
}

/// Returns a value for every setting of a topic or a subscription.
fn of_table<S: Settings>(settings: &S) -> Values {
    of_rows(settings, |_| true)
}

fn of_rows<S: Settings>(settings: &S, is_chosen: impl Fn(&str) -> bool) -> Values {
    let mut all = BTreeMap::<&str, Map<String, Json>>::new();
    for row in S::TABLE.iter().filter(|row| is_chosen(name_of(row))) {
        let written = row.written(settings).or_else(|| absent(row));
        let flags = all.entry(name_of(row)).or_default();
        flags.extend(written.map(|written| (row.flag(), written)));
    }
    let texts = all.into_iter();
    texts.map(|(name, flags)| (name.to_owned(), Json::from(flags).to_string())).collect()
}

/// Returns the written form that removes a setting, or `None` for a part of a backoff that is not in use.
fn absent<S>(row: &Setting<S>) -> Option<Json> {
    Some(match row.kind {
        _ if row.storage == Storage::Backoff => return None,
        Kind::Flag => false.into(),
        Kind::Either([(word, _), _]) | Kind::Choice([(word, _), ..]) => (*word).into(),
        Kind::Filter => json!([]),
        Kind::Text | Kind::Topic => "".into(),
        _ => "none".into(),
    })
}

/// Returns the change that gives `current` the `wanted` values and keeps all its other values,
/// including those that would otherwise change as a side effect.
pub fn table_change<S: Settings>(current: &S, wanted: &Values) -> Result<Change<S>, String> {
    let mut change = Change::default();
    give(&mut change, wanted)?;
    if let Ok(resolved) = resolve(Some(current), &change) {
        let after = of_table(&resolved.settings);
        let mut moved = of_table(current);
        moved.retain(|name, value| !wanted.contains_key(name) && after.get(name) != Some(value));
        give(&mut change, &moved)?;
    }
    Ok(change)
}

fn give<S: Settings>(change: &mut Change<S>, values: &Values) -> Result<(), String> {
    let given = Map::from_iter(values.values().flat_map(|value| flags(value)));
    for row in S::TABLE {
        if let Some(written) = given.get(&row.flag()) {
            change.give(row, written)?;
        }
    }
    Ok(())
}

/// Returns the values of a new schedule with these settings. Its message is represented by a hash.
pub fn of_schedule(settings: &ScheduleSettings) -> Values {
    let timing = match (&settings.cron, settings.every_ms) {
        (Some(expression), _) => json!({
            "cron": cron::standard_expression(expression),
            "tz": cron::standard_zone(settings.time_zone.as_deref().unwrap_or("UTC")),
        }),
        (None, ms) => json!({"every": ms.map(|ms| Kind::Duration.format(&Value::Number(ms)))}),
    };
    let message = schedule_change(settings, |name| name == MESSAGE).encode();
    let missed = settings.missed.unwrap_or(MissedSlots::Latest).as_str();
    let overlap = settings.overlap.unwrap_or(Overlap::Allow).as_str();
    let all = [
        (TIMING, timing),
        (MESSAGE, json!({MESSAGE: format!("{:016x}", xxh3_64(&message))})),
        ("missed", json!({"missed": missed})),
        ("overlap", json!({"overlap": overlap})),
        (PAUSED, json!({PAUSED: settings.paused == Some(true)})),
    ];
    Values::from(all.map(|(name, flags)| (name.to_owned(), flags.to_string())))
}

/// Returns the update that gives a schedule the chosen settings of a new one.
pub fn schedule_change(
    new: &ScheduleSettings,
    is_chosen: impl Fn(&str) -> bool,
) -> ScheduleSettings {
    let mut change = ScheduleSettings::new();
    if is_chosen(TIMING) {
        let utc = new.cron.as_ref().map(|_| "UTC".to_owned());
        change.time_zone = new.time_zone.clone().or(utc);
        change.cron = new.cron.clone();
        change.every_ms = new.every_ms;
    }
    if is_chosen(MESSAGE) {
        change.payload = Some(new.payload.clone().unwrap_or_default());
        change.key = Some(new.key.clone().unwrap_or_default());
        change.headers = Some(new.headers.clone().unwrap_or_default());
        change.priority = Some(new.priority.flatten());
    }
    change.missed = is_chosen("missed").then(|| new.missed.unwrap_or(MissedSlots::Latest));
    change.overlap = is_chosen("overlap").then(|| new.overlap.unwrap_or(Overlap::Allow));
    change.paused = is_chosen(PAUSED).then_some(new.paused == Some(true));
    change
}

/// Formats a value for display.
pub fn shown(value: &str) -> String {
    let flags = flags(value);
    let is_alone = flags.len() == 1
        && flags.keys().all(|flag| !flag.starts_with("backoff") && flag != "every");
    let parts = flags.iter().map(|(flag, written)| {
        let text = Some(text(flag, written)).filter(|text| !text.is_empty());
        let text = text.unwrap_or_else(|| "none".to_owned());
        if is_alone { text } else { format!("{} {text}", flag.trim_start_matches("backoff-")) }
    });
    Vec::from_iter(parts).join(", ")
}

/// Returns the arguments of the `update` command that sets a value, quoted for a shell.
pub fn arguments(value: &str) -> String {
    let mut words = Vec::new();
    for (flag, written) in &flags(value) {
        let word = |written| format!("--{flag}={}", quoted(&text(flag, written)));
        match (flag.as_str(), written) {
            ("filter", Json::Array(all)) if all.is_empty() => words.push("--no-filter".to_owned()),
            ("filter", Json::Array(all)) => words.extend(all.iter().map(word)),
            _ => words.push(word(written)),
        }
    }
    words.join(" ")
}

fn flags(value: &str) -> Map<String, Json> {
    serde_json::from_str(value).unwrap_or_default()
}

fn text(flag: &str, written: &Json) -> String {
    match written {
        // The path or the query of a URL may contain a credential.
        Json::String(url) if flag == "push" && url != "none" => push::hidden(url),
        Json::String(text) => text.clone(),
        Json::Array(all) => Vec::from_iter(all.iter().map(|one| text(flag, one))).join(","),
        other => other.to_string(),
    }
}

fn quoted(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.,/=:@".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn every_value_can_be_set_and_removed<S: Settings>() {
        let defaults = of_table(&S::default());
        for row in S::TABLE {
            let mut example = Change::<S>::default();
            example.give(row, &row.kind.example()).unwrap();
            let values = of_table(&example.on_defaults());
            assert_ne!(values, defaults, "{}", row.name);
            let mut changed = values.clone();
            changed.retain(|name, value| *value != defaults[name]);
            assert_eq!(stated(&example, &example.on_defaults()), changed);
            for wanted in [&values, &defaults] {
                let name = name_of(row).to_owned();
                let one = Values::from([(name.clone(), wanted[&name].clone())]);
                let mut settings = table_change(&S::default(), &one).unwrap().on_defaults();
                settings.normalize();
                assert_eq!(of_table(&settings)[&name], wanted[&name]);
            }
        }
    }

    #[test]
    fn every_declared_value_can_be_set_and_removed() {
        every_value_can_be_set_and_removed::<TopicSettings>();
        every_value_can_be_set_and_removed::<SubscriptionSettings>();
    }

    #[test]
    fn declared_values_keep_the_spelling_that_logs_have() {
        let values = of_table(&SubscriptionSettings::default());
        assert_eq!(values["lease"], r#"{"lease":"30s"}"#);
        assert_eq!(values["rate"], r#"{"rate":"none"}"#);
        let backoff = r#"{"backoff-initial":"1s","backoff-max":"10m","backoff-multiplier":2}"#;
        assert_eq!(values["backoff"], backoff);
        let values = of_schedule(&ScheduleSettings::new().cron("0 3 * * *"));
        assert_eq!(values[TIMING], r#"{"cron":"0 3 * * *","tz":"UTC"}"#);
        assert_eq!(values[PAUSED], RUNNING);
        assert_eq!(values[MESSAGE], r#"{"message":"e6b1bd5935470742"}"#);
    }
}
