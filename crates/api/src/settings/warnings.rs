//! Finds settings that defeat each other, and describes each conflict in a warning.
//!
//! A conflict is reported only for a change that gives one of the settings involved. Each combination here is valid,
//! because a later update may complete it. The texts name settings by their flags, and [`Spelling`] rewrites those.

use millpond_parse::duration::format_ms;
use millpond_protocol::name::SQS_SUBSCRIPTION;
use millpond_protocol::{
    Backoff, Jitter, OnLimit, SubscriptionConfig, SubscriptionMode, TopicConfig,
};

use super::{
    Change, Edit, Kind, Resolved, Settings, Storage, SubscriptionChange, SubscriptionSettings,
    TopicSettings, Value,
};

/// The maximum number of subscriptions that one change warns about by name.
const NAMED_SUBSCRIPTIONS_MAX: usize = 10;

/// The header in which the libraries name a job's task.
const TASK_HEADER: &str = "millpond-task";

const STILL_FAIR: &str = "fair sharing stays on because of the limit per key; remove that with --max-in-flight-per-key 0";
const FAIR_BY_RATE: &str =
    "fair sharing stays on because of the rate per key; remove that with --rate-per-key none";

/// How a message names a setting.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Spelling {
    /// `--max-age`, for the command line.
    Flags,
    /// `max_age`, for topic files and the APIs.
    Keys,
}

impl Spelling {
    /// Rewrites the flags in a text that contains no input.
    pub(super) fn rewrite(self, text: &str) -> String {
        let word = |word: &str| match (self, word.strip_prefix("--")) {
            (Self::Keys, Some(flag)) => flag.replace('-', "_"),
            _ => word.to_owned(),
        };
        text.split(' ').map(word).collect::<Vec<_>>().join(" ")
    }
}

impl<S: Settings> Change<S> {
    /// Returns the warnings about the values themselves. Those of the resolved change start with these.
    #[must_use]
    pub fn warnings(&self, spelling: Spelling) -> Vec<String> {
        let mut warnings = self.roundings.clone();
        warnings.extend(self.doubts.iter().map(|(name, text)| match spelling {
            Spelling::Flags => format!("--{}: {text}", name.replace('_', "-")),
            Spelling::Keys => format!("{name}: {text}"),
        }));
        for (setting, edit) in self.edits() {
            if let Edit::Set(Value::Filter(filter)) = edit {
                warnings.extend(filter.warnings().into_iter().map(|text| match spelling {
                    Spelling::Flags => format!("--{}: {text}", setting.flag()),
                    Spelling::Keys => text,
                }));
            }
            warnings.extend(literal_none(setting.kind, edit).map(str::to_owned));
        }
        let edit = |name| S::setting(name).and_then(|setting| self.edit(setting.name));
        if let (Some(Edit::Clear), Some(Edit::Set(_))) =
            (edit("fair"), edit("max_in_flight_per_key"))
        {
            warnings.push(spelling.rewrite(STILL_FAIR));
        }
        warnings
    }
}

