//! The parts that both of the demo's workloads use.

use std::time::Duration;

use millpond_client::{Error, Message, OnLimit, Producer, TopicConfig};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::output::{self, Format};

/// The key of an order that has a job which fails twice, and succeeds within the demo's first seconds.
pub const RETRIED_ORDER: &str = "A-10005";
pub const RETENTION_MS: u64 = 86_400_000;
const TOPIC_MESSAGES_MAX: u64 = 20_000;

/// The clients of a workload, which run until this is dropped.
pub struct Workload {
    clients: JoinSet<()>,
    format: Format,
}

impl Workload {
    pub fn new(format: Format) -> Self {
        let clients = JoinSet::new();
        Self { clients, format }
    }

    /// Starts a client. If it fails, as when a visitor deletes its topic, the rest of the demo goes on.
    pub fn spawn(
        &mut self,
        what: impl Into<String>,
        client: impl Future<Output = Result<(), Error>> + Send + 'static,
    ) {
        let what = what.into();
        let client = Box::pin(client);
        let format = self.format;
        self.clients.spawn(async move {
            if let Err(error) = client.await {
                output::warn(format, format!("the demo's {what} has stopped: {error}"));
            }
        });
    }
}

/// Returns the settings of a topic that drops its oldest messages at a limit, so that the demo can run for days.
pub fn limited(retention_ms: u64) -> TopicConfig {
    TopicConfig {
        retention_ms,
        max_messages: Some(TOPIC_MESSAGES_MAX),
        on_limit: OnLimit::Drop,
        ..TopicConfig::default()
    }
}

/// Sends the messages from number `first` on, one at a time, with `pause` between them on average.
pub async fn publish(
    producer: Producer,
    message: impl Fn(u64) -> Message,
    first: u64,
    pause: Duration,
) -> Result<(), Error> {
    for number in first.. {
        // Vary the pause from half to one and a half, so that the charts are not flat.
        sleep(pause.mul_f64(0.5 + (number * 37 % 100) as f64 / 100.0)).await;
        let message = message(number);
        match producer.send(message).await {
            Err(error) if !error.is_retriable() && error != Error::Ambiguous => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

pub fn labelled(payload: String, key: String) -> Message {
    Message::new(payload).key(key).header("content-type", "application/json")
}

pub fn order_id(number: u64) -> String {
    format!("A-{}", number.saturating_add(10_000))
}
