//! The attributes of a queue that a client can set: their ranges, their defaults, and the labels that store them.
//!
//! | label | holds |
//! |---|---|
//! | `sqs:NAME` | an attribute that this API applies to each request |
//! | `unenforced:NAME` | an attribute that is only stored, of which `status` warns |
//!
//! The retention period and the redrive policy also become rules of the subscription, which the broker enforces. A
//! missing or unreadable label means the default, so that any subscription named `sqs` is a valid queue.

use std::ops::RangeInclusive;

use millpond_protocol::SubscriptionConfig;
use serde_json::Value;

use super::error::{Kind, SqsError};
use super::redrive::{RedriveAllowPolicy, RedrivePolicy};
use super::request::QueueAttributes;
use super::text::{excerpt, first_invalid};
use crate::service::admin::queues::Labels;

pub const MESSAGE_BYTES_MAX: u32 = 1 << 20;
/// The maximum size of an attribute's value.
pub const VALUE_BYTES_MAX: usize = 20 << 10;

pub const DELAY: Number = Number::new("sqs:DelaySeconds", 0..=900, 0);
pub const MESSAGE_BYTES: Number =
    Number::new("sqs:MaximumMessageSize", 1_024..=MESSAGE_BYTES_MAX, MESSAGE_BYTES_MAX);
pub const RETENTION: Number = Number::new("sqs:MessageRetentionPeriod", 60..=1_209_600, 345_600);
pub const WAIT: Number = Number::new("sqs:ReceiveMessageWaitTimeSeconds", 0..=20, 0);
pub const VISIBILITY: Number = Number::new("sqs:VisibilityTimeout", 0..=43_200, 30);
const KEY_REUSE: Number = Number::new("unenforced:KmsDataKeyReusePeriodSeconds", 60..=86_400, 300);
const NUMBERS: [Number; 6] = [DELAY, MESSAGE_BYTES, RETENTION, WAIT, VISIBILITY, KEY_REUSE];

pub const REDRIVE_POLICY: &str = "sqs:RedrivePolicy";
pub const REDRIVE_ALLOW_POLICY: &str = "sqs:RedriveAllowPolicy";
pub const POLICY: &str = "unenforced:Policy";
const KMS_KEY: &str = "unenforced:KmsMasterKeyId";
const MANAGED_SSE: &str = "unenforced:SqsManagedSseEnabled";
const TEXTS: [&str; 5] = [REDRIVE_POLICY, REDRIVE_ALLOW_POLICY, POLICY, KMS_KEY, MANAGED_SSE];

// The attributes that only FIFO queues have.
pub const FIFO_QUEUE: &str = "FifoQueue";
pub const CONTENT_DEDUPLICATION: Choice =
    Choice::new("sqs:ContentBasedDeduplication", "false", "true");
pub const DEDUPLICATION_SCOPE: Choice =
    Choice::new("sqs:DeduplicationScope", "queue", "messageGroup");
/// Millpond has no quota on throughput, so both values are met.
const THROUGHPUT_LIMIT: Choice =
    Choice::new("sqs:FifoThroughputLimit", "perQueue", "perMessageGroupId");
const CHOICES: [Choice; 3] = [CONTENT_DEDUPLICATION, DEDUPLICATION_SCOPE, THROUGHPUT_LIMIT];

/// An attribute with two values. The default is stored as the absence of its label.
pub struct Choice {
    label: &'static str,
    default: &'static str,
    other: &'static str,
}

impl Choice {
    const fn new(label: &'static str, default: &'static str, other: &'static str) -> Self {
        Self { label, default, other }
    }

    /// Returns whether a queue has the value that is not the default.
    pub fn is_chosen(&self, labels: &Labels) -> bool {
        labels.contains_key(self.label)
    }
}

/// An attribute that is a number.
pub struct Number {
    pub label: &'static str,
    pub range: RangeInclusive<u32>,
    pub default: u32,
}

impl Number {
    const fn new(label: &'static str, range: RangeInclusive<u32>, default: u32) -> Self {
        Self { label, range, default }
    }

    /// Returns the attribute's value for a queue.
    pub fn of(&self, labels: &Labels) -> u32 {
        let stored = labels.get(self.label).and_then(|text| self.parse(text));
        stored.unwrap_or(self.default)
    }

    fn parse(&self, text: &str) -> Option<u32> {
        text.parse().ok().filter(|number| self.range.contains(number))
    }
}

