//! The Rust program of test_languages.py, which describes its tasks and steps. app.py and app.js are its twins.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use base64::prelude::{BASE64_STANDARD, Engine};
use futures_util::future::{LocalBoxFuture, try_join_all};
use jiff::Timestamp;
use millpond_client::{Client, HandlerError, NewJob, Task, TaskJob, Tasks};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value, from_value, json};
use tokio::signal::unix::{SignalKind, signal};

const PATIENCE: Duration = Duration::from_secs(60);
const PYTHON: usize = 0;
const TYPESCRIPT: usize = 1;
const RUST: usize = 2;

/// Serde would write a `Vec<u8>` as a list of numbers.
struct Base64(Vec<u8>);

impl Serialize for Base64 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = BASE64_STANDARD.decode(String::deserialize(deserializer)?);
        bytes.map(Self).map_err(serde::de::Error::custom)
    }
}

#[derive(Serialize, Deserialize)]
struct Line {
    item: String,
    count: i32,
    note: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct Order {
    paid: bool,
    lines: Vec<Line>,
    tags: BTreeMap<String, Vec<String>>,
}

#[derive(Default, Serialize, Deserialize)]
struct Values {
    data: Option<Base64>,
    time: Option<Timestamp>,
    amount: Option<String>,
    integer: Option<i64>,
    large: Option<i128>,
    real: Option<f64>,
    text: Option<String>,
    order: Option<Order>,
}

impl Values {
    fn from_meaning(meaning: Map<String, Value>) -> anyhow::Result<Self> {
        let mut values = Self::default();
        for (name, value) in meaning {
            let text = value.as_str().unwrap_or_default();
            match name.as_str() {
                "data" => values.data = Some(Base64(from_value(value)?)),
                "time" => values.time = Some(Timestamp::from_millisecond(from_value(value)?)?),
                "amount" => values.amount = from_value(value)?,
                "integer" => values.integer = Some(text.parse()?),
                "large" => values.large = Some(text.parse()?),
                "real" => values.real = Some(f64::from_bits(u64::from_str_radix(text, 16)?)),
                "text" => values.text = from_value(value)?,
                "order" => values.order = from_value(value)?,
                _ => bail!("unknown value {name}"),
            }
        }
        Ok(values)
    }

