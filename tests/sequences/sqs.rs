//! The main subscription as an SQS queue: creating it, and sending, receiving and settling through the SQS API.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::book::{Account, Lease};
use crate::consumer::Outcome;
use crate::dice::Dice;
use crate::features::{Feature, Plan, merge};
use crate::jobs::count;
use crate::listing::read_unfinished;
use crate::world::Api;

pub struct Queue {
    pub name: String,
    pub dead_letter_name: String,
    /// Whether a send names its group. In a standard queue, that switches fair sharing on.
    pub has_groups: bool,
    pub was_purged: bool,
    /// The native settings that its subscription starts with.
    pub settings: Value,
}

impl Queue {
    /// Creates the queue and its dead-letter queue, and gives them the plan's settings.
    pub async fn create(api: &Api, plan: &Plan, name: &str, dice: &mut Dice) -> Result<Self> {
        let is_fifo = plan.has(Feature::Order) || plan.has(Feature::Blocking);
        let suffix = if is_fifo { ".fifo" } else { "" };
        let receives = dice.pick([1, 2, 2]);
        let mut settings = plan.subscription.clone();
        settings.as_object_mut().unwrap().remove("max_attempts");
        let mut in_force =
            json!({"max_deliveries": receives, "drop_expired": !plan.has(Feature::Blocking)});
        merge(&mut in_force, settings.clone());
        let queue = Self {
            was_purged: false,
            settings: in_force,
            name: format!("{name}{suffix}"),
            dead_letter_name: format!("{name}-dead{suffix}"),
            has_groups: is_fifo || plan.has(Feature::Fairness),
        };
        let mut attributes = if is_fifo { json!({"FifoQueue": "true"}) } else { json!({}) };
        let create = json!({"QueueName": queue.dead_letter_name, "Attributes": attributes});
        api.sqs("CreateQueue", &create).await?.expect_success()?;

        let topic = format!("/v1/topics/{}", queue.name);
        let subscription = format!("{topic}/subscriptions/sqs");
        let policy = json!({"deadLetterTargetArn": arn(&queue.dead_letter_name), "maxReceiveCount": receives}).to_string();
        if plan.has(Feature::Blocking) {
            // Blocking can be set only at creation, and only by the native API.
            api.change("PUT", &topic, &plan.topic).await?;
            api.change("PUT", &subscription, &settings).await?;
            let set = json!({"QueueUrl": queue.url(), "Attributes": {"RedrivePolicy": policy}});
            api.sqs("SetQueueAttributes", &set).await?.expect_success()?;
            return Ok(queue);
        }
        attributes["RedrivePolicy"] = policy.into();
        let create = json!({"QueueName": queue.name, "Attributes": attributes});
        api.sqs("CreateQueue", &create).await?.expect_success()?;
        settings.as_object_mut().unwrap().remove("order_by_key");
        for (path, settings) in [(topic, &plan.topic), (subscription, &settings)] {
            if *settings != json!({}) {
                api.change("PATCH", &path, settings).await?;
            }
        }
        Ok(queue)
    }

    pub fn url(&self) -> String {
        format!("http://localhost/123456789012/{}", self.name)
    }

    pub fn send_request(&self, message: &Value) -> Value {
        let mut attributes = message["headers"].clone();
        for value in attributes.as_object_mut().unwrap().values_mut() {
            *value = json!({"DataType": "String", "StringValue": value});
        }
        let mut request = json!({"QueueUrl": self.url(), "MessageBody": message["payload"], "MessageAttributes": attributes});
        if self.has_groups {
            request["MessageGroupId"] = message["key"].clone();
        }
        if self.name.ends_with(".fifo") {
            request["MessageDeduplicationId"] = message["payload"].clone();
        }
        request
    }

    /// Receives up to `count` messages. SQS does not tell their offsets, so they are found among the leased messages.
    pub async fn receive(&self, api: &Api, account: &Account, count: usize) -> Result<Vec<Lease>> {
        let request = json!({"QueueUrl": self.url(), "MaxNumberOfMessages": count.min(10), "VisibilityTimeout": 3_600});
        let received: Value = api.sqs("ReceiveMessage", &request).await?.json()?;
        let Some(messages) = received["Messages"].as_array().filter(|all| !all.is_empty()) else {
            return Ok(Vec::new());
        };
        let mut leased = read_unfinished(api, &account.path, "&state=leased").await?;
        leased.retain(|offset, _| !account.holds(*offset));
        let lease = |message: &Value| {
            let listed = leased.values().find(|listed| message["Body"] == listed.payload);
            let offset = listed.context("a received message is not listed as leased")?.offset;
            Ok(Lease {
                offset,
                payload: leased.remove(&offset).unwrap().payload,
                receipt: message["ReceiptHandle"].as_str().context("no receipt handle")?.to_owned(),
                is_sqs: true,
                last_attempt: None,
            })
        };
        messages.iter().map(lease).collect()
    }

    /// Moves the dead letters back with a move task, and returns the number that it reports.
    pub async fn move_back(&self, api: &Api) -> Result<u64> {
        let source = json!({"SourceArn": arn(&self.dead_letter_name)});
        api.sqs("StartMessageMoveTask", &source).await?.expect_success()?;
        api.settle_down().await?;
        let tasks: Value = api.sqs("ListMessageMoveTasks", &source).await?.json()?;
        let task = &tasks["Results"][0];
        ensure!(task["Status"] != "RUNNING", "a move task does not end: {task}");
        count(task, "ApproximateNumberOfMessagesMoved")
    }

    /// Deletes the messages to be acknowledged. SQS knows only one way to fail, which is to make a message visible.
    pub async fn settle(&self, api: &Api, settlements: &[(Lease, Outcome)]) -> Result<()> {
        let mut deletes = Vec::new();
        let mut failures = Vec::new();
        for (lease, outcome) in settlements {
            let mut entry =
                json!({"Id": format!("m{}", lease.offset), "ReceiptHandle": lease.receipt});
            if *outcome == Outcome::Ack {
                deletes.push(entry);
            } else {
                entry["VisibilityTimeout"] = 0.into();
                failures.push(entry);
            }
        }
        for (action, entries) in
            [("DeleteMessageBatch", deletes), ("ChangeMessageVisibilityBatch", failures)]
        {
            if !entries.is_empty() {
                let result: Value = api
                    .sqs(action, &json!({"QueueUrl": self.url(), "Entries": entries}))
                    .await?
                    .json()?;
                let successes = result["Successful"].as_array().map_or(0, Vec::len);
                ensure!(successes == entries.len(), "a valid receipt handle is refused: {result}");
            }
        }
        Ok(())
    }
}

fn arn(name: &str) -> String {
    format!("arn:aws:sqs:us-east-1:123456789012:{name}")
}