/// The valid attributes of a CreateQueue or a SetQueueAttributes.
#[derive(Debug, Default)]
pub struct Settings {
    /// Each label with its new value, or with `None` to remove it.
    pub labels: Vec<(&'static str, Option<String>)>,
    pub retention_s: Option<u32>,
    /// `Some(None)` removes the policy.
    pub redrive: Option<Option<RedrivePolicy>>,
}

impl Settings {
    pub fn parse(attributes: QueueAttributes, is_fifo: bool) -> Result<Self, SqsError> {
        let mut settings = Self::default();
        for (name, value) in attributes.0.all("Attributes")? {
            if name == FIFO_QUEUE || CHOICES.iter().any(|choice| name_of(choice.label) == name) {
                settings.add_fifo(&name, &value, is_fifo)?
            } else {
                settings.add(&name, value)?
            }
        }
        // The two kinds of encryption exclude each other, so turning one on turns the other off.
        match (settings.sets(KMS_KEY), settings.sets(MANAGED_SSE)) {
            (true, true) => {
                let text = "You can use one type of server-side encryption (SSE) at one time. You can either enable KMS \
                    SSE or SQS SSE.";
                return Err(SqsError::new(Kind::InvalidAttributeName, text));
            }
            (true, false) => settings.put(MANAGED_SSE, None),
            (false, true) => settings.put(KMS_KEY, None),
            (false, false) => {}
        }
        Ok(settings)
    }

    /// Returns the name of an attribute that would change a queue with these labels.
    pub fn difference(&self, labels: &Labels) -> Option<&'static str> {
        let differs = |(label, new): &&(&str, Option<String>)| {
            let default = NUMBERS.iter().find(|number| number.label == *label);
            let old = labels.get(*label).cloned().or_else(|| Some(default?.default.to_string()));
            // Documents that differ only in spacing or in the order of their fields are equal.
            let document =
                |text: &Option<String>| serde_json::from_str::<Value>(text.as_ref()?).ok();
            old != *new && (document(new).is_none() || document(new) != document(&old))
        };
        self.labels.iter().find(differs).map(|(label, _)| name_of(label))
    }

    /// Checks the values that a queue with these labels would have after the change.
    pub fn check_against(&self, labels: &Labels) -> Result<(), SqsError> {
        let is_chosen =
            |choice: Choice| match self.labels.iter().find(|entry| entry.0 == choice.label) {
                Some((_, value)) => value.is_some(),
                None => choice.is_chosen(labels),
            };
        if is_chosen(THROUGHPUT_LIMIT) && !is_chosen(DEDUPLICATION_SCOPE) {
            let reason =
                " Reason: perMessageGroupId is allowed only if DeduplicationScope is messageGroup.";
            return Err(invalid_attribute(name_of(THROUGHPUT_LIMIT.label), reason));
        }
        Ok(())
    }

    fn add_fifo(&mut self, name: &str, value: &str, is_fifo: bool) -> Result<(), SqsError> {
        let is = |text: &str| value.eq_ignore_ascii_case(text);
        match CHOICES.iter().find(|choice| name_of(choice.label) == name) {
            _ if !is_fifo && is("false") => {}
            _ if !is_fifo => return Err(unknown_attribute(name)),
            None if is("true") => {}
            None => {
                return Err(invalid_attribute(
                    name,
                    " Reason: Modifying queue type is not supported.",
                ));
            }
            Some(choice) if is(choice.default) => self.put(choice.label, None),
            Some(choice) if is(choice.other) => {
                self.put(choice.label, Some(choice.other.to_owned()))
            }
            Some(_) => return Err(invalid_attribute(name, "")),
        }
        Ok(())
    }

    fn add(&mut self, name: &str, value: String) -> Result<(), SqsError> {
        let invalid = || invalid_attribute(name, "");
        if let Some(number) = NUMBERS.iter().find(|number| name_of(number.label) == name) {
            let parsed = number.parse(&value).ok_or_else(invalid)?;
            if number.label == RETENTION.label {
                self.retention_s = Some(parsed);
            }
            self.put(number.label, Some(parsed.to_string()));
            return Ok(());
        }
        let label = TEXTS.into_iter().find(|label| name_of(label) == name);
        let label = label.ok_or_else(|| unknown_attribute(name))?;
        if value.len() > VALUE_BYTES_MAX || first_invalid(&value).is_some() {
            return Err(invalid());
        }
        let stored = match label {
            REDRIVE_POLICY => {
                let policy = RedrivePolicy::parse(&value)?;
                let stored = policy.as_ref().map(RedrivePolicy::to_json);
                self.redrive = Some(policy);
                stored
            }
            _ if value.is_empty() => None,
            REDRIVE_ALLOW_POLICY => RedriveAllowPolicy::parse(&value).map(|_| Some(value))?,
            POLICY
                if !serde_json::from_str(&value).is_ok_and(|policy: Value| policy.is_object()) =>
            {
                return Err(invalid());
            }
            MANAGED_SSE => {
                let is_on: bool = value.to_ascii_lowercase().parse().map_err(|_| invalid())?;
                is_on.then(|| "true".to_owned())
            }
            _ => Some(value),
        };
        self.put(label, stored);
        Ok(())
    }

