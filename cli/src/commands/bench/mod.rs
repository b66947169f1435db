//! `millpond bench`: measures a running broker or cluster, on a topic that exists only for the measurement.

mod backpressure;
mod retries;
mod streams;
mod tasks;
mod workloads;

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use clap::{Args, ValueEnum};
use futures_util::future::join_all;
use millpond_client::{
    Client, Error, ErrorCode, StartAt, SubscriptionConfig, SubscriptionMode, TopicConfig,
    TopicRules,
};
use millpond_drill::bench::format::grouped;
use millpond_drill::bench::pacing::TIMESTAMP_BYTES;
use millpond_drill::bench::publish::message;
use millpond_protocol::limits::PAYLOAD_BYTES_MAX;
use millpond_protocol::name::check_topic;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::workloads::{Bench, Measurement, SUBSCRIPTION};
use crate::admin::topic_file::live::unless_deleted;
use crate::connect;
use crate::failure::Failure;
use crate::global::GlobalArgs;
use crate::output::{self, Column, Format};
use crate::process::build;
use crate::process::signal::Signals;
use crate::values::{duration, size, text};

/// Measure the throughput and latency of a running broker or cluster.
///
/// It publishes at full speed, consumes that backlog, and then measures the time from publish to delivery at a fixed
/// rate. With `--only`, it measures tasks, streams, retries or backpressure instead. It uses topics of its own and deletes
/// them, also after Ctrl-C. A second Ctrl-C exits at once and leaves them behind. Other clients are slowed down meanwhile.
#[derive(Debug, Args)]
pub struct BenchArgs {
    /// How long each measurement lasts at most, from 100ms to 10m. A load then waits for its last messages.
    #[arg(short, long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    duration: Duration,
    /// The payload size, from 8 bytes to 16MiB [default: 1KiB, or 200 bytes for tasks].
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    size: Option<usize>,
    /// The number of publishes in flight at full speed. It is lowered to fit 32MiB, and to 8192 for backpressure [default: 1024, or 64 for tasks].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    in_flight: Option<u32>,
    /// The most clients over which the senders of tasks are spread, from 1 to 256. Each has its own connection.
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=256))]
    clients: u32,
    /// The number of jobs that the worker of tasks runs at once, from 1 to 1024.
    #[arg(short = 'j', long, value_name = "N", default_value_t = 32, value_parser = clap::value_parser!(u32).range(1..=1_024))]
    concurrency: u32,
    /// The messages per second of the parts latency and backpressure [default: 1000, or fewer to stay under 8MiB a second].
    #[arg(short, long, value_name = "N/s", value_parser = parse_rate)]
    rate: Option<u32>,
    /// End a measurement early after publishing this much, or a tenth of the broker's free disk space.
    #[arg(long, value_name = "SIZE", default_value = "1GiB", value_parser = size::parse)]
    max_bytes: u64,
    /// Run only this part [default: throughput, then latency].
    #[arg(long, value_name = "PART", value_enum)]
    only: Option<Part>,
    /// The start of the topics' names. The token needs the scope `admin:PREFIX*`.
    #[arg(long, value_name = "PREFIX", default_value = "millpond-bench-", value_parser = parse_prefix)]
    topic_prefix: String,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Publish at full speed, then consume. Publishes and one ack in 16 are timed until they are stored.
    Throughput,
    /// Publish and consume at a fixed rate. A message is timed from when it is due until its delivery.
    Latency,
    /// Send single jobs of 50 tasks, and run them. Sends are timed. The queue is always `millpond-bench-tasks`.
    Tasks,
    /// Publish at full speed, then read a stream subscription. Its commits are timed.
    Streams,
    /// Fail each message once, with a delay of 100 ms, and then ack it. A retry is timed from when it is due.
    Retries,
    /// Publish at full speed to a full topic, whose consumer keeps to a fixed rate. Publishes are timed.
    Backpressure,
}