impl Resolved<TopicSettings> {
    /// Returns the warnings for a topic with these subscriptions, which are given by name. `dead_letters` is the
    /// field of its view: `None` unless it is a dead-letter topic.
    pub fn warnings<'a>(
        &self,
        dead_letters: Option<u64>,
        subscriptions: impl IntoIterator<Item = (&'a str, &'a SubscriptionConfig)>,
        spelling: Spelling,
    ) -> Vec<String> {
        let config = &self.settings.config;
        let change = &self.change;
        let sets_limit = change.sets("max_bytes") || change.sets("max_messages");
        let sets_ttl = change.sets("ttl");
        let sets_retention = change.sets("retention");
        let sets_eviction = sets_limit || change.sets("on_limit");
        let retention = format_ms(config.retention_ms);
        let mut own = Vec::new();
        if change.sets("on_limit") && config.on_limit != OnLimit::default() && !has_limit(config) {
            own.push("--on-limit has no effect until the topic has a limit; set --max-bytes or --max-messages".to_owned());
        }
        if (sets_limit || sets_retention) && config.retention_ms > 0 && has_limit(config) {
            own.push(format!("the topic's limit overrides --retention {retention}: finished messages are removed earlier when the topic is full"));
        }
        if (sets_ttl || sets_retention)
            && let Some(ttl) = config.ttl_ms.filter(|ttl| *ttl < config.retention_ms)
        {
            own.push(format!(
                "--ttl {} is shorter than --retention {retention}: a queue subscription that replays older messages dead-letters them",
                format_ms(ttl)
            ));
        }
        let had_history = self.current.iter().any(|it| it.rules.history_ms.is_some());
        if had_history && self.settings.rules.history_ms.is_none() && config.retention_ms == 0 {
            own.push("without --history, the history of finished messages is deleted".to_owned());
        }
        if sets_eviction && dead_letters_at_limit(config) && dead_letters.is_some() {
            own.push("a dead-letter topic has no dead letters of its own, so --on-limit dead-letter drops its oldest messages".to_owned());
        }
        let of_subscription = |(name, subscription): (&str, &SubscriptionConfig)| {
            let found = match subscription.mode {
                SubscriptionMode::Queue if sets_ttl => {
                    [lost_attempts(subscription, config, false), idle_max_age(subscription, config)]
                }
                SubscriptionMode::Queue => [None, None],
                SubscriptionMode::Stream => [
                    ignored_ttl(config).filter(|_| sets_ttl),
                    dropped_at_limit(config).filter(|_| sets_eviction),
                ],
            };
            let found: Vec<String> = found.into_iter().flatten().collect();
            let text = || spelling.rewrite(&found.join("; "));
            (!found.is_empty()).then(|| format!("subscription {name}: {}", text()))
        };
        let mut warnings = change.warnings(spelling);
        warnings.extend(own.iter().map(|text| spelling.rewrite(text)));
        let mut affected = subscriptions.into_iter().filter_map(of_subscription);
        warnings.extend(affected.by_ref().take(NAMED_SUBSCRIPTIONS_MAX));
        if let more @ 1.. = affected.count() {
            let plural = if more == 1 { "" } else { "s" };
            warnings.push(format!("similar conflicts affect {more} more subscription{plural}"));
        }
        warnings
    }
}

impl Resolved<SubscriptionSettings> {
    /// Returns the warnings for a subscription of a topic with these settings.
    #[must_use]
    pub fn warnings(&self, topic: &TopicConfig, spelling: Spelling) -> Vec<String> {
        let mut own = Vec::new();
        match self.settings.config.mode {
            SubscriptionMode::Queue => own.extend(self.of_queue(topic)),
            SubscriptionMode::Stream => {
                own.extend(ignored_by_stream(&self.change));
                if self.current.is_none() {
                    own.extend(ignored_ttl(topic).into_iter().chain(dropped_at_limit(topic)));
                }
            }
        }
        let mut warnings = self.change.warnings(spelling);
        warnings.extend(own.iter().map(|text| spelling.rewrite(text)));
        warnings.extend(self.of_filter());
        warnings
    }

    /// Describes the messages that an update of the filter will discard.
    fn of_filter(&self) -> Option<String> {
        let old = self.current.as_ref()?.rules.filter.clone();
        let old = old.unwrap_or_default();
        let new = self.settings.rules.filter.as_ref()?;
        if !new.narrows_header(&old, TASK_HEADER) {
            let text = "from now on, this subscription discards every new message that does not match the filter, \
                        without a dead letter";
            return new.narrows(&old).then(|| text.to_owned());
        }
        // Any other name would need a shell's quotes, and could hold control characters.
        let is_plain = |name: &&str| {
            name.starts_with(char::is_alphanumeric)
                && (name.chars()).all(|c| c.is_alphanumeric() || "_-.:/".contains(c))
        };
        let task = new.newly_excluded(&old, TASK_HEADER).filter(is_plain);
        Some(format!(
            "from now on, this subscription discards every new job of a task that the filter excludes, without a dead \
             letter; to keep a task's jobs for later, run `millpond task pause {}` instead",
            task.unwrap_or("NAME")
        ))
    }

