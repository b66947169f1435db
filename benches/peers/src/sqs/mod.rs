//! Measures SQS-compatible servers: batched sends, batched receives with deletes, and waiting long polls.
//!
//! The servers take turns in each round, each on a new directory. Millpond syncs before every response, including that
//! of a receive. fauxqs keeps its messages in memory only.

mod connection;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::process::Command;

use self::connection::{Connection, list};
use crate::args::{Args, Output};
use crate::child::{Child, free_port};
use crate::common::file_system;
use crate::measure::resident_anon_mib;

const CONNECTIONS: usize = 64;
const BATCH: usize = 10;
const BODY_BYTES: usize = 1_024;
const LONG_POLLS: usize = 5_000;
/// The longest wait that SQS allows.
const LONG_POLL_SECONDS: u64 = 20;

#[derive(Debug, Serialize)]
struct Report {
    file_system: String,
    rounds: Vec<Round>,
    /// Millpond's resident memory while `LONG_POLLS` receives were waiting, all of which then got a message.
    long_polls_mib: f64,
}

#[derive(Debug, Serialize)]
struct Round {
    server: &'static str,
    sent_per_s: f64,
    /// Messages received and deleted.
    consumed_per_s: f64,
}

/// Runs every measurement and prints the report.
pub async fn run_all(args: &Args) -> Result<()> {
    let mut rounds = Vec::new();
    for round in 1..=args.rounds {
        for server in ["millpond"].into_iter().chain(args.fauxqs.as_ref().map(|_| "fauxqs")) {
            eprintln!("round {round} of {}: {server}", args.rounds);
            let dir = tempfile::tempdir_in(&args.dir)?;
            let (child, port, url) = start(args, server, dir.path()).await?;
            let (sent, sent_per_s) =
                on_all_connections(port, |c| send(c, url.clone(), args.time())).await?;
            let (consumed, consumed_per_s) =
                on_all_connections(port, |c| consume(c, url.clone(), args.time())).await?;
            ensure!(consumed <= sent, "{server} delivered {consumed} of {sent} messages");
            child.stop().await?;
            rounds.push(Round { server, sent_per_s, consumed_per_s });
        }
    }
    eprintln!("{LONG_POLLS} long polls: millpond");
    let report = Report {
        file_system: file_system(&args.dir)?,
        rounds,
        long_polls_mib: long_polls(args).await?,
    };
    if let Some(path) = &args.json {
        std::fs::write(path, serde_json::to_vec_pretty(&report)?)?;
    }
    print(&report, args.output)
}

#[expect(clippy::print_stdout, reason = "the report is this program's output")]
fn print(report: &Report, output: Output) -> Result<()> {
    if matches!(output, Output::Json) {
        println!("{}", serde_json::to_string(report)?);
        return Ok(());
    }
    println!(
        "{BODY_BYTES}-byte messages in batches of {BATCH} over {CONNECTIONS} connections, on {}",
        report.file_system
    );
    println!("{:<10} {:>10} {:>12}", "server", "sent/s", "consumed/s");
    for round in &report.rounds {
        println!("{:<10} {:>10.0} {:>12.0}", round.server, round.sent_per_s, round.consumed_per_s);
    }
    println!("millpond with {LONG_POLLS} waiting long polls: {:.0} MiB", report.long_polls_mib);
    Ok(())
}

/// Starts a server with one queue. Returns its port and the queue's URL.
async fn start(args: &Args, server: &str, dir: &Path) -> Result<(Child, u16, Value)> {
    let port = free_port()?;
    let mut command;
    if let Some(program) = args.fauxqs.as_ref().filter(|_| server == "fauxqs") {
        command = Command::new(program);
        command.env("FAUXQS_PORT", port.to_string()).env("FAUXQS_LOGGER", "false");
    } else {
        command = Command::new(&args.millpond);
        command.args(["serve", "--data", "data", "--listen", "127.0.0.1:0", "--http", "off"]);
        command.args(["--api", &format!("127.0.0.1:{port}")]);
    }
    let child = Child::start(command, dir, port).await?;
    let queue = json!({"QueueName": "bench", "Attributes": {"VisibilityTimeout": "600"}});
    let mut created = Connection::open(port).await?.call("CreateQueue", queue.to_string()).await?;
    Ok((child, port, created["QueueUrl"].take()))
}

