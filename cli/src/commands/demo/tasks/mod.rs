//! The demo's default workload: a shop's tasks on one queue, with a worker, and a bank that keeps going down.

mod shop;
mod story;
mod worker;

use std::sync::Arc;
use std::time::Duration;

use millpond_client::{Client, Error, StartAt, SubscriptionConfig};
use millpond_protocol::name::default_dead_letter;

use self::shop::{SUBSCRIPTION, Shop, TASKS, TOPIC};
pub use self::story::Story;
use self::worker::Worker;
use super::workload::{RETENTION_MS, Workload, limited, publish};

/// The tasks that are worth a look, one per line.
pub const TOUR: &str = "  \
  charge        needs a bank that is about to go down
  call_webhook  fails now and then, and succeeds on a retry
  sync_contact  has a bug that leaves dead letters; retry them, and they succeed";

/// The jobs that each task gets at once, so that there is something to see from the start.
const BACKLOG: u64 = 6;

/// Creates the queue, and starts the worker and the senders. The bank stays up until the story is run.
pub async fn open(
    client: &Client,
    api: &str,
    token: &str,
    workload: &mut Workload,
) -> Result<Story, Error> {
    client.create_topic(TOPIC, limited(RETENTION_MS)).await?;
    let dead_letters = default_dead_letter(TOPIC, SUBSCRIPTION);
    client.create_topic(&dead_letters, limited(0)).await?;
    let config = SubscriptionConfig::default();
    client.create_subscription(TOPIC, SUBSCRIPTION, config, StartAt::Earliest).await?;

    let shop = Arc::new(Shop::default());
    let worker = Worker::new(api, token, Arc::clone(&shop));
    worker.register().await?;
    workload.spawn("worker", worker.run());

    let mut producer = client.producer(TOPIC).open().await?;
    for task in &TASKS {
        for number in 0..BACKLOG {
            drop(producer.enqueue(task.job(number)).await?);
        }
        let pause = Duration::from_millis(task.every_ms);
        let sender = publish(producer.clone(), move |number| task.job(number), BACKLOG, pause);
        workload.spawn(format!("sender of {}", task.name), sender);
    }
    producer.flush().await?;
    Ok(Story::new(client.clone(), shop))
}