    /// Returns the warning for an update of the subscription `name` of `topic` that the SQS API does not report.
    #[must_use]
    pub fn sqs_warning(&self, topic: &str, name: &str) -> Option<String> {
        let old = &self.current.as_ref()?.config;
        let new = &self.settings.config;
        let differs =
            old.max_deliveries != new.max_deliveries || old.dead_letter != new.dead_letter;
        (name == SQS_SUBSCRIPTION && differs).then(|| {
            format!("the change takes effect, but the SQS API goes on reporting the old RedrivePolicy of queue {topic}")
        })
    }

    fn of_queue(&self, topic: &TopicConfig) -> Vec<String> {
        let config = &self.settings.config;
        let change = &self.change;
        let sets_attempts = change.sets("max_attempts");
        let sets_waits = !change.backoff_parts().is_empty() || change.sets("jitter");
        let sets_max_age = change.sets("max_age");
        let mut warnings = self.of_backoff();
        warnings.extend(self.of_push());
        // If the change sets the limit per key, its own warnings have this one.
        if change.edit("fair") == Some(&Edit::Clear)
            && !change.sets("max_in_flight_per_key")
            && self.settings.rules.is_fair()
        {
            let rules = &self.settings.rules;
            let has_limit = rules.max_in_flight_per_key.is_some_and(|max| max > 0);
            warnings.push(if has_limit { STILL_FAIR } else { FAIR_BY_RATE }.to_owned());
        }
        if change.sets("burst_per_key") && !self.settings.rules.has_rate_per_key() {
            warnings.push("--burst-per-key has no effect until --rate-per-key is set".to_owned());
        }
        if change.sets("max_deliveries") && (sets_attempts || has_chosen_attempts(config)) {
            warnings.extend(too_few_deliveries(config));
        }
        if sets_attempts || sets_waits {
            warnings.extend(unused_waits(config, sets_waits));
        }
        if sets_attempts || sets_waits || sets_max_age {
            warnings.extend(lost_attempts(config, topic, sets_attempts));
        }
        if sets_max_age {
            warnings.extend(idle_max_age(config, topic));
        }
        warnings
    }

    /// Describes push settings that cannot take effect.
    fn of_push(&self) -> Option<String> {
        let SubscriptionSettings { config, rules } = &self.settings;
        let change = &self.change;
        if !rules.is_push() {
            let text =
                "the push settings have no effect until the subscription has a URL; set --push";
            return change.sets_push().then(|| text.to_owned());
        }
        let wanted = rules.push_concurrency?;
        let max = config.max_in_flight;
        let is_given = change.sets("push_concurrency") || change.sets("max_in_flight");
        (is_given && wanted > max).then(|| {
            format!("--max-in-flight {max} allows only {max} of the {wanted} requests at once; raise it, or lower --push-concurrency")
        })
    }

    /// Describes parts of an exponential backoff that do more or less than they seem to.
    fn of_backoff(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let change = &self.change;
        let Backoff::Exponential { initial_ms, multiplier_milli, max_ms } =
            self.settings.config.backoff
        else {
            return warnings;
        };
        if change.backoff_parts().is_empty() {
            return warnings;
        }
        let initial = format_ms(initial_ms);
        let max = format_ms(max_ms);
        let before = self.current.as_ref().map(|one| &one.config.backoff);
        // With all three parts given, no default has been filled in.
        if matches!(before, Some(Backoff::Fixed { .. } | Backoff::List { .. }))
            && change.backoff_parts().len() < 3
        {
            warnings.push(format!("the previous fixed waits are replaced by an exponential backoff from {initial} to {max}"));
        }
        // Equal values that were both given ask for a constant wait.
        let wants_growth = change.sets("backoff_multiplier") || !change.sets("backoff_max");
        if wants_growth && multiplier_milli > 1_000 && initial_ms == max_ms {
            warnings.push(format!("every wait is {max}, because the first wait is already the longest; raise --backoff-max for growing waits"));
        }
        warnings
    }
}

