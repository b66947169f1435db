//! The application of the column in Rust. worker.py is its twin. With an argument it sends those jobs, and otherwise works.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context, bail};
use millpond_client::{
    Client, DeadJob, HandlerError, QueueSettings, Task, TaskJob, TaskPolicy, Tasks, is_unreachable,
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, from_value};
use tokio::task::JoinHandle;

type Settings = Map<String, Value>;

#[derive(Deserialize)]
struct Setup {
    service: String,
    policy: Settings,
    rules: Settings,
    has_breaker: bool,
    has_hook: bool,
}

static SETUP: LazyLock<Setup> = LazyLock::new(|| {
    let json = std::env::var("SETUP").expect("the test sets SETUP");
    serde_json::from_str(&json).expect("SETUP is valid")
});

#[derive(Serialize, Deserialize)]
struct Charge;

impl Task for Charge {
    const NAME: &str = "charge";
    type Output = ();

    fn policy() -> TaskPolicy {
        stated_policy().expect("the policy in SETUP is valid")
    }
}

/// Adds a task `mail-N` for each number.
macro_rules! handle_mails {
    ($tasks:ident, $($number:literal)*) => {$(
        impl Task for Mail<$number> {
            const NAME: &str = concat!("mail-", $number);
            type Output = ();
        }
    )*
        fn with_mails($tasks: Tasks<Client>) -> Tasks<Client> {
            $tasks$(.handle(handle::<Mail<$number>>))*
        }
    };
}

#[derive(Serialize, Deserialize)]
struct Mail<const NUMBER: u8>;

handle_mails!(tasks,
    0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23 24
    25 26 27 28 29 30 31 32 33 34 35 36 37 38 39 40 41 42 43 44 45 46 47 48);

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
    let client = Client::builder().wait_for_broker().connect_from_env().await?;
    if let Some(jobs) = std::env::args().nth(1) {
        for options in serde_json::from_str::<Vec<Settings>>(&jobs)? {
            send(&client, options).await?;
        }
        return Ok(());
    }
    let rules = SETUP.rules.clone().into_iter();
    let settings =
        rules.fold(QueueSettings::new(), |settings, (name, value)| settings.setting(name, value));
    let tasks = Tasks::new(client.clone()).handle(handle::<Charge>);
    let mut tasks = with_mails(tasks).queue("tasks", settings);
    if SETUP.has_breaker {
        tasks = tasks.outage_if(is_unreachable).outage_for(|_: &ServiceDown| true);
    }
    if SETUP.has_hook {
        tasks = tasks.on_dead("tasks", report);
    }
    let worker = client.task_worker(tasks);
    worker.run(std::future::pending()).await?;
    Ok(())
}

fn stated_policy() -> anyhow::Result<TaskPolicy> {
    let mut policy = TaskPolicy::new().timeout_is_outage(SETUP.has_breaker);
    for (name, value) in SETUP.policy.clone() {
        policy = match name.as_str() {
            "max_attempts" => policy.max_attempts(from_value(value)?),
            "backoff_initial" => policy.backoff_initial(duration(&value)?),
            "backoff_max" => policy.backoff_max(duration(&value)?),
            "outage_max" => policy.outage_max(duration(&value)?),
            "processing_timeout" => policy.processing_timeout(duration(&value)?),
            "max_in_flight" => policy.max_in_flight(from_value(value)?),
            "rate" => policy.rate(number_before("/min", &value)?, Duration::from_secs(60)),
            "burst" => policy.burst(from_value(value)?),
            _ => bail!("unknown setting {name}"),
        };
    }
    Ok(policy)
}

async fn send(client: &Client, options: Settings) -> anyhow::Result<()> {
    let mut job = client.send(&Charge);
    for (name, value) in options {
        job = match name.as_str() {
            "headers" => (from_value::<BTreeMap<String, String>>(value)?.into_iter())
                .fold(job, |job, (name, value)| job.header(name, value)),
            "key" => job.key(from_value::<String>(value)?),
            "idempotency_key" => job.idempotency_key(from_value::<String>(value)?),
            "delay" => job.delay(duration(&value)?),
            "max_attempts" => job.max_attempts(from_value(value)?),
            "backoff_initial" => job.backoff_initial(duration(&value)?),
            _ => bail!("unknown option {name}"),
        };
    }
    job.await?;
    Ok(())
}

fn duration(value: &Value) -> anyhow::Result<Duration> {
    Ok(Duration::from_millis(number_before("ms", value)?.into()))
}

fn number_before(unit: &str, value: &Value) -> anyhow::Result<u32> {
    let number = value.as_str().and_then(|text| text.strip_suffix(unit));
    let number = number.with_context(|| format!("{value} does not end in {unit}"))?;
    Ok(number.parse()?)
}

fn handle<T: Task>(
    job: TaskJob<T>,
    client: Client,
) -> impl Future<Output = Result<(), HandlerError>> {
    let headers = format!(
        "millpond-header-job: {}\r\nmillpond-attempt: {}\r\nlast-attempt: {}\r\n",
        String::from_utf8_lossy(job.header("job").unwrap_or_default()),
        job.attempt(),
        job.is_last_attempt()
    );
    // Like the calls of its twins, this one cannot be stopped.
    finish(job.spawn_blocking(move || call_service(&headers)), client)
}

async fn finish(
    calling: JoinHandle<Result<Option<String>, HandlerError>>,
    client: Client,
) -> Result<(), HandlerError> {
    if let Some(next) = calling.await?? {
        client.send(&Charge).key(&next).header("job", &next).await?;
    }
    Ok(())
}

async fn report(dead: DeadJob, _: Client) -> Result<(), HandlerError> {
    let headers = format!("millpond-header-job: dead-{}\r\nmillpond-attempt: 1\r\n", dead.id());
    tokio::task::spawn_blocking(move || call_service(&headers)).await?.map(drop)
}

#[derive(Debug)]
struct ServiceDown(String);

impl std::fmt::Display for ServiceDown {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ServiceDown {}

/// Returns the name of a further job to send, if the service asks for one.
fn call_service(headers: &str) -> Result<Option<String>, HandlerError> {
    let url = SETUP.service.trim_start_matches("http://");
    let (address, path) = url.split_once('/').context("the URL has no path")?;
    let mut connection = TcpStream::connect(address)?;
    let request = format!("POST /{path} HTTP/1.0\r\ncontent-length: 0\r\n{headers}\r\n");
    connection.write_all(request.as_bytes())?;
    let mut response = String::new();
    connection.read_to_string(&mut response)?;

    let (head, body) =
        (response.split_once("\r\n\r\n")).ok_or(std::io::Error::from(ErrorKind::UnexpectedEof))?;
    let seconds = head.lines().find_map(|line| line.strip_prefix("Retry-After: "));
    let wait = seconds.map(str::parse).transpose()?.map(Duration::from_secs);
    match (head.split(' ').nth(1), wait) {
        (Some("200"), _) => Ok(None),
        (Some("201"), _) => Ok(Some(body.to_owned())),
        (Some("202"), Some(wait)) => Err(HandlerError::release(wait)),
        (_, Some(wait)) => Err(HandlerError::retry_after(body, wait)),
        (Some("422"), _) => Err(HandlerError::permanent(body)),
        (Some("503"), _) => Err(ServiceDown(body.to_owned()).into()),
        _ => Err(HandlerError::transient(body)),
    }
}
