//! GetQueueAttributes and SetQueueAttributes.

use super::{Call, Outcome};
use crate::http::sqs::error::SqsError;
use crate::http::sqs::fifo::is_fifo;
use crate::http::sqs::redrive::{RedriveAllowPolicy, RedrivePolicy};
use crate::http::sqs::request::{GetQueueAttributes, SetQueueAttributes};
use crate::http::sqs::response::{Repeated, Writer};
use crate::http::sqs::settings::{self, REDRIVE_ALLOW_POLICY, Settings};
use crate::service::admin::queues::{DeadLetterLink, QueueChange};

impl Call<'_> {
    pub(super) async fn get_attributes(
        &self,
        input: GetQueueAttributes,
        out: &mut Writer,
    ) -> Outcome {
        let queue = self.queue(input.queue_url)?;
        let wanted = input.attribute_names.all("AttributeNames")?;
        let (info, labels) = self.describe_in_force(&queue).await?;
        let numbers = [
            ("ApproximateNumberOfMessages", info.ready),
            ("ApproximateNumberOfMessagesNotVisible", info.not_visible),
            ("ApproximateNumberOfMessagesDelayed", info.delayed),
            ("CreatedTimestamp", info.created_at.0 / 1_000_000),
            ("LastModifiedTimestamp", info.changed_at.0 / 1_000_000),
        ];
        let mut known = vec![("All", None), ("QueueArn", Some(self.arn(&queue)))];
        known.extend(numbers.map(|(name, number)| (name, Some(number.to_string()))));
        let is_fifo = is_fifo(&queue, info.is_ordered);
        known.extend(settings::report(&labels, is_fifo));
        if let Some(name) = wanted.iter().find(|name| known.iter().all(|entry| entry.0 != *name)) {
            return Err(settings::unknown_attribute(name));
        }
        let is_wanted = |name| wanted.iter().any(|wanted| wanted == name || wanted == "All");
        let selected = known
            .into_iter()
            .filter_map(|(name, value)| Some((name, value.filter(|_| is_wanted(name))?)));
        out.map(Repeated("Attributes", "Attribute"), "Name", selected, |out, value| {
            out.string(&value)
        });
        Ok(())
    }

    pub(super) async fn set_attributes(&self, input: SetQueueAttributes) -> Outcome {
        let queue = self.queue(input.queue_url)?;
        if input.attributes.0.count == 0 {
            return Err(SqsError::missing("Attribute.Name"));
        }
        let info = self.describe(&queue).await?;
        let is_fifo = is_fifo(&queue, info.is_ordered);
        let settings = Settings::parse(input.attributes, is_fifo)?;
        settings.check_against(&info.labels)?;
        let change = self.change_for(&queue, is_fifo, &settings).await?;
        self.update(&queue, change).await
    }

    /// Returns the change that applies `settings` to a queue.
    pub(super) async fn change_for(
        &self,
        queue: &str,
        is_fifo: bool,
        settings: &Settings,
    ) -> Result<QueueChange, SqsError> {
        if let Some(Some(policy)) = &settings.redrive {
            self.check_target(queue, is_fifo, policy).await?;
        }
        let link = |policy: &RedrivePolicy| DeadLetterLink {
            topic: policy.target.clone(),
            max_deliveries: policy.max_receives,
        };
        let labels =
            settings.labels.iter().map(|(label, value)| ((*label).to_owned(), value.clone()));
        Ok(QueueChange {
            labels: labels.collect(),
            max_age_ms: settings.retention_s.map(|seconds| u64::from(seconds) * 1_000),
            dead_letter: settings.redrive.as_ref().map(|policy| policy.as_ref().map(link)),
            is_setting: true,
        })
    }

    /// Checks that the dead-letter queue exists and accepts `queue` as a source. As in SQS, later changes to what it
    /// accepts do not affect the link.
    async fn check_target(
        &self,
        queue: &str,
        is_source_fifo: bool,
        policy: &RedrivePolicy,
    ) -> Outcome {
        let target = self.describe(&policy.target).await;
        let target = target.map_err(|error| {
            error.if_no_queue(|| policy.refusal("Dead letter target does not exist."))
        })?;
        if is_fifo(&policy.target, target.is_ordered) != is_source_fifo {
            return Err(
                policy.refusal("Dead-letter queue must be same type of queue as the source.")
            );
        }
        let allowed =
            target.labels.get(REDRIVE_ALLOW_POLICY).map(|text| RedriveAllowPolicy::parse(text));
        if allowed.transpose()?.is_none_or(|allowed| allowed.allows(queue)) {
            Ok(())
        } else {
            Err(policy.refusal(
                "The RedriveAllowPolicy of the dead letter target does not allow this queue.",
            ))
        }
    }
}