/// Returns the warning that a subscription deserves even when nothing changes it. A low delivery limit beside the
/// default number of attempts is no conflict: only the limit was asked for.
#[must_use]
pub fn stored_warning(config: &SubscriptionConfig, spelling: Spelling) -> Option<String> {
    let text = too_few_deliveries(config).filter(|_| has_chosen_attempts(config))?;
    Some(spelling.rewrite(&text))
}

/// Describes a `none` that removes other settings, but is a name here.
fn literal_none(kind: Kind, edit: &Edit) -> Option<&'static str> {
    let is_none = |text: &str| text.eq_ignore_ascii_case("none");
    match (kind, edit.value()?) {
        (Kind::Topic, Value::Text(name)) if is_none(name) => Some(
            "dead letters go to a topic that is named none; an empty name restores the default dead-letter topic",
        ),
        _ => None,
    }
}

/// Describes a delivery limit that cuts the attempts short.
fn too_few_deliveries(config: &SubscriptionConfig) -> Option<String> {
    let attempts = config.max_attempts;
    let deliveries = config.max_deliveries;
    (config.mode == SubscriptionMode::Queue && deliveries < attempts).then(|| {
        format!("--max-deliveries {deliveries} allows only {deliveries} of the {attempts} attempts, because every attempt is a delivery; raise --max-deliveries or lower --max-attempts")
    })
}

/// Describes waits that no retry reaches.
fn unused_waits(config: &SubscriptionConfig, sets_waits: bool) -> Option<String> {
    let attempts = config.max_attempts.min(config.max_deliveries);
    let retries = attempts.saturating_sub(1) as usize;
    match &config.backoff {
        _ if retries == 0 => sets_waits.then(|| {
            "the backoff has no effect: a message gets only 1 attempt, so it is never retried"
                .to_owned()
        }),
        Backoff::List { waits_ms } if waits_ms.len() > retries => Some(format!(
            "--backoff-list has {} waits, but {attempts} attempts use only {retries}; set --max-attempts {} to use them all",
            waits_ms.len(),
            waits_ms.len() + 1
        )),
        _ => None,
    }
}

/// Describes attempts that the backoff pushes past the TTL or the max age.
fn lost_attempts(
    config: &SubscriptionConfig,
    topic: &TopicConfig,
    sets_attempts: bool,
) -> Option<String> {
    let max_age = config.max_age_ms.map(|ms| (ms, "--max-age"));
    let ttl = topic.ttl_ms.map(|ms| (ms, "the topic's --ttl"));
    let (lifetime_ms, setting) = max_age.into_iter().chain(ttl).min()?;
    // A lifetime is a normal way to cut the default attempts short, as long as the chosen waits are used.
    let wanted = match &config.backoff {
        _ if sets_attempts || has_chosen_attempts(config) => config.max_attempts,
        Backoff::List { waits_ms } => waits_ms.len() as u32 + 1,
        _ => 2,
    };
    let possible = attempts_within(config, lifetime_ms);
    (possible < wanted.min(config.max_attempts)).then(|| {
        format!(
            "{setting} {} leaves time for only about {possible} of the {} attempts; raise it, shorten the backoff, or lower --max-attempts",
            format_ms(lifetime_ms),
            config.max_attempts
        )
    })
}

