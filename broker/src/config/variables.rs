//! Turns environment variables into settings: `MILLPOND_BROKER_BACKUP_TO` sets `backup.to`.
//!
//! The prefix keeps them apart from the clients' variables, some of which contain a name of the user's choice. The keys
//! come from the types that read the file, so a new setting has its variable at once.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde::Deserialize;
use toml::Spanned;
use toml::de::{DeTable, DeValue, Deserializer};

use super::file::{self, Override};
use super::{Config, ConfigError, keys};

/// The start of the name of every variable that is meant for the broker.
pub(crate) const PREFIX: &str = "MILLPOND_BROKER_";

/// The key of every setting, by the name of its variable.
pub(crate) static KEYS: LazyLock<BTreeMap<String, String>> = LazyLock::new(|| {
    let name = |key: &str| format!("{PREFIX}{}", key.replace('.', "_").to_uppercase());
    keys::of::<Config>().into_iter().map(|key| (name(&key), key)).collect()
});

/// Converts the text of the variable `name` to the first form that its setting accepts: a string, a TOML value, a
/// list that commas separate, or a word for true or false. A TOML string, array or table is taken only as that.
pub(crate) fn read<'a>(
    name: &'static str,
    key: &'static str,
    text: &'a str,
) -> Result<Override<'a>, ConfigError> {
    let string = |text: &'a str| DeValue::String(Cow::Borrowed(text));
    let items = text.split(',').map(str::trim).filter(|it| !it.is_empty());
    let list = DeValue::Array(items.map(|it| Spanned::new(0..0, string(it))).collect());
    let mut forms = match DeValue::parse(text).map(Spanned::into_inner) {
        Ok(value @ (DeValue::String(_) | DeValue::Array(_) | DeValue::Table(_))) => vec![value],
        Ok(value) => vec![string(text), value, list],
        Err(_) => vec![string(text), list],
    };
    forms.extend(truth(text).map(DeValue::Boolean));
    let mut first_error = None;
    for value in forms {
        let mut alone = DeTable::new();
        file::insert(&mut alone, key, value.clone());
        match Config::deserialize(Deserializer::from(Spanned::new(0..0, alone))) {
            Ok(_) => return Ok(Override { name, key, value }),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    let reason =
        first_error.map(|error| file::hide_urls(error.message()).replace(char::is_control, " "));
    let problem = format!("is not valid: {} (from {name})", reason.unwrap_or_default());
    Err(ConfigError::Value { key, problem })
}

fn truth(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "1" | "yes" | "on" => Some(true),
        "false" | "0" | "no" | "off" => Some(false),
        _ => None,
    }
}

/// Returns whether Kubernetes sets such a variable for a Service, such as one called `millpond-broker`.
pub(crate) fn is_service_link(name: &str, text: &str) -> bool {
    let words: Vec<&str> = name.split('_').collect();
    let has_port = words.windows(2).any(|pair| match pair {
        ["SERVICE", "HOST" | "PORT"] => true,
        ["PORT", number] => number.parse::<u16>().is_ok(),
        _ => false,
    });
    has_port || name.ends_with("_PORT") && text.contains("://")
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn a_switch_takes_the_usual_words_and_a_number_stays_one() {
        let value = |key, text| read("VARIABLE", key, text).map(|it| it.value);
        for (text, wanted) in [("True", true), ("1", true), ("OFF", false), ("0", false)] {
            for key in ["require_tokens", "backup.with_keys"] {
                assert_eq!(value(key, text).unwrap().as_bool(), Some(wanted), "{text}");
            }
        }
        assert!(value("require_tokens", "2").is_err());
        assert_eq!(value("log.spare_segments", "1").unwrap().as_bool(), None);
        assert!(value("log.spare_segments", "yes").is_err());
    }

    #[test]
    fn every_setting_has_a_variable_of_its_own() {
        let count = keys::of::<Config>().len();
        assert_eq!(KEYS.len(), count, "two keys share a variable");
        assert_eq!(KEYS["MILLPOND_BROKER_PUSH_ORIGINS"], "push.origins");

        let defaults = serde_json::to_value(Config::default()).unwrap();
        let mut pending = vec![(String::new(), defaults)];
        while let Some((key, value)) = pending.pop() {
            if let Value::Object(section) = value {
                let children = section.into_iter();
                pending.extend(children.map(|(name, value)| (format!("{key}.{name}"), value)));
                continue;
            }
            let (name, key) = KEYS.iter().find(|(_, it)| **it == key[1..]).expect(&key);
            if !value.is_null() {
                read(name, key, &value.to_string()).unwrap();
            }
        }
    }
}
