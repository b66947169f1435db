//! One job per request: senders that each wait for one job to be stored, beside a worker, with the typed API of tasks.

use std::future::IntoFuture;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, FutureExt, TryFutureExt};
use millpond_client::{Client, Error, Task, TaskJob, Tasks};
use millpond_drill::bench::Completed;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::workloads::{Bench, Measurement, Meter, SILENCE_MAX, SLICE, Workload};
use crate::failure::Failure;

/// The queue is a constant of each task's type, so it cannot have a random name like the other topics.
pub const QUEUE: &str = "millpond-bench-tasks";
pub const HISTORY_MS: u64 = 86_400_000;
/// Leaves room for any job's number.
pub const SIZE_MIN: usize = 32;
const SUBSCRIPTION: &str = "run";
const EMPTY_ARGUMENTS: &str = r#"{"text":""}"#;
/// How often to check whether the last jobs have run. It does not affect the measured time.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Serialize, Deserialize)]
struct Arguments {
    /// The job's number, after enough zeros to fill the payload.
    text: String,
}

/// One of the 50 tasks, which differ only in their names.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct Numbered<const N: usize>(Arguments);

impl<const N: usize> Task for Numbered<N> {
    const NAME: &str = NAMES[N];
    const QUEUE: &str = QUEUE;
    type Output = ();
}

/// The functions of one task, without its type.
struct Kind {
    send: fn(&Client, Arguments) -> BoxFuture<'static, Result<(), Error>>,
    handle: fn(Tasks<Shared>) -> Tasks<Shared>,
}

macro_rules! kinds {
    ($($number:literal)*) => {
        const NAMES: &[&str] = &[$(concat!("jobs-", $number)),*];
        const KINDS: &[Kind] = &[$(Kind { send: send::<$number>, handle: handle::<$number> }),*];
    };
}

kinds!(
    0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23 24
    25 26 27 28 29 30 31 32 33 34 35 36 37 38 39 40 41 42 43 44 45 46 47 48 49
);

type Shared = Arc<Mutex<Tally>>;

/// The jobs that were sent, and which of them have run.
#[derive(Default)]
struct Tally {
    /// By the job's number.
    has_run: Vec<bool>,
    /// The number of jobs that have not run.
    waiting: u64,
    last_run_at: Option<Instant>,
    /// The sends since the meter last took them.
    sends: Completed,
}

impl Bench {
    /// Sends and runs jobs. The measured time lasts from the first send after the warm-up to the last handler.
    pub async fn tasks(&self) -> Result<Measurement, Failure> {
        let tally = Shared::default();
        let tasks = KINDS.iter().fold(Tasks::new(tally.clone()), |all, kind| (kind.handle)(all));
        let worker = self.consumer.task_worker(tasks);
        let worker = worker.concurrency(self.concurrency).start().await?;

        let mut meter = self.meter(Workload::Tasks, QUEUE);
        let end = Instant::now() + self.warm_up();
        self.run_jobs(&tally, end, self.messages_max / 2, &mut meter).await?;
        meter.warm_up_messages = std::mem::take(&mut meter.completed).operations;
        meter.began = Instant::now();
        let end = meter.began + self.duration;
        self.run_jobs(&tally, end, self.messages_max, &mut meter).await?;
        let began = meter.began;
        let mut measurement = meter.stop();
        if let Some(ended) = tally.lock().last_run_at {
            measurement.elapsed = ended - began;
        }

        worker.stop().await?;
        let queue = self.publisher.subscription(QUEUE, SUBSCRIPTION).await?;
        match queue.backlog + queue.dead {
            0 => Ok(measurement),
            jobs => Err(Failure::Incomplete(format!(
                "every job has run, but the broker has no ack for {jobs} of them"
            ))),
        }
    }