/// Returns how many attempts begin within a lifetime, if each fails at once and the jitter is average.
fn attempts_within(config: &SubscriptionConfig, lifetime_ms: u64) -> u32 {
    let jitter = match config.jitter {
        Jitter::None => 1.0,
        Jitter::Equal => 0.75,
        Jitter::Full => 0.5,
    };
    let wait_ms = |retry: u32| match &config.backoff {
        Backoff::Exponential { initial_ms, multiplier_milli, max_ms } => {
            let growth = (f64::from(*multiplier_milli) / 1_000.0).powf(f64::from(retry));
            (*initial_ms as f64 * growth).min(*max_ms as f64)
        }
        Backoff::Fixed { wait_ms } => *wait_ms as f64,
        Backoff::List { waits_ms } => {
            waits_ms.get(retry as usize).or(waits_ms.last()).map_or(0.0, |ms| *ms as f64)
        }
    };
    let mut age_ms = 0.0;
    let fits = |retry: &u32| {
        age_ms += wait_ms(*retry) * jitter;
        age_ms < lifetime_ms as f64
    };
    1 + (0..config.max_attempts.saturating_sub(1)).take_while(fits).count() as u32
}

/// Describes a max age that no message reaches, because the topic's TTL is shorter.
fn idle_max_age(config: &SubscriptionConfig, topic: &TopicConfig) -> Option<String> {
    let (max_age, ttl) =
        config.max_age_ms.zip(topic.ttl_ms).filter(|(max_age, ttl)| ttl < max_age)?;
    Some(format!(
        "messages expire after the topic's --ttl {}, before --max-age {}, unless they have a longer TTL of their own",
        format_ms(ttl),
        format_ms(max_age)
    ))
}

/// Names the given settings that only queue subscriptions use. Rules and a dead-letter topic are refused instead.
fn ignored_by_stream(change: &SubscriptionChange) -> Option<String> {
    let ignored = change.edits().filter(|(setting, edit)| {
        let is_refused = setting.storage == Storage::Rule || setting.kind == Kind::Topic;
        setting.is_for_queues && !is_refused && **edit != Edit::Clear
    });
    let flags: Vec<_> = ignored.map(|(one, _)| format!("--{}", one.flag())).collect();
    (!flags.is_empty()).then(|| {
        format!("a stream subscription ignores {}: it has no retries and does not lease single messages; use --mode queue for those", flags.join(", "))
    })
}

fn ignored_ttl(topic: &TopicConfig) -> Option<String> {
    let ttl = format_ms(topic.ttl_ms?);
    Some(format!(
        "a stream subscription ignores the topic's --ttl {ttl}: it receives expired messages, and keeps them until it has read them"
    ))
}

fn dropped_at_limit(topic: &TopicConfig) -> Option<String> {
    dead_letters_at_limit(topic).then(|| {
        "a stream subscription has no dead letters, so the topic's --on-limit dead-letter drops the messages that it has not read".to_owned()
    })
}

fn has_chosen_attempts(config: &SubscriptionConfig) -> bool {
    config.max_attempts != SubscriptionConfig::default().max_attempts
}

const fn has_limit(topic: &TopicConfig) -> bool {
    topic.max_bytes.is_some() || topic.max_messages.is_some()
}

fn dead_letters_at_limit(topic: &TopicConfig) -> bool {
    topic.on_limit == OnLimit::DeadLetter && has_limit(topic)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_are_counted_until_the_waits_add_up_to_the_lifetime() {
        // Attempts begin at 0, 1, 3, 7, 15, 31 and 63 s.
        let exact = SubscriptionConfig { jitter: Jitter::None, ..SubscriptionConfig::default() };
        for (lifetime_ms, attempts) in [(1_000, 1), (1_001, 2), (60_000, 6), (u64::MAX, 16)] {
            assert_eq!(attempts_within(&exact, lifetime_ms), attempts);
        }
        assert_eq!(attempts_within(&SubscriptionConfig::default(), 60_000), 7);
        let many = SubscriptionConfig { max_attempts: 65_535, ..exact };
        assert_eq!(attempts_within(&many, u64::MAX), 65_535);
    }
}
