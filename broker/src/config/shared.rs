//! Lists the settings that all members of a cluster should share, so that they can compare them.
//!
//! A new setting is compared unless it is listed here. Its value is sent to other members and shown in the status, so a
//! secret must be listed.

use serde_json::Value;

use super::{Config, with_unit};
use crate::status::cluster_state::Settings;

/// The keys and sections that describe one machine, or that have no effect once a member has joined. So does every key
/// that ends in `_file`.
const OWN: &[&str] = &[
    "data",
    "listen",
    "http",
    "trusted_group",
    "first_token",
    "read_threads",
    "log.mmap",
    "tls",
    "alerts.ca",
    "alerts.name",
    "api.listen",
    "api.tls",
    "api.public_url",
    "api.allowed_hosts",
    "cluster.peer_listen",
    "cluster.advertise",
    "cluster.peer_advertise",
    "cluster.seeds",
    "process",
    "push.origins",
    "traces.ca",
    "traces.cert",
    "traces.key",
];
/// Each member may have its own receiver, whose URL may hold a key. Only its presence is compared.
const ENDPOINT: &str = "traces.endpoint";

/// Returns the settings that the members of a cluster compare. Call it before any is fitted to the disk.
pub(crate) fn shared_settings(config: &Config) -> Settings {
    let mut config = config.clone();
    config.apply_api();
    config.require_tokens = Some(config.tokens_required());
    config.push.summarize();
    config.alerts.summarize();
    let mut settings = Settings::new();
    let all = serde_json::to_value(config).unwrap_or_default();
    let mut pending = vec![(String::new(), all)];
    while let Some((key, value)) = pending.pop() {
        if OWN.contains(&key.as_str()) || key.ends_with("_file") {
            continue;
        }
        let text = match value {
            Value::Object(section) => {
                let dot = if key.is_empty() { "" } else { "." };
                let section = section.into_iter();
                pending.extend(section.map(|(name, value)| (format!("{key}{dot}{name}"), value)));
                continue;
            }
            Value::Null => None,
            _ if key == ENDPOINT => Some("set".to_owned()),
            Value::String(text) => Some(text),
            other => {
                let quantity = other.as_u64().and_then(|number| with_unit(&key, number));
                Some(quantity.unwrap_or_else(|| other.to_string()))
            }
        };
        settings.insert(key, text);
    }
    settings
}
