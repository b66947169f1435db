//! AddPermission and RemovePermission. They edit the `Policy` attribute, which is stored but grants nothing.

use serde_json::{Map, Value, json};

use super::{Call, Outcome};
use crate::http::sqs::error::{Kind, SqsError};
use crate::http::sqs::request::{Permission, required};
use crate::http::sqs::settings::{POLICY, VALUE_BYTES_MAX};
use crate::http::sqs::text::is_identifier;
use crate::service::admin::queues::QueueChange;

/// The maximum number of actions in one statement.
const ACTIONS_MAX: usize = 7;
/// The actions that SQS lets the owner of a queue grant to other accounts.
const SHARED_ACTIONS: [&str; 9] = [
    "*",
    "ChangeMessageVisibility",
    "DeleteMessage",
    "GetQueueAttributes",
    "GetQueueUrl",
    "ListDeadLetterSourceQueues",
    "PurgeQueue",
    "ReceiveMessage",
    "SendMessage",
];

impl Call<'_> {
    pub(super) async fn add_permission(&self, input: Permission) -> Outcome {
        let queue = self.queue(input.queue_url)?;
        let label = required("Label", input.label)?;
        if !is_identifier(&label) {
            let reason = "Can only include alphanumeric characters, hyphens, or underscores. 1 to 80 in length";
            return Err(SqsError::invalid_value("Label", &label, reason));
        }
        let statement = json!({
            "Sid": label,
            "Effect": "Allow",
            "Action": actions(input.actions.all("Actions")?)?,
            "Principal": {"AWS": principals(input.account_ids.all("AWSAccountIds")?)?},
            "Resource": self.arn(&queue),
        });
        let add = |statements: &mut Vec<Value>| {
            if statements.iter().any(|statement| statement["Sid"] == label) {
                return Err(SqsError::invalid_value("Label", &label, "Already exists."));
            }
            statements.push(statement);
            Ok(())
        };
        self.edit_policy(&queue, add).await
    }

    pub(super) async fn remove_permission(&self, input: Permission) -> Outcome {
        let queue = self.queue(input.queue_url)?;
        let label = required("Label", input.label)?;
        let remove = |statements: &mut Vec<Value>| {
            let found = statements.iter().position(|statement| statement["Sid"] == label);
            statements
                .remove(found.ok_or_else(|| {
                    SqsError::invalid_value("Label", &label, "can't find label.")
                })?);
            Ok(())
        };
        self.edit_policy(&queue, remove).await
    }

    /// Changes the statements of a queue's policy. A policy without statements is removed.
    async fn edit_policy(
        &self,
        queue: &str,
        edit: impl FnOnce(&mut Vec<Value>) -> Outcome,
    ) -> Outcome {
        let _editing = self.begin_label_edit().await?;
        let labels = self.describe(queue).await?.labels;
        let stored = labels.get(POLICY).and_then(|text| serde_json::from_str(text).ok());
        let mut policy = stored.unwrap_or_else(|| {
            let id = format!("{}/SQSDefaultPolicy", self.arn(queue));
            Map::from_iter([
                ("Version".to_owned(), "2012-10-17".into()),
                ("Id".to_owned(), id.into()),
            ])
        });
        let mut statements = match policy.remove("Statement") {
            Some(Value::Array(statements)) => statements,
            single => single.into_iter().collect(),
        };
        edit(&mut statements)?;
        let text = (!statements.is_empty()).then(|| {
            policy.insert("Statement".to_owned(), statements.into());
            Value::Object(policy).to_string()
        });
        if text.as_ref().is_some_and(|text| text.len() > VALUE_BYTES_MAX) {
            return Err(SqsError::new(
                Kind::OverLimit,
                format!("The policy would exceed {VALUE_BYTES_MAX} bytes."),
            ));
        }
        let labels = vec![(POLICY.to_owned(), text)];
        self.update(queue, QueueChange { labels, is_setting: true, ..QueueChange::default() }).await
    }
}

fn actions(names: Vec<String>) -> Result<Value, SqsError> {
    if names.is_empty() {
        return Err(SqsError::missing("Actions"));
    }
    if names.len() > ACTIONS_MAX {
        let text = format!("{} Actions were found, maximum allowed is {ACTIONS_MAX}.", names.len());
        return Err(SqsError::new(Kind::OverLimit, text));
    }
    if let Some(name) = names.iter().find(|name| !SHARED_ACTIONS.contains(&name.as_str())) {
        let reason = "Only the queue owner is allowed to invoke this action.";
        return Err(SqsError::invalid_value("ActionName", &format!("SQS:{name}"), reason));
    }
    Ok(one_or_list(names.iter().map(|name| format!("SQS:{name}")).collect()))
}

fn principals(accounts: Vec<String>) -> Result<Value, SqsError> {
    let is_account = |id: &String| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_digit());
    if accounts.is_empty() || !accounts.iter().all(is_account) {
        return Err(SqsError::invalid_value(
            "PrincipalId",
            &format!("[{}]", accounts.join(", ")),
            "Unable to verify.",
        ));
    }
    Ok(one_or_list(accounts.iter().map(|id| format!("arn:aws:iam::{id}:root")).collect()))
}

/// Returns a single item without a list around it, as policies do.
fn one_or_list(mut items: Vec<String>) -> Value {
    if items.len() == 1 { items.remove(0).into() } else { items.into() }
}
