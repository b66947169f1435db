//! A subscription's settings, and their conversion from and to the requests of the wire protocol.

use millpond_parse::duration::format_ms;
use millpond_protocol::name::{check_topic, default_dead_letter};
use millpond_protocol::policy::SubscriptionPatch;
use millpond_protocol::push::{self, PUSH_BREAKER_CODES};
use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{Backoff, SubscriptionConfig};
use serde::Serialize;

use super::table::OF_SUBSCRIPTION;
use super::{Resolved, Setting, Settings, SettingsError, SubscriptionChange, Value};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SubscriptionSettings {
    pub config: SubscriptionConfig,
    pub rules: SubscriptionRules,
}

impl Settings for SubscriptionSettings {
    const TABLE: &'static [Setting<Self>] = OF_SUBSCRIPTION;

    fn check(&self) -> Result<(), SettingsError> {
        if let Backoff::Exponential { initial_ms, max_ms, .. } = self.config.backoff
            && initial_ms > max_ms
        {
            return Err(SettingsError::Conflict(format!(
                "the first wait of {} is longer than --backoff-max {}; lower --backoff-initial or raise --backoff-max",
                format_ms(initial_ms),
                format_ms(max_ms)
            )));
        }
        self.config.check()?;
        self.rules.check()?;
        if let Some(Err(problem)) = self.push_url().map(push::origin) {
            return Err(SettingsError::Conflict(format!("the URL in --push {problem}")));
        }
        let name = self.config.dead_letter.as_deref();
        name.map_or(Ok(()), check_topic).map_err(SettingsError::Name)
    }

    fn normalize(&mut self) {
        self.rules = SubscriptionRules::new().updated(&self.rules);
    }
}

impl SubscriptionSettings {
    /// Returns the URL to which messages are pushed, if there is one.
    #[must_use]
    pub fn push_url(&self) -> Option<&str> {
        self.rules.push_url.as_deref().filter(|url| !url.is_empty())
    }

    /// Returns the rules of the request that creates a subscription with exactly these settings.
    #[must_use]
    pub fn creation_rules(&self) -> SubscriptionRules {
        let mut rules = self.rules.clone();
        if rules.is_push() {
            rules.breaker_codes.get_or_insert_default();
        }
        rules
    }
}

impl SubscriptionChange {
    /// Returns the change in a request that creates a subscription. The request cannot tell a chosen value from the
    /// default, so a setting at its default counts as absent.
    #[must_use]
    pub fn of_creation(config: SubscriptionConfig, mut rules: SubscriptionRules) -> Self {
        let config = config.with_room_for_attempts();
        if rules.is_push() && rules.breaker_codes.is_none() {
            rules.breaker_codes = Some(PUSH_BREAKER_CODES.into());
        }
        rules.filter = rules.filter.map(|filter| filter.without_none());
        let wanted = SubscriptionSettings { config, rules };
        Self::between(&SubscriptionSettings::default(), &wanted)
    }

    /// Returns the change in a request that updates a subscription.
    #[must_use]
    pub fn of_update(patch: &SubscriptionPatch, rules: SubscriptionRules) -> Self {
        let config = SubscriptionConfig::default().patched(patch);
        let given = SubscriptionSettings { config, rules };
        Self::of_parts(&given, |setting| match setting.field {
            "lease_ms" => patch.lease_ms.is_some(),
            "processing_timeout_ms" => patch.processing_timeout_ms.is_some(),
            "hold_max_ms" => patch.hold_max_ms.is_some(),
            "backoff" => patch.backoff.is_some(),
            "jitter" => patch.jitter.is_some(),
            "max_attempts" => patch.max_attempts.is_some(),
            "max_deliveries" => patch.max_deliveries.is_some(),
            "max_age_ms" => patch.max_age_ms.is_some(),
            "max_in_flight" => patch.max_in_flight.is_some(),
            "dead_letter" => patch.dead_letter.is_some(),
            _ => false,
        })
    }

    /// Returns the URL that the change sets.
    #[must_use]
    pub fn push_url(&self) -> Option<&str> {
        match self.edit("push")?.value()? {
            Value::Text(url) => Some(url),
            _ => None,
        }
    }

    /// Returns whether the URL or any other push setting gets a value.
    #[must_use]
    pub fn sets_push(&self) -> bool {
        self.edits()
            .any(|(setting, edit)| setting.name.starts_with("push") && edit.value().is_some())
    }
}

impl Resolved<SubscriptionSettings> {
    /// Returns the two parts of the request that makes this update of the subscription `name` of `topic`. Absent
    /// settings stay absent, unless a given one moves them.
    #[must_use]
    pub fn update(&self, topic: &str, name: &str) -> (SubscriptionPatch, SubscriptionRules) {
        let config = &self.settings.config;
        let gives = |name| self.change.gives(name);
        let gives_backoff = !self.change.backoff_parts().is_empty();
        let gives_deliveries = gives("max_deliveries") || self.raised_deliveries_from().is_some();
        // A patch can return to the default dead-letter topic only by naming it.
        let target = || {
            let named = config.dead_letter.clone();
            named.unwrap_or_else(|| default_dead_letter(topic, name))
        };
        let patch = SubscriptionPatch {
            lease_ms: gives("lease").then_some(config.lease_ms),
            processing_timeout_ms: gives("processing_timeout")
                .then_some(config.processing_timeout_ms),
            hold_max_ms: gives("hold_max").then_some(config.hold_max_ms),
            backoff: gives_backoff.then(|| config.backoff.clone()),
            jitter: gives("jitter").then_some(config.jitter),
            max_attempts: gives("max_attempts").then_some(config.max_attempts),
            max_deliveries: gives_deliveries.then_some(config.max_deliveries),
            max_age_ms: gives("max_age").then_some(config.max_age_ms),
            max_in_flight: gives("max_in_flight").then_some(config.max_in_flight),
            dead_letter: gives("dead_letter").then(target),
        };
        let mut rules = self.change.rule_changes().rules;
        // Whether a URL moves the breaker codes depends on the current settings.
        let codes = &self.settings.rules.breaker_codes;
        let before = self.current.as_ref().map(|one| &one.rules.breaker_codes);
        let gives_codes = gives("breaker_code") || codes != before.unwrap_or(&None);
        rules.breaker_codes = gives_codes.then(|| codes.clone().unwrap_or_default());
        (patch, rules)
    }

    /// Returns the earlier limit on deliveries, if more attempts have raised it.
    #[must_use]
    pub fn raised_deliveries_from(&self) -> Option<u32> {
        let default = SubscriptionConfig::default();
        let before = self.current.as_ref().map_or(&default, |one| &one.config);
        let is_raised = self.settings.config.max_deliveries != before.max_deliveries
            && !self.change.gives("max_deliveries");
        is_raised.then_some(before.max_deliveries)
    }
}
