//! Takes the bank down and up again, and narrates what the broker does about it.
//!
//! Only the bank follows a script. Each statement about the queue waits until the broker reports it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use millpond_client::{Client, Error, ListTasks, TaskStatus};
use millpond_queue::counted;
use tokio::time::sleep;

use super::shop::{CHARGE, SUBSCRIPTION, Shop, TOPIC};
use crate::output::{self, Format};
use crate::values::duration::format_ms;

pub struct Story {
    client: Client,
    shop: Arc<Shop>,
}

/// The broker's figures at one moment.
#[derive(Default)]
struct Reading {
    charge: TaskStatus,
    others_succeeded: u64,
}

impl Reading {
    const fn unfinished_charges(&self) -> u64 {
        self.charge.ready + self.charge.retrying + self.charge.running
    }
}

impl Story {
    pub(super) const fn new(client: Client, shop: Arc<Shop>) -> Self {
        Self { client, shop }
    }

    /// Repeats the outage, with pauses of the same length, so that a late visitor sees one too.
    pub async fn run(self, outage: Duration, format: Format) -> Result<(), Error> {
        let started = Instant::now();
        let say = move |text: &str| {
            let seconds = started.elapsed().as_secs();
            if format == Format::Human {
                // The demo goes on without a reader.
                drop(output::line(format!("{:>2}:{:02}  {text}", seconds / 60, seconds % 60)));
            }
        };
        let mut pause = outage.min(FIRST_PAUSE_MAX);
        loop {
            say(&format!("The bank will go down in {}.", format_ms(pause.as_millis() as u64)));
            sleep(pause).await;
            self.play_outage(outage, say).await?;
            pause = outage;
        }
    }

    async fn play_outage(&self, length: Duration, say: impl Fn(&str)) -> Result<(), Error> {
        let before = self.read_when(|_| true).await?;
        *self.shop.is_bank_down.write().await = true;
        say("The bank is down, so every job of `charge` fails.");

        self.read_when(|now| now.charge.outage.is_some()).await?;
        say(
            "The broker has noticed the outage. It holds back `charge`, and tries only a few jobs.",
        );
        for _ in 0..REPORTS {
            sleep(length / REPORTS).await;
            let now = self.read_when(|_| true).await?;
            // A failover resets the totals.
            let others = now.others_succeeded.saturating_sub(before.others_succeeded);
            say(&format!(
                "`charge` has {} waiting. Meanwhile the other tasks have finished {others}.",
                counted(now.unfinished_charges(), "job")
            ));
        }

        *self.shop.is_bank_down.write().await = false;
        say("The bank is back. The broker will find that out with the next job that it tries.");
        let after = self
            .read_when(|now| now.charge.outage.is_none() && now.unfinished_charges() == 0)
            .await?;
        let before = before.charge.totals;
        let after = after.charge.totals;
        say(&format!(
            "`charge` has caught up: {} succeeded, with {} spent and {}.\n",
            counted(after.acked.saturating_sub(before.acked), "job"),
            counted(self.shop.attempts_spent.swap(0, Ordering::Relaxed), "attempt"),
            counted(after.dead.saturating_sub(before.dead), "dead letter"),
        ));
        Ok(())
    }

    /// Polls the broker until its figures meet a condition. That takes as long as a visitor keeps `charge` paused.
    async fn read_when(&self, is_met: fn(&Reading) -> bool) -> Result<Reading, Error> {
        loop {
            match self.read().await {
                Ok(reading) if is_met(&reading) => return Ok(reading),
                Err(error) if !error.is_retriable() => return Err(error),
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn read(&self) -> Result<Reading, Error> {
        let mut query = ListTasks::default();
        let mut reading = Reading::default();
        query.topic = Some(TOPIC.into());
        query.subscription = Some(SUBSCRIPTION.into());
        for task in self.client.tasks(&query).await?.tasks {
            match task.task.as_deref() {
                Some(CHARGE) => reading.charge = task,
                _ => reading.others_succeeded += task.totals.acked,
            }
        }
        Ok(reading)
    }
}

/// The time that a visitor gets to open the console.
const FIRST_PAUSE_MAX: Duration = Duration::from_secs(15);
/// The number of progress lines in one outage.
const REPORTS: u32 = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