    fn meaning(&self) -> Map<String, Value> {
        let fields = [
            ("data", json!(self.data.as_ref().map(|data| &data.0))),
            ("time", json!(self.time.map(Timestamp::as_millisecond))),
            ("amount", json!(self.amount)),
            ("integer", json!(self.integer.map(|it| it.to_string()))),
            ("large", json!(self.large.map(|it| it.to_string()))),
            ("real", json!(self.real.map(|it| format!("{:016x}", it.to_bits())))),
            ("text", json!(self.text)),
            ("order", json!(self.order)),
        ];
        let present = fields.into_iter().filter(|(_, value)| !value.is_null());
        Map::from_iter(present.map(|(name, value)| (name.to_owned(), value)))
    }
}

#[derive(Serialize, Deserialize)]
struct Echo<const LANGUAGE: usize>(Values);

#[derive(Serialize, Deserialize)]
struct Echoed {
    seen: Map<String, Value>,
    values: Values,
}

impl<const LANGUAGE: usize> Task for Echo<LANGUAGE> {
    const NAME: &str = ["python.echo", "typescript.echo", "rust.echo"][LANGUAGE];
    type Output = Echoed;
}

#[derive(Serialize, Deserialize)]
struct Hold<const LANGUAGE: usize> {
    until: PathBuf,
}

impl<const LANGUAGE: usize> Task for Hold<LANGUAGE> {
    const NAME: &str = ["python.hold", "typescript.hold", "rust.hold"][LANGUAGE];
    type Output = String;
}

#[derive(Serialize, Deserialize)]
struct Ping<const LANGUAGE: usize>;

impl<const LANGUAGE: usize> Task for Ping<LANGUAGE> {
    const NAME: &str = ["python.ping", "typescript.ping", "rust.ping"][LANGUAGE];
    type Output = String;
}

/// `Ping` after a deployment.
#[derive(Serialize, Deserialize)]
struct NewPing<const LANGUAGE: usize> {
    #[serde(default)]
    dry_run: bool,
}

impl<const LANGUAGE: usize> Task for NewPing<LANGUAGE> {
    const NAME: &str = Ping::<LANGUAGE>::NAME;
    type Output = String;
}

#[derive(Serialize, Deserialize)]
struct Resume {
    padding: usize,
}

impl Task for Resume {
    const NAME: &str = "resume";
    const QUEUE: &str = "resumes";
    type Output = ();
}

#[derive(Serialize, Deserialize)]
struct Note {
    text: String,
}

impl Task for Note {
    const NAME: &str = "note";
    const QUEUE: &str = "notes";
    type Output = ();
}

#[derive(Deserialize)]
struct Step {
    #[serde(default)]
    task: String,
    #[serde(default)]
    arguments: Map<String, Value>,
    key: Option<String>,
    id: Option<String>,
    after: Option<PathBuf>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
    let client = Client::from_env().await?;
    let Some(steps) = std::env::args().nth(1) else {
        return work(&client).await;
    };
    let mut results = Vec::new();
    for step in serde_json::from_str::<Vec<Step>>(&steps)? {
        if let Some(path) = &step.after {
            wait_for(path).await;
        }
        results.push(match step.task.split('.').next() {
            Some("python") => begin_for::<PYTHON>(&client, step).await?,
            Some("typescript") => begin_for::<TYPESCRIPT>(&client, step).await?,
            _ => begin_for::<RUST>(&client, step).await?,
        });
    }
    let results = try_join_all(results).await?;
    println!("{}", json!({ "event": "results", "results": results }));
    Ok(())
}

fn is_deployed() -> bool {
    std::env::var_os("DEPLOYED").is_some()
}

async fn work(client: &Client) -> anyhow::Result<()> {
    let tasks = Tasks::new(()).handle(echo).handle(hold);
    let tasks = if std::env::var_os("RESUMES").is_some() { tasks.handle(resume) } else { tasks };
    let tasks = if is_deployed() { tasks.handle(new_ping) } else { tasks.handle(ping) };
    let mut terminate = signal(SignalKind::terminate())?;
    let shutdown = async move {
        terminate.recv().await;
    };
    client.task_worker(tasks).run(shutdown).await?;
    Ok(())
}

fn report_run<T: Task>(job: &TaskJob<T>) {
    let event = json!({ "event": "ran", "task": T::NAME, "id": job.id() });
    println!("{event}");
}

async fn echo(job: TaskJob<Echo<RUST>>, (): ()) -> anyhow::Result<Echoed> {
    report_run(&job);
    let Echo(values) = job.args;
    let seen = values.meaning();
    Ok(Echoed { seen, values })
}

async fn hold(job: TaskJob<Hold<RUST>>, (): ()) -> anyhow::Result<String> {
    report_run(&job);
    wait_for(&job.args.until).await;
    Ok("rust".to_owned())
}

async fn ping(job: TaskJob<Ping<RUST>>, (): ()) -> anyhow::Result<String> {
    report_run(&job);
    Ok("rust".to_owned())
}

async fn new_ping(job: TaskJob<NewPing<RUST>>, (): ()) -> anyhow::Result<String> {
    report_run(&job);
    let suffix = if job.args.dry_run { ", dry run" } else { "" };
    Ok(format!("rust{suffix}"))
}

async fn resume(job: TaskJob<Resume>, (): ()) -> Result<(), HandlerError> {
    let note = |text: &str| NewJob::new(&Note { text: text.to_owned() });
    let seconds = Duration::from_secs;
    let padding = job.args.padding;
    let cursor = json!({ "page": 1, "at": ["é", 0.5, null] });
    job.send_on_ack(note("outside"))?;
    job.step("mail", async || {
        let mail = note(&format!("mail{}", " ".repeat(padding))).priority(7).key("k");
        job.send_on_ack(mail.delay(seconds(1)).ttl(seconds(3600)).backoff_initial(seconds(2)))?;
        let debounced = note("debounced").coalesce_key("c");
        job.send_on_ack(debounced.debounce(seconds(1)).debounce_max(seconds(2)))?;
        Ok(job.send_on_ack(note("follow-up").after([note("part")]))?)
    })
    .await?;
    let is_first = job.saved::<Value>("cursor")?.is_none();
    if is_first {
        job.send_on_ack(note("round"))?;
        job.save("cursor", &cursor).await?;
    }
    job.send_on_ack(note("repeat"))?;
    job.save("cursor", &cursor).await?;
    if is_first {
        return Err(HandlerError::permanent("the first run fails"));
    }
    Ok(())
}

async fn wait_for(path: &Path) {
    while !path.exists() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

type Pending = LocalBoxFuture<'static, anyhow::Result<Value>>;

async fn begin_for<const LANGUAGE: usize>(client: &Client, step: Step) -> anyhow::Result<Pending> {
    let arguments = step.arguments.clone();
    match step.task.split_once('.').context("no such task")?.1 {
        "echo" => {
            let args = Echo::<LANGUAGE>(Values::from_meaning(arguments)?);
            let show = |it: Echoed| json!({ "seen": it.seen, "returned": it.values.meaning() });
            begin(client, step, args, show).await
        }
        "hold" => {
            let args: Hold<LANGUAGE> = from_value(arguments.into())?;
            begin(client, step, args, Value::from).await
        }
        _ if is_deployed() => {
            let args: NewPing<LANGUAGE> = from_value(arguments.into())?;
            begin(client, step, args, Value::from).await
        }
        _ => begin(client, step, Ping::<LANGUAGE>, Value::from).await,
    }
}

/// Sends the step's job unless the step has an ID, and returns the wait for its result.
async fn begin<T: Task>(
    client: &Client,
    step: Step,
    args: T,
    show: fn(T::Output) -> Value,
) -> anyhow::Result<Pending> {
    let job = match step.id {
        Some(id) => client.job::<T>(id),
        None => {
            let job = match step.key {
                Some(key) => client.send(&args).idempotency_key(key).await?,
                None => client.send(&args).await?,
            };
            let id = job.id();
            let duplicate = job.is_duplicate();
            let event = json!({ "event": "sent", "id": id, "duplicate": duplicate });
            println!("{event}");
            job
        }
    };
    Ok(Box::pin(async move { Ok(show(job.result(PATIENCE).await?)) }))
}