pub async fn run(args: &BenchArgs, global: &GlobalArgs) -> Result<(), Failure> {
    connect::require_quic(global, "bench")?;
    let mut signals = Signals::listen()?;
    let bench = tokio::select! {
        bench = Box::pin(prepare(args, global)) => bench?,
        stop = signals.requested() => return Err(Failure::Stopped(stop)),
    };
    if !build::IS_OPTIMIZED {
        output::warn(global.output, build::UNOPTIMIZED_WARNING);
    }
    let storage = Storage::of(&bench.publisher).await;
    let mut results = Vec::new();
    let measuring = async {
        let parts = match args.only {
            Some(part) => vec![part],
            None => vec![Part::Throughput, Part::Latency],
        };
        for part in parts {
            let random = RandomState::new().hash_one(()) as u32;
            let topic = match part {
                Part::Tasks => tasks::QUEUE.to_owned(),
                _ => format!("{}{random:08x}", args.topic_prefix),
            };
            results.extend(on_topic(&bench, part, &topic, &mut signals).await?);
        }
        Ok::<_, Failure>(())
    };
    let measured = Box::pin(measuring).await;
    // The results of a finished part are worth printing even if the next one has failed.
    let printed = match results.is_empty() {
        true => Ok(()),
        false => report(&bench, &results, storage),
    };
    let clients = bench.senders.into_iter().chain([bench.publisher, bench.consumer]);
    // Each part has checked its own messages, unless it has failed or was stopped.
    join_all(clients.map(Client::close)).await;
    measured.and(printed)
}

async fn prepare(args: &BenchArgs, global: &GlobalArgs) -> Result<Bench, Failure> {
    let (size, in_flight, clients) = match args.only {
        Some(Part::Tasks) => {
            check_for_tasks(args)?;
            (TASK_SIZE_DEFAULT, TASK_IN_FLIGHT_DEFAULT, args.clients)
        }
        _ => (SIZE_DEFAULT, IN_FLIGHT_DEFAULT, 0),
    };
    let size = args.size.unwrap_or(size);
    let publisher = connect::connect(global).await?;
    let bytes_max = args.max_bytes.min(publisher.status().await?.disk_free / 10);
    let messages_max = bytes_max / message(size).encoded_bytes() as u64;
    if messages_max < MESSAGES_MIN {
        return Err(Failure::Conflict(format!(
            "{} has no room for {MESSAGES_MIN} messages of {}; raise --max-bytes, lower --size, or free disk space",
            size::format(bytes_max),
            size::format(size as u64)
        )));
    }
    let fitting = (IN_FLIGHT_BYTES_MAX / size).min(messages_max as usize / 2);
    let mut in_flight = (args.in_flight.unwrap_or(in_flight) as usize).min(fitting);
    if matches!(args.only, Some(Part::Backpressure)) {
        in_flight = in_flight.min(BACKPRESSURE_IN_FLIGHT_MAX);
    }
    let mut senders = Vec::new();
    for _ in 0..in_flight.min(clients as usize) {
        senders.push(connect::connect(global).await?);
    }
    Ok(Bench {
        publisher,
        consumer: connect::connect(global).await?,
        duration: args.duration,
        senders,
        concurrency: args.concurrency as usize,
        size,
        in_flight,
        rate: args.rate.unwrap_or((PACED_BYTES_PER_S / size).clamp(1, RATE_DEFAULT) as u32),
        messages_max,
        format: global.output,
    })
}

fn check_for_tasks(args: &BenchArgs) -> Result<(), Failure> {
    if args.size.is_some_and(|size| size < tasks::SIZE_MIN) {
        return Err(Failure::Conflict(format!(
            "the arguments of a task need a --size of at least {} bytes",
            tasks::SIZE_MIN
        )));
    }
    if !tasks::QUEUE.starts_with(&args.topic_prefix) {
        return Err(Failure::Conflict(format!(
            "tasks always use the queue {}, so leave out --topic-prefix",
            tasks::QUEUE
        )));
    }
    Ok(())
}

