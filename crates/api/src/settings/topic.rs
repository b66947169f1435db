//! A topic's settings, and their conversion from and to the requests of the wire protocol.

use millpond_protocol::TopicConfig;
use millpond_protocol::policy::TopicPatch;
use millpond_protocol::rules::TopicRules;
use serde::Serialize;

use super::kind::Value;
use super::table::OF_TOPIC;
use super::{Resolved, Setting, Settings, SettingsError, TopicChange};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct TopicSettings {
    pub config: TopicConfig,
    pub rules: TopicRules,
}

impl Settings for TopicSettings {
    const TABLE: &'static [Setting<Self>] = OF_TOPIC;

    fn check(&self) -> Result<(), SettingsError> {
        self.config.check()?;
        Ok(self.rules.check()?)
    }

    fn normalize(&mut self) {
        self.rules = TopicRules::new().updated(&self.rules);
    }
}

impl TopicChange {
    /// Returns the change in a request that creates a topic. A setting at its default counts as absent.
    #[must_use]
    pub fn of_creation(config: TopicConfig, rules: TopicRules) -> Self {
        Self::between(&TopicSettings::default(), &TopicSettings { config, rules })
    }

    /// Makes a creation that does not mention the history agree with a topic that has these rules. The libraries give
    /// their topics a history, which other programs that declare the same topic need not know of.
    #[must_use]
    pub fn accepting_history_of(mut self, rules: &TopicRules) -> Self {
        if let Some(setting) = TopicSettings::setting("history").filter(|it| !self.gives(it.name)) {
            self.put(setting, rules.history_ms.map(Value::Number));
        }
        self
    }

    /// Returns the change in a request that updates a topic.
    #[must_use]
    pub fn of_update(patch: &TopicPatch, rules: TopicRules) -> Self {
        let config = TopicConfig::default().patched(patch);
        Self::of_parts(&TopicSettings { config, rules }, |setting| match setting.name {
            "retention" => patch.retention_ms.is_some(),
            "max_bytes" => patch.max_bytes.is_some(),
            "max_messages" => patch.max_messages.is_some(),
            "on_limit" => patch.on_limit.is_some(),
            "ttl" => patch.ttl_ms.is_some(),
            _ => false,
        })
    }
}

impl Resolved<TopicSettings> {
    /// Returns the two parts of the request that makes this update. Absent settings stay absent.
    #[must_use]
    pub fn update(&self) -> (TopicPatch, TopicRules) {
        let config = &self.settings.config;
        let gives = |name| self.change.gives(name);
        let patch = TopicPatch {
            retention_ms: gives("retention").then_some(config.retention_ms),
            max_bytes: gives("max_bytes").then_some(config.max_bytes),
            max_messages: gives("max_messages").then_some(config.max_messages),
            on_limit: gives("on_limit").then_some(config.on_limit),
            ttl_ms: gives("ttl").then_some(config.ttl_ms),
        };
        (patch, self.change.rule_changes().rules)
    }
}
