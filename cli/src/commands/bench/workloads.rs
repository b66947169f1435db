//! The settings and the meter of all measurements, and the default measurements, whose loads are the load bench's.

use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use millpond_client::{Client, Error};
use millpond_drill::bench::Completed;
use millpond_drill::bench::consume::AckingConsumer;
use millpond_drill::bench::format::grouped;
use millpond_drill::bench::latency::Latencies;
use millpond_drill::bench::pacing::{Pace, timestamp};
use millpond_drill::bench::publish::{Pipeline, message};
use tokio::task::spawn_blocking;

use crate::failure::Failure;
use crate::output::{self, Format, progress};

pub const SUBSCRIPTION: &str = "bench";
/// The time between two updates of the progress bar.
pub const SLICE: Duration = Duration::from_millis(100);
/// The longest unmeasured time before a measurement, in which windows and files grow.
const WARM_UP_MAX: Duration = Duration::from_millis(500);
/// How long a consumer waits for the broker. It would otherwise reconnect forever.
pub const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The connections and settings of a run.
#[derive(Clone)]
pub struct Bench {
    pub publisher: Client,
    pub consumer: Client,
    /// The clients that the senders of tasks share. The other parts have none.
    pub senders: Vec<Client>,
    /// The slots of the worker of tasks.
    pub concurrency: usize,
    /// The number of clients that publish.
    pub clients: usize,
    pub repeats: u32,
    /// The measured time of one repeat.
    pub duration: Duration,
    pub size: usize,
    /// At most half of `messages_max`.
    pub in_flight: usize,
    pub rate: u32,
    /// The maximum number of messages published to one topic, and so in one repeat.
    pub messages_max: u64,
    /// The limit from which `messages_max` follows.
    pub byte_limit: ByteLimit,
    pub format: Format,
}

/// A limit on the bytes that a workload publishes.
#[derive(Copy, Clone, Debug, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ByteLimit {
    MaxBytes,
    DiskFree,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Workload {
    Publish,
    Consume,
    Latency,
    Tasks,
    Stream,
    Retries,
    Backpressure,
}

pub struct Measurement {
    pub workload: Workload,
    pub messages: u64,
    /// The messages before the measured time.
    pub warm_up_messages: u64,
    pub elapsed: Duration,
    pub latencies: Latencies,
}

/// A running measurement and its progress bar.
pub struct Meter {
    workload: Workload,
    pub began: Instant,
    duration: Duration,
    pub completed: Completed,
    pub warm_up_messages: u64,
    bar: ProgressBar,
}

impl Bench {
    /// Publishes as fast as the broker acknowledges, and then consumes that backlog.
    pub async fn throughput(&self, topic: &str) -> Result<Vec<Measurement>, Failure> {
        let (published, backlog) = self.publish(topic).await?;
        // The broker starts to deliver at once, so the time counts from before the consumer opens.
        let mut meter = self.meter(Workload::Consume, topic);
        let mut consumer =
            AckingConsumer::open(self.consumer.subscribe(topic, SUBSCRIPTION), backlog).await?;
        while consumer.left() > 0
            && let Some(end) = meter.next_slice()
        {
            in_time(consumer.run(end, u64::MAX, Some(&mut meter.completed))).await?;
        }
        in_time(consumer.drain(Some(&mut meter.completed))).await?;
        let consumed = meter.stop();
        consumer.finish().await;
        Ok(vec![published, consumed])
    }

    /// Publishes as fast as the broker acknowledges. Also returns the number of all messages that were stored.
    pub async fn publish(&self, topic: &str) -> Result<(Measurement, u64), Failure> {
        let producer = self.publisher.producer(topic).open().await?;
        let mut pipeline =
            Pipeline::with_producers(vec![producer], message(self.size), self.in_flight)
                .timing_every_message();
        let mut meter = self.meter(Workload::Publish, topic);
        pipeline.send_at_most(self.messages_max / 10);
        let mut backlog = pipeline.run(Instant::now() + self.warm_up(), u64::MAX, None).await?;
        // A message that is still in flight would be counted without the time that it has taken so far.
        backlog += pipeline.drain().await?;
        meter.warm_up_messages = backlog;
        pipeline.send_at_most(self.messages_max);
        meter.began = Instant::now();
        while backlog < self.messages_max
            && let Some(end) = meter.next_slice()
        {
            backlog += pipeline.run(end, u64::MAX, Some(&mut meter.completed)).await?;
        }
        let published = meter.stop();
        backlog += pipeline.drain().await?;
        pipeline.finish().await?;
        Ok((published, backlog))
    }