/// Runs `work` on each connection. Returns the total of their counts, and that total per second.
async fn on_all_connections<F>(port: u16, work: impl Fn(Connection) -> F) -> Result<(usize, f64)>
where
    F: Future<Output = Result<usize>> + Send + 'static,
{
    let connections = try_join_all((0..CONNECTIONS).map(|_| Connection::open(port))).await?;
    let started = Instant::now();
    let tasks = connections.into_iter().map(|connection| tokio::spawn(work(connection)));
    let total = try_join_all(tasks).await?.into_iter().sum::<Result<usize>>()?;
    Ok((total, total as f64 / started.elapsed().as_secs_f64()))
}

async fn send(mut connection: Connection, url: Value, time: Duration) -> Result<usize> {
    let request = send_request(&url);
    let started = Instant::now();
    let mut sent = 0;
    while started.elapsed() < time {
        let response = connection.call("SendMessageBatch", request.clone()).await?;
        ensure!(list(&response, "Successful").len() == BATCH, "a send failed: {response}");
        sent += BATCH;
    }
    Ok(sent)
}

fn send_request(url: &Value) -> Bytes {
    let entry = |id: usize| json!({"Id": id.to_string(), "MessageBody": "x".repeat(BODY_BYTES)});
    let entries: Vec<_> = (0..BATCH).map(entry).collect();
    json!({"QueueUrl": url, "Entries": entries}).to_string().into()
}

/// Receives and deletes until the time is up or the queue is empty.
async fn consume(mut connection: Connection, url: Value, time: Duration) -> Result<usize> {
    let request = Bytes::from(json!({"QueueUrl": url, "MaxNumberOfMessages": BATCH}).to_string());
    let started = Instant::now();
    let mut consumed = 0;
    while started.elapsed() < time {
        let received = connection.call("ReceiveMessage", request.clone()).await?;
        let entry = |(id, message): (usize, &Value)| json!({"Id": id.to_string(), "ReceiptHandle": message["ReceiptHandle"]});
        let entries: Vec<_> = list(&received, "Messages").iter().enumerate().map(entry).collect();
        if entries.is_empty() {
            break;
        }
        let delete = json!({"QueueUrl": url, "Entries": entries}).to_string();
        let deleted = connection.call("DeleteMessageBatch", delete).await?;
        ensure!(list(&deleted, "Successful").len() == entries.len(), "a delete failed: {deleted}");
        consumed += entries.len();
    }
    Ok(consumed)
}

/// Returns the broker's memory while the long polls wait, and checks that each then gets its message.
async fn long_polls(args: &Args) -> Result<f64> {
    let dir = tempfile::tempdir_in(&args.dir)?;
    let (child, port, url) = start(args, "millpond", dir.path()).await?;
    let request =
        Bytes::from(json!({"QueueUrl": url, "WaitTimeSeconds": LONG_POLL_SECONDS}).to_string());
    let mut polls = Vec::new();
    for _ in 0..LONG_POLLS {
        let opened = Connection::open(port).await;
        let mut connection =
            opened.context("cannot open that many connections; raise `ulimit -n`")?;
        let request = request.clone();
        polls.push(tokio::spawn(async move { connection.call("ReceiveMessage", request).await }));
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    ensure!(!polls.iter().any(|poll| poll.is_finished()), "a long poll ended early");
    let mib = resident_anon_mib(child.pid)?;
    let mut sender = Connection::open(port).await?;
    for _ in 0..LONG_POLLS / BATCH {
        sender.call("SendMessageBatch", send_request(&url)).await?;
    }
    for response in try_join_all(polls).await? {
        ensure!(list(&response?, "Messages").len() == 1, "a long poll got no message");
    }
    child.stop().await?;
    Ok(mib)
}