    /// Sends jobs until `end`, or until there are `total_max` in all, and waits until each has run.
    async fn run_jobs(
        &self,
        tally: &Shared,
        end: Instant,
        total_max: u64,
        meter: &mut Meter,
    ) -> Result<(), Failure> {
        let mut senders = JoinSet::new();
        for client in self.senders.iter().cycle().take(self.in_flight) {
            let client = client.clone();
            let tally = tally.clone();
            senders.spawn(send_singly(client, tally, self.size, end, total_max));
        }
        while !senders.is_empty() {
            if let Ok(Some(sent)) = timeout(SLICE, senders.join_next()).await {
                sent.expect("a sender is not aborted before this")?;
            }
            let sends = std::mem::take(&mut tally.lock().sends);
            meter.completed.operations += sends.operations;
            meter.completed.latencies.add(&sends.latencies);
            meter.show();
        }
        let sent_at = Instant::now();
        while !tally.lock().have_all_run(sent_at, SILENCE_MAX)? {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Sends one job at a time, and at least one if there is room for it.
async fn send_singly(
    client: Client,
    tally: Shared,
    size: usize,
    end: Instant,
    total_max: u64,
) -> Result<(), Error> {
    loop {
        let Some(number) = tally.lock().add_job(total_max) else {
            return Ok(());
        };
        let arguments = Arguments::of_job(number, size);
        let began = Instant::now();
        (KINDS[number % KINDS.len()].send)(&client, arguments).await?;
        let now = Instant::now();
        let sends = &mut tally.lock().sends;
        sends.operations += 1;
        sends.latencies.record(now - began);
        if now >= end {
            return Ok(());
        }
    }
}

fn send<const N: usize>(
    client: &Client,
    arguments: Arguments,
) -> BoxFuture<'static, Result<(), Error>> {
    let sending = client.send(&Numbered::<N>(arguments)).into_future();
    sending.map_ok(drop).boxed()
}

fn handle<const N: usize>(tasks: Tasks<Shared>) -> Tasks<Shared> {
    tasks.handle(|job: TaskJob<Numbered<N>>, tally| run(job.args.0, tally))
}

async fn run(arguments: Arguments, tally: Shared) {
    if let Some(number) = arguments.number() {
        tally.lock().record_run(number);
    }
}

impl Arguments {
    /// Returns arguments that take `size` bytes as JSON.
    fn of_job(number: usize, size: usize) -> Self {
        let digits = number.to_string();
        let text = "0".repeat(size - EMPTY_ARGUMENTS.len() - digits.len()) + &digits;
        Self { text }
    }

    fn number(&self) -> Option<usize> {
        self.text.parse().ok()
    }
}

impl Tally {
    /// Returns the number of a new job, unless there are `total_max` already.
    fn add_job(&mut self, total_max: u64) -> Option<usize> {
        let number = self.has_run.len();
        ((number as u64) < total_max).then(|| {
            self.has_run.push(false);
            self.waiting += 1;
            number
        })
    }

    /// Counts only a job's first run, because a failover may repeat it.
    fn record_run(&mut self, number: usize) {
        if let Some(has_run @ false) = self.has_run.get_mut(number) {
            *has_run = true;
            self.waiting -= 1;
            self.last_run_at = Some(Instant::now());
        }
    }

    /// Returns whether every job has run. Fails if none has run for `silence_max` after `sent_at`.
    fn have_all_run(&self, sent_at: Instant, silence_max: Duration) -> Result<bool, Failure> {
        let silent_since = self.last_run_at.unwrap_or(sent_at).max(sent_at);
        match self.waiting {
            0 => Ok(true),
            _ if silent_since.elapsed() < silence_max => Ok(false),
            waiting => Err(Failure::Incomplete(format!(
                "{waiting} of {} jobs were stored but did not run",
                self.has_run.len()
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_has_the_given_size_and_its_number() {
        for (number, size) in [(0, 200), (usize::MAX, SIZE_MIN), (7, 100_000)] {
            let arguments = Arguments::of_job(number, size);
            assert_eq!(arguments.number(), Some(number));
            let payload = serde_json::to_vec(&Numbered::<0>(arguments)).unwrap();
            assert_eq!(payload.len(), size);
        }
    }

    #[test]
    fn a_repeated_or_foreign_job_does_not_hide_a_missing_one() {
        let mut tally = Tally::default();
        let now = Instant::now();
        let numbers = [(); 3].map(|()| tally.add_job(2));
        assert_eq!(numbers, [Some(0), Some(1), None]);
        for number in [0, 0, 2] {
            tally.record_run(number);
        }
        assert!(!tally.have_all_run(now, SILENCE_MAX).unwrap());
        let failure = tally.have_all_run(now, Duration::ZERO).unwrap_err();
        assert!(failure.to_string().contains("1 of 2 jobs"), "{failure}");
        tally.record_run(1);
        assert!(tally.have_all_run(now, Duration::ZERO).unwrap());
    }
}