    fn put(&mut self, label: &'static str, value: Option<String>) {
        self.labels.retain(|entry| entry.0 != label);
        self.labels.push((label, value));
    }

    fn sets(&self, label: &str) -> bool {
        self.labels.iter().any(|entry| entry.0 == label && entry.1.is_some())
    }
}

/// Replaces the labels that mirror the subscription's settings with the values in force, because a native client may
/// have changed those. Without a max age, the retention is the longest that SQS can express.
pub fn refresh(labels: &mut Labels, config: &SubscriptionConfig, arn: impl Fn(&str) -> String) {
    let longest_s = u64::from(*RETENTION.range.end());
    let retention_s = config.max_age_ms.map_or(longest_s, |ms| ms / 1_000);
    labels.insert(RETENTION.label.to_owned(), retention_s.to_string());
    let stored = labels.remove(REDRIVE_POLICY);
    let stored = stored.and_then(|text| RedrivePolicy::parse(&text).ok()?);
    if let Some(target) = &config.dead_letter {
        let same = stored.filter(|stored| stored.target == *target);
        let policy = RedrivePolicy {
            target_arn: same.map_or_else(|| arn(target), |stored| stored.target_arn),
            target: target.clone(),
            max_receives: config.max_deliveries,
        };
        labels.insert(REDRIVE_POLICY.to_owned(), policy.to_json());
    }
}

/// Returns every attribute that a client can set, with the value to report, if any.
pub fn report(
    labels: &Labels,
    is_fifo: bool,
) -> impl Iterator<Item = (&'static str, Option<String>)> {
    let numbers = NUMBERS.into_iter().map(move |number| {
        let value = match number.label {
            // A native client may have chosen an age beyond the range of SQS.
            label if label == RETENTION.label => labels.get(label).cloned(),
            label if label == KEY_REUSE.label && !labels.contains_key(KMS_KEY) => None,
            _ => Some(number.of(labels).to_string()),
        };
        (name_of(number.label), value)
    });
    let texts = TEXTS.into_iter().map(|label| {
        let default = (label == MANAGED_SSE).then(|| "false".to_owned());
        (name_of(label), labels.get(label).cloned().or(default))
    });
    let choices = CHOICES.into_iter().map(|choice| {
        if choice.is_chosen(labels) {
            (name_of(choice.label), choice.other)
        } else {
            (name_of(choice.label), choice.default)
        }
    });
    let fifo = choices.chain([(FIFO_QUEUE, "true")]);
    let fifo = fifo.map(move |(name, value)| (name, is_fifo.then(|| value.to_owned())));
    numbers.chain(texts).chain(fifo)
}

fn invalid_attribute(name: &str, reason: &str) -> SqsError {
    let text = format!("Invalid value for the parameter {name}.{reason}");
    SqsError::new(Kind::InvalidAttributeValue, text)
}

pub fn unknown_attribute(name: &str) -> SqsError {
    SqsError::new(Kind::InvalidAttributeName, format!("Unknown Attribute {}.", excerpt(name)))
}

fn name_of(label: &'static str) -> &'static str {
    label.split_once(':').map_or(label, |(_, name)| name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(attributes: Value) -> Result<Settings, SqsError> {
        Settings::parse(serde_json::from_value(attributes).unwrap(), false)
    }

    #[test]
    fn defaults_and_respaced_documents_are_no_difference() {
        let labels = Labels::from([(POLICY.to_owned(), r#"{"a":1,"b":2}"#.to_owned())]);
        let difference = |attributes| parse(attributes).unwrap().difference(&labels);
        let same = json!({"VisibilityTimeout": "030", "Policy": r#"{"b": 2, "a": 1}"#, "SqsManagedSseEnabled": "false"});
        assert_eq!(difference(same), None);
        assert_eq!(difference(json!({"VisibilityTimeout": "31"})), Some("VisibilityTimeout"));
        assert_eq!(difference(json!({"Policy": ""})), Some("Policy"));
        assert_eq!(difference(json!({"KmsMasterKeyId": "key"})), Some("KmsMasterKeyId"));
    }

    #[test]
    fn unknown_names_and_bad_values_are_told_apart() {
        let kind = |attributes| parse(attributes).unwrap_err().kind;
        for attributes in [
            json!({"DelaySeconds": "901"}),
            json!({"Policy": "[]"}),
            json!({"SqsManagedSseEnabled": "1"}),
        ] {
            assert_eq!(kind(attributes), Kind::InvalidAttributeValue);
        }
        let both = json!({"KmsMasterKeyId": "key", "SqsManagedSseEnabled": "true"});
        for attributes in [json!({"QueueArn": "a"}), json!({"FifoQueue": "true"}), both] {
            assert_eq!(kind(attributes), Kind::InvalidAttributeName);
        }
    }
}