/// Runs one part on a new topic, and deletes the topic however the part ends.
async fn on_topic(
    bench: &Bench,
    part: Part,
    topic: &str,
    signals: &mut Signals,
) -> Result<Vec<Measurement>, Failure> {
    let client = &bench.publisher;
    let config = TopicConfig::default();
    // A signal does not cancel this request, or the deletion could overtake it.
    let created = match part {
        Part::Tasks => {
            let rules = TopicRules::new().history_ms(tasks::HISTORY_MS);
            client.create_topic_with(topic, config, rules).await
        }
        Part::Backpressure => {
            let max_messages = Some(bench.topic_limit());
            let config = TopicConfig { max_messages, ..config };
            client.create_topic(topic, config).await
        }
        _ => client.create_topic(topic, config).await,
    };
    if let Err(error) = created {
        if error.code() == Some(ErrorCode::AlreadyExists) {
            let advice = format!(
                "unless another bench is running, remove its topic with `{}`",
                deletion_command(topic)
            );
            output::warn(bench.format, advice);
        }
        if error == Error::Ambiguous {
            delete(client, topic, bench.format).await?;
        }
        return Err(error.into());
    }
    let own = bench.clone();
    let name = topic.to_owned();
    // The load runs as a task, as it would in a service.
    let mut task = JoinSet::new();
    task.spawn(async move {
        // A worker of tasks creates its own subscription.
        if part != Part::Tasks {
            let mode = match part {
                Part::Streams => SubscriptionMode::Stream,
                _ => SubscriptionMode::Queue,
            };
            let config = SubscriptionConfig { mode, ..SubscriptionConfig::default() };
            own.publisher
                .create_subscription(&name, SUBSCRIPTION, config, StartAt::Earliest)
                .await?;
        }
        match part {
            Part::Throughput => own.throughput(&name).await,
            Part::Latency => own.latency(&name).await.map(|one| vec![one]),
            Part::Tasks => Box::pin(own.tasks()).await.map(|one| vec![one]),
            Part::Streams => own.streams(&name).await,
            Part::Retries => own.retries(&name).await.map(|one| vec![one]),
            Part::Backpressure => own.backpressure(&name).await.map(|one| vec![one]),
        }
    });
    let result = tokio::select! {
        Some(joined) = task.join_next() => joined.expect("the task is not aborted before this"),
        stop = signals.requested() => Err(Failure::Stopped(stop)),
    };
    task.shutdown().await;
    let deleted = delete(client, topic, bench.format).await;
    result.and_then(|measurements| deleted.map(|()| measurements))
}

/// Deletes the topic, which takes its subscription and its empty dead-letter topic along.
async fn delete(client: &Client, topic: &str, format: Format) -> Result<(), Failure> {
    let mut attempt = 1;
    loop {
        match unless_deleted(client.delete_topic(topic, true).await) {
            Ok(_) => return Ok(()),
            // A failover may interrupt the request.
            Err(error)
                if attempt < DELETE_ATTEMPTS
                    && (error.is_retriable() || error == Error::Ambiguous) =>
            {
                attempt += 1;
                sleep(DELETE_PAUSE).await;
            }
            Err(error) => {
                let command = deletion_command(topic);
                output::warn(
                    format,
                    format!("the bench's topic was left behind; remove it with `{command}`"),
                );
                return Err(error.into());
            }
        }
    }
}

fn deletion_command(topic: &str) -> String {
    format!("millpond topic delete --force -- {}", text::shell_word(topic))
}

/// Where the broker keeps its data, which decides what an ack proves.
#[derive(Copy, Clone, Debug, serde::Serialize)]
#[serde(rename_all = "snake_case")]
enum Storage {
    Disk,
    Memory,
    /// The token may not check the broker's health.
    Unknown,
}

impl Storage {
    async fn of(client: &Client) -> Self {
        match client.check_health().await {
            Ok(report) if report.findings.iter().any(|one| one.code == "data_in_memory") => {
                Self::Memory
            }
            Ok(_) => Self::Disk,
            Err(_) => Self::Unknown,
        }
    }

    const fn remark(self) -> &'static str {
        match self {
            Self::Disk => " Every ack follows a disk sync.",
            Self::Memory => " The broker's data is in memory, so no ack has waited for a disk.",
            Self::Unknown => "",
        }
    }
}

