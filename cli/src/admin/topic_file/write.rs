//! Writes the topic file that describes a broker. Settings at their defaults are left out.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use millpond_protocol::name::default_dead_letter;
use serde_json::{Map, Value, json};

use super::live::{Live, LiveTopic};
use super::{Entries, SQS_SUBSCRIPTION, entries, schedules};

/// Removes the default dead-letter topics that nothing was added to. The broker creates them with their subscriptions.
pub fn remove_implied(live: &mut Live) {
    let views = live.values().flat_map(|topic| topic.subscriptions.values().map(|one| &one.view));
    let implied: BTreeSet<String> = views
        .filter(|view| view.dead_letter == default_dead_letter(&view.topic, &view.name))
        .map(|view| view.dead_letter.clone())
        .collect();
    let is_bare = |topic: &LiveTopic| {
        topic.subscriptions.is_empty()
            && topic.schedules.is_empty()
            && entries(&topic.settings).is_empty()
    };
    live.retain(|name, topic| !(implied.contains(name) && is_bare(topic)));
}

pub fn toml(live: &Live) -> String {
    let mut text =
        String::from("# Millpond topics and subscriptions, for `millpond apply -f FILE`.\n");
    for (name, topic) in live {
        let path = format!("topics.{}", quoted(name));
        table(&mut text, &path, "", entries(&topic.settings));
        for (name, subscription) in &topic.subscriptions {
            let comment = match name.as_str() {
                SQS_SUBSCRIPTION => {
                    "# An SQS queue. Its attributes and tags are not part of this file.\n"
                }
                _ => "",
            };
            table(
                &mut text,
                &format!("{path}.subscriptions.{name}"),
                comment,
                entries(&subscription.settings),
            );
        }
        for (name, settings) in &topic.schedules {
            table(
                &mut text,
                &format!("{path}.schedules.{}", quoted(name)),
                "",
                schedules::entries(settings),
            );
        }
    }
    text
}

/// Returns the structure of the TOML text as JSON.
pub fn json(live: &Live) -> Value {
    let topic = |(name, topic): (&String, &LiveTopic)| {
        let subscriptions = topic.subscriptions.iter();
        let subscriptions =
            subscriptions.map(|(name, one)| (name.clone(), object(entries(&one.settings))));
        let schedules = topic.schedules.iter();
        let schedules: Map<_, _> =
            schedules.map(|(name, one)| (name.clone(), object(schedules::entries(one)))).collect();
        let mut object = object(entries(&topic.settings));
        if !schedules.is_empty() {
            object["schedules"] = schedules.into();
        }
        object["subscriptions"] = subscriptions.collect::<Map<_, _>>().into();
        (name.clone(), object)
    };
    json!({"topics": live.iter().map(topic).collect::<Map<_, _>>()})
}

/// Returns a value in TOML, on one line and without control characters.
pub fn value(value: &Value) -> String {
    if let Value::Array(items) = value {
        let items: Vec<_> = items.iter().map(self::value).collect();
        return format!("[{}]", items.join(", "));
    }
    // JSON's strings are TOML's too, but it leaves the control characters from U+007F on as they are.
    let escape =
        |c: char| if c.is_control() { format!("\\u{:04x}", u32::from(c)) } else { c.to_string() };
    value.to_string().chars().map(escape).collect()
}

/// Returns the name of a topic or a schedule as a TOML key.
pub(super) fn quoted(topic: &str) -> String {
    if topic.contains('.') { format!("\"{topic}\"") } else { topic.to_owned() }
}

pub(super) fn table(text: &mut String, path: &str, comment: &str, entries: Entries) {
    // Writing to a string cannot fail.
    let _ = writeln!(text, "\n{comment}[{path}]");
    for (key, entry) in entries {
        let _ = writeln!(text, "{key} = {}", value(&entry));
    }
}

fn object(entries: Entries) -> Value {
    entries.into_iter().collect()
}