    /// Publishes at a fixed rate on one connection, and measures the time until each delivery on the other.
    pub async fn latency(&self, topic: &str) -> Result<Measurement, Failure> {
        let producer = self.publisher.producer(topic).open().await?;
        let mut deliveries = self.consumer.subscribe(topic, SUBSCRIPTION).open().await?;
        let pace = Pace { interval: Duration::from_secs(1) / self.rate };
        // The measured time starts when the last message of the warm-up is due, so at least one message is not measured.
        let warm_up = pace.messages_in(self.warm_up()).clamp(1, self.messages_max / 10);
        let total = (warm_up + pace.messages_in(self.duration).max(1)).min(self.messages_max);
        let mut meter = self.meter(Workload::Latency, topic);
        meter.warm_up_messages = warm_up;
        let origin = Instant::now();
        let size = self.size;
        // That message's delivery would be too late a start, because later ones may arrive together with it.
        meter.began = origin + pace.interval * (warm_up - 1) as u32;
        let publishing = async {
            let mut sender = producer.clone();
            let sent = spawn_blocking(move || pace.publish(&mut sender, origin, total, size)).await;
            match sent.expect("a blocking task cannot be aborted") {
                Err(Error::Backpressure { .. }) => Err(Failure::RateTooHigh(self.rate)),
                sent => Ok(sent.and(producer.close().await)?),
            }
        };
        let consuming = async {
            for nth in 0..total {
                let delivery = received(deliveries.next()).await?;
                if nth >= warm_up
                    && let Some(since) = timestamp(delivery.payload())
                {
                    meter.completed.latencies.record(origin.elapsed().saturating_sub(since));
                    meter.completed.operations += 1;
                }
                drop(delivery.ack_later());
                if nth.is_multiple_of(pace.messages_in(SLICE).max(1)) {
                    meter.show();
                }
            }
            Ok(meter.stop())
        };
        let ((), measurement) = tokio::try_join!(publishing, consuming)?;
        deliveries.close().await;
        Ok(measurement)
    }

    /// Fails unless the broker has exactly `left` unfinished messages in the subscription, and no dead letter.
    pub async fn check_backlog(&self, topic: &str, left: u64) -> Result<(), Failure> {
        let view = self.publisher.subscription(topic, SUBSCRIPTION).await?;
        match (view.backlog, view.dead) {
            (backlog, 0) if backlog == left => Ok(()),
            (backlog, dead) => Err(Failure::Incomplete(format!(
                "the broker has a backlog of {backlog} and {dead} dead letters, instead of {left} and none"
            ))),
        }
    }

    /// Returns whether a workload's messages mostly wait behind its other messages, which an application's need not.
    pub fn is_mostly_queueing(&self, workload: Workload) -> bool {
        match workload {
            Workload::Latency => false,
            Workload::Publish | Workload::Tasks | Workload::Retries => self.in_flight > 1,
            Workload::Consume | Workload::Stream | Workload::Backpressure => true,
        }
    }

    pub fn warm_up(&self) -> Duration {
        WARM_UP_MAX.min(self.duration / 10)
    }

    pub fn meter(&self, workload: Workload, topic: &str) -> Meter {
        let name = workload.name();
        let bar = progress::bar(self.format, self.duration.as_millis() as u64, name);
        if self.format == Format::Human && bar.is_hidden() {
            output::note(format!("measuring {name} on topic {topic}"));
        }
        Meter {
            workload,
            began: Instant::now(),
            duration: self.duration,
            completed: Completed::default(),
            warm_up_messages: 0,
            bar,
        }
    }
}

impl Workload {
    pub fn name(self) -> &'static str {
        match self {
            Self::Publish => "publish",
            Self::Consume => "consume",
            Self::Latency => "latency",
            Self::Tasks => "tasks",
            Self::Stream => "stream",
            Self::Retries => "retries",
            Self::Backpressure => "backpressure",
        }
    }
}

impl Meter {
    /// Shows the progress, and returns the end of the next slice unless the time is up and something was measured.
    pub fn next_slice(&self) -> Option<Instant> {
        self.show();
        let now = Instant::now();
        let end = self.began + self.duration;
        (now < end || self.completed.operations == 0).then(|| end.min(now + SLICE))
    }

    pub fn show(&self) {
        let elapsed = self.began.elapsed();
        self.bar.set_position(elapsed.as_millis() as u64);
        if !self.bar.is_hidden()
            && let Some(latency) = self.completed.latencies.percentiles()
        {
            let rate = (self.completed.operations as f64 / elapsed.as_secs_f64()).round();
            let workload = self.workload.name();
            let p99 = latency.p99_us / 1e3;
            self.bar.set_message(format!("{workload}: {} msg/s, p99 {p99:.2} ms", grouped(rate)));
        }
    }

    pub fn stop(self) -> Measurement {
        Measurement {
            workload: self.workload,
            messages: self.completed.operations,
            warm_up_messages: self.warm_up_messages,
            elapsed: self.began.elapsed(),
            latencies: self.completed.latencies,
        }
    }
}

impl Measurement {
    pub fn per_second(&self) -> f64 {
        self.messages as f64 / self.elapsed.as_secs_f64()
    }
}

/// Waits for the next message of a consumer that should not end.
pub async fn received<T>(
    next: impl Future<Output = Option<Result<T, Error>>>,
) -> Result<T, Failure> {
    in_time(async { next.await.ok_or(Error::Closed)? }).await
}

pub async fn in_time<T>(consuming: impl Future<Output = Result<T, Error>>) -> Result<T, Failure> {
    let result = tokio::time::timeout(SILENCE_MAX, consuming).await;
    Ok(result.unwrap_or(Err(Error::Timeout { what: "consuming" }))?)
}