fn report(bench: &Bench, results: &[Measurement], storage: Storage) -> Result<(), Failure> {
    let mb_per_second = |one: &Measurement| one.per_second() * bench.size as f64 / 1e6;
    if bench.format == Format::Json {
        let result = |one: &Measurement| {
            json!({
                "workload": one.workload.name(),
                "messages": one.messages,
                "warm_up_messages": one.warm_up_messages,
                "seconds": one.elapsed.as_secs_f64(),
                "messages_per_second": one.per_second(),
                "mb_per_second": mb_per_second(one),
                "latency": one.latency,
                "mostly_queueing": bench.is_mostly_queueing(one.workload),
            })
        };
        return output::json(&json!({
            "optimized": build::IS_OPTIMIZED,
            "storage": storage,
            "size": bench.size,
            "in_flight": bench.in_flight,
            "rate": bench.rate,
            "clients": bench.senders.len().max(1),
            "concurrency": bench.concurrency,
            "results": results.iter().map(result).collect::<Value>(),
        }));
    }
    let figures =
        ["MESSAGES", "MSG/S", "MB/S", "P50", "P90", "P99", "P99.9", "MAX"].map(Column::Right);
    let columns: Vec<_> = [Column::Left("WORKLOAD")].into_iter().chain(figures).collect();
    let row = |one: &Measurement| {
        let mut row = vec![
            one.workload.name().to_owned(),
            grouped(one.messages),
            grouped(one.per_second().round()),
            format!("{:.1}", mb_per_second(one)),
        ];
        let latencies =
            one.latency.map(|at| [at.p50_us, at.p90_us, at.p99_us, at.p999_us, at.max_us]);
        row.extend(
            latencies.map_or_else(Default::default, |all| all.map(|us| format!("{:.2}", us / 1e3))),
        );
        row
    };
    output::table(&columns, results.iter().map(row), "no results")?;
    output::line(format!(
        "\nPayloads of {}, latencies in milliseconds.{}",
        size::format(bench.size as u64),
        storage.remark()
    ))?;
    let queueing: Vec<_> = results
        .iter()
        .filter(|one| bench.is_mostly_queueing(one.workload))
        .map(|one| one.workload.name())
        .collect();
    if !queueing.is_empty() {
        output::line(format!(
            "The latencies of {} are mostly queueing. The part `latency` shows the delay under a light load.",
            queueing.join(" and ")
        ))?;
    }
    Ok(())
}

fn parse_rate(text: &str) -> Result<u32, String> {
    match millpond_parse::rate::parse_per_second(text).map_err(|error| error.to_string())? {
        rate @ ..=RATE_MAX => Ok(rate),
        _ => Err(format!("the rate can be at most {RATE_MAX}/s")),
    }
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    match duration::parse_ms(text).map_err(|error| error.to_string())? {
        ms @ 100..=600_000 => Ok(Duration::from_millis(ms)),
        _ => Err("the duration must be from 100ms to 10m".to_owned()),
    }
}

fn parse_size(text: &str) -> Result<usize, String> {
    match size::parse(text).map_err(|error| error.to_string())? as usize {
        bytes @ TIMESTAMP_BYTES..=PAYLOAD_BYTES_MAX => Ok(bytes),
        _ => Err("the size must be from 8 bytes to 16MiB".to_owned()),
    }
}

fn parse_prefix(text: &str) -> Result<String, String> {
    if text.len() > PREFIX_BYTES_MAX {
        return Err(format!("the prefix must be at most {PREFIX_BYTES_MAX} bytes long"));
    }
    check_topic(text).map(|()| text.to_owned()).map_err(|error| error.to_string())
}

const SIZE_DEFAULT: usize = 1 << 10;
const IN_FLIGHT_DEFAULT: u32 = 1_024;
/// With the next one, the workload "one job per request" of the published figures.
const TASK_SIZE_DEFAULT: usize = 200;
const TASK_IN_FLIGHT_DEFAULT: u32 = 64;
/// Leaves room for the random part, and for the name of the dead-letter topic.
const PREFIX_BYTES_MAX: usize = 150;
/// The size of a producer's buffer. A larger window would measure the wait for it.
const IN_FLIGHT_BYTES_MAX: usize = 32 << 20;
/// Well within a producer's credit. Beyond that, a publish would wait for the slow consumer past the end of the measurement.
const BACKPRESSURE_IN_FLIGHT_MAX: usize = 8_192;
const RATE_DEFAULT: usize = 1_000;
const RATE_MAX: u32 = 100_000;
/// The default rate is lowered for large messages, so that it does not saturate the broker.
const PACED_BYTES_PER_S: usize = 8 << 20;
const MESSAGES_MIN: u64 = 10;
const DELETE_ATTEMPTS: u32 = 3;
const DELETE_PAUSE: Duration = Duration::from_secs(1);
