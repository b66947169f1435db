//! Every message fails once, waits, and then succeeds. Each first delivery makes room for a new message, so publishes,
//! nacks, retries and acks all run at once, as fast as the broker allows.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use millpond_client::{Nack, Offset};
use millpond_drill::bench::consume::PREFETCH;
use millpond_drill::bench::publish::message;

use super::workloads::{Bench, Measurement, SLICE, SUBSCRIPTION, Workload, in_time, received};
use crate::failure::Failure;

/// When the retry of each failed message is due.
#[derive(Default)]
struct Waiting(HashMap<Offset, Instant>);

impl Bench {
    /// The time lasts until the last ack is durable. A latency is the time by which a retry was late.
    pub async fn retries(&self, topic: &str) -> Result<Measurement, Failure> {
        let mut producer = self.publisher.producer(topic).open().await?;
        let subscribing = self.consumer.subscribe(topic, SUBSCRIPTION);
        let mut deliveries = subscribing.prefetch(PREFETCH).open().await?;
        let message = message(self.size);
        let mut waiting = Waiting::default();
        let mut meter = self.meter(Workload::Retries, topic);
        let end = meter.began + self.duration;
        let mut shown_at = meter.began;
        for _ in 0..self.in_flight {
            drop(producer.enqueue(message.clone()).await?);
        }
        let mut sent = self.in_flight as u64;
        while meter.completed.operations < sent {
            let next = received(deliveries.next()).await;
            if next.is_err() {
                // A failed publish would be the cause of a silence.
                producer.flush().await?;
            }
            let delivery = next?;
            let now = Instant::now();
            if delivery.attempt() == 1 {
                waiting.fail(delivery.offset(), now);
                drop(delivery.nack(Nack::new("the bench fails it once").delay(DELAY)));
                if now < end && sent < self.messages_max {
                    drop(producer.enqueue(message.clone()).await?);
                    sent += 1;
                }
            } else {
                if let Some(lateness) = waiting.retry(delivery.offset(), now)? {
                    meter.completed.latencies.record(lateness);
                }
                meter.completed.operations += 1;
                let ack = delivery.ack_later();
                if meter.completed.operations == sent {
                    in_time(ack).await?;
                }
            }
            if now - shown_at >= SLICE {
                meter.show();
                shown_at = now;
            }
        }
        let measurement = meter.stop();
        deliveries.close().await;
        producer.close().await?;
        self.check_backlog(topic, 0).await?;
        Ok(measurement)
    }
}

impl Waiting {
    fn fail(&mut self, offset: Offset, now: Instant) {
        self.0.insert(offset, now + DELAY);
    }

    /// Returns how late a retry is, if its failure was the bench's. Fails if it is early.
    fn retry(&mut self, offset: Offset, now: Instant) -> Result<Option<Duration>, Failure> {
        match self.0.remove(&offset) {
            Some(due) if now + CLOCK_ERROR_MAX < due => Err(Failure::Incomplete(format!(
                "the retry of message {offset} came {} ms early",
                (due - now).as_millis()
            ))),
            due => Ok(due.map(|due| now.saturating_duration_since(due))),
        }
    }
}

const DELAY: Duration = Duration::from_millis(100);
/// The broker's clock counts whole milliseconds, and is not this machine's.
const CLOCK_ERROR_MAX: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_early_retry_fails_the_bench_and_a_late_one_is_timed() {
        let mut waiting = Waiting::default();
        let now = Instant::now();
        waiting.fail(Offset(0), now);
        waiting.fail(Offset(1), now);
        let failure = waiting.retry(Offset(0), now + DELAY / 2).unwrap_err();
        assert!(failure.to_string().contains("50 ms early"), "{failure}");
        let lateness = waiting.retry(Offset(1), now + DELAY * 3).unwrap();
        assert_eq!(lateness, Some(DELAY * 2));
    }
}
