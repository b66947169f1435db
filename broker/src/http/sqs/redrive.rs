//! Parses the two documents that link a queue to its dead-letter queue.

use serde_json::{Map, Value, json};

use super::error::SqsError;
use super::names::queue_of_arn;
use super::request::Integer;

const RECEIVES_MAX: u32 = 1_000;
const SOURCE_QUEUES_MAX: usize = 10;

/// Where a queue's messages go after too many receives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedrivePolicy {
    pub target_arn: String,
    pub target: String,
    pub max_receives: u32,
}

impl RedrivePolicy {
    /// Parses a policy. An empty text or an empty document means none.
    pub fn parse(text: &str) -> Result<Option<Self>, SqsError> {
        let invalid = |reason: &str| SqsError::invalid_value("RedrivePolicy", text, reason);
        let fields: Map<String, Value> = match text {
            "" => Map::new(),
            _ => serde_json::from_str(text)
                .map_err(|_| invalid("Redrive policy is not a valid JSON map."))?,
        };
        if fields.is_empty() {
            return Ok(None);
        }
        let field = |name| {
            let missing = || {
                invalid(&format!("Redrive policy does not contain mandatory attribute: {name}."))
            };
            fields.get(name).ok_or_else(missing)
        };
        let target_arn = field("deadLetterTargetArn")?.as_str().unwrap_or_default();
        let target = queue_of_arn(target_arn)
            .ok_or_else(|| invalid("Invalid value for deadLetterTargetArn."))?;
        let count = serde_json::from_value::<Integer>(field("maxReceiveCount")?.clone());
        let max_receives = count.ok().and_then(|count| count.within(&(1..=RECEIVES_MAX)));
        let reason =
            "Invalid value for maxReceiveCount, valid values are from 1 to 1000 both inclusive.";
        Ok(Some(Self {
            target_arn: target_arn.to_owned(),
            target: target.to_owned(),
            max_receives: max_receives.ok_or_else(|| invalid(reason))?,
        }))
    }

    /// Returns the policy as SQS reports it, with the count as a number.
    pub fn to_json(&self) -> String {
        json!({"deadLetterTargetArn": self.target_arn, "maxReceiveCount": self.max_receives})
            .to_string()
    }

    /// Returns the error for a well-formed policy that cannot be applied.
    pub fn refusal(&self, reason: &str) -> SqsError {
        SqsError::invalid_value("RedrivePolicy", &self.to_json(), reason)
    }
}

/// The queues that may name a queue as their dead-letter queue.
#[derive(Debug, PartialEq, Eq)]
pub enum RedriveAllowPolicy {
    All,
    Only(Vec<String>),
}

impl RedriveAllowPolicy {
    pub fn parse(text: &str) -> Result<Self, SqsError> {
        let invalid = |reason| SqsError::invalid_value("RedriveAllowPolicy", text, reason);
        let fields: Map<String, Value> = serde_json::from_str(text)
            .map_err(|_| invalid("Redrive allow policy is not a valid JSON map."))?;
        let sources: Option<Vec<String>> = match fields.get("sourceQueueArns") {
            None | Some(Value::Null) => Some(Vec::new()),
            Some(Value::Array(arns)) => {
                arns.iter().map(|arn| Some(queue_of_arn(arn.as_str()?)?.to_owned())).collect()
            }
            Some(_) => None,
        };
        let sources =
            sources.ok_or_else(|| invalid("sourceQueueArns must be a list of queue ARNs."))?;
        match (fields.get("redrivePermission").and_then(Value::as_str), sources.len()) {
            (Some("allowAll"), 0) => Ok(Self::All),
            (Some("denyAll"), 0) | (Some("byQueue"), 1..=SOURCE_QUEUES_MAX) => {
                Ok(Self::Only(sources))
            }
            (Some("byQueue"), _) => {
                Err(invalid("The permission byQueue needs 1 to 10 sourceQueueArns."))
            }
            (Some("allowAll" | "denyAll"), _) => {
                Err(invalid("Only the permission byQueue can have sourceQueueArns."))
            }
            _ => Err(invalid("redrivePermission must be allowAll, denyAll or byQueue.")),
        }
    }

    pub fn allows(&self, source: &str) -> bool {
        match self {
            Self::All => true,
            Self::Only(sources) => sources.iter().any(|allowed| allowed == source),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ARN: &str = "arn:aws:sqs:eu-west-1:123456789012:dead";

    #[test]
    fn the_receive_count_may_be_text_and_is_reported_as_a_number() {
        let parse = |count: Value| {
            RedrivePolicy::parse(
                &json!({"maxReceiveCount": count, "deadLetterTargetArn": ARN}).to_string(),
            )
        };
        let policy = parse("5".into()).unwrap().unwrap();
        assert_eq!(policy.target, "dead");
        assert_eq!(
            policy.to_json(),
            format!(r#"{{"deadLetterTargetArn":"{ARN}","maxReceiveCount":5}}"#)
        );
        for count in [json!(0), json!(1_001), json!("x"), json!(null)] {
            assert!(parse(count).is_err());
        }
        assert_eq!(RedrivePolicy::parse("{}"), Ok(None));
    }

    #[test]
    fn only_a_permission_by_queue_lists_sources() {
        let parse = |permission: &str, arns: &[&str]| {
            RedriveAllowPolicy::parse(
                &json!({"redrivePermission": permission, "sourceQueueArns": arns}).to_string(),
            )
        };
        let listed = parse("byQueue", &[ARN]).unwrap();
        assert!(listed.allows("dead") && !listed.allows("other"));
        assert!(!parse("denyAll", &[]).unwrap().allows("dead"));
        let invalid: [(_, &[_]); 5] = [
            ("byQueue", &[]),
            ("byQueue", &[ARN; 11]),
            ("byQueue", &["x"]),
            ("allowAll", &[ARN]),
            ("some", &[]),
        ];
        for (permission, arns) in invalid {
            assert!(parse(permission, arns).is_err(), "{permission} {arns:?}");
        }
    }
}
