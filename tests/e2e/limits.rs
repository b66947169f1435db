//! Checks that the broker's resident memory stays within its budget under heavy load. The broker runs in a child
//! process so that its memory can be measured separately.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use millpond_broker::EmbeddedBroker;
use millpond_client::{Client, Message, StartAt, SubscriptionConfig, TopicConfig};
use tokio::io::AsyncReadExt;
use tokio::time::{interval, timeout};

use crate::common::TIMEOUT;

/// The environment variable that makes this test act as the broker.
const CHILD: &str = "MILLPOND_E2E_BROKER";
/// The full name of this file's test, used to run it in the child process.
const THIS_TEST: &str = "limits::memory_stays_within_its_budget_whatever_clients_do";
const BUDGET: u64 = 192 << 20;
const LOAD: Duration = Duration::from_secs(5);
/// Minimum number of bytes to publish: twice the budget, so a broker that kept them in memory would exceed it.
const PUBLISHED_BYTES_MIN: u64 = 2 * BUDGET;
/// The time allowed for publishing that much on a busy machine.
const LOAD_MAX: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_stays_within_its_budget_whatever_clients_do() {
    if std::env::var_os(CHILD).is_some() {
        return run_broker().await;
    }
    let (mut child, mut output) = spawn_broker();
    let url = output.next().unwrap();
    let ca = output.next().unwrap();
    let pem = std::fs::read(&ca).unwrap();
    let connect = || Client::builder().ca_pem(pem.clone()).connect(&url);
    let client = connect().await.unwrap();
    client.create_topic("orders", TopicConfig::default()).await.unwrap();
    let before = rss_anon(&child);
    let mut idle = Vec::new();
    for _ in 0..200 {
        idle.push(connect().await.unwrap());
    }
    let sent = Arc::new(AtomicU64::new(0));
    let mut tasks = Vec::new();
    for size in [64 << 10, 100, 3 << 20] {
        let producer = connect().await.unwrap().producer("orders").open().await;
        tasks.push(tokio::spawn(publish_forever(producer.unwrap(), size, Arc::clone(&sent))));
    }
    let mut hoarders = Vec::new();
    for name in ["a", "b"] {
        let hoarder = client
            .subscribe("orders", name)
            .prefetch(1_000_000)
            .prefetch_bytes(256 << 20)
            .create(SubscriptionConfig::default(), StartAt::Earliest);
        // This consumer never takes a delivery, so its prefetch buffer fills up.
        hoarders.push(hoarder.open().await.unwrap());
    }
    let start = Instant::now();
    let mut max = 0;
    let mut ticks = interval(Duration::from_millis(50));
    while start.elapsed() < LOAD
        || sent.load(Ordering::Relaxed) <= PUBLISHED_BYTES_MIN && start.elapsed() < LOAD_MAX
    {
        ticks.tick().await;
        max = max.max(rss_anon(&child));
    }
    for task in &tasks {
        task.abort();
    }
    let bytes = sent.load(Ordering::Relaxed);
    assert!(bytes > PUBLISHED_BYTES_MIN, "only {bytes} bytes were published");
    assert!(max <= BUDGET, "{max} bytes, {before} before, after {bytes} published");
    timeout(TIMEOUT, client.ping()).await.unwrap().unwrap();
    // Closing its standard input stops the broker.
    drop(child.stdin.take());
    assert!(child.wait().unwrap().success());
}

async fn publish_forever(
    mut producer: millpond_client::Producer,
    size: usize,
    sent: Arc<AtomicU64>,
) {
    let payload = bytes::Bytes::from(vec![7; size]);
    loop {
        // Errors from backpressure are expected.
        if producer.enqueue(Message::new(payload.clone())).await.is_ok() {
            sent.fetch_add(size as u64, Ordering::Relaxed);
        }
    }
}

/// Runs this test in a child process as the broker. Also returns the values that it prints: its URL and its CA file.
fn spawn_broker() -> (Child, impl Iterator<Item = String>) {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", THIS_TEST, "--nocapture"])
        .env(CHILD, "1")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let output = lines.map_while(Result::ok).filter_map(|line| {
        let (_, output) = line.split_once("broker: ")?;
        Some(output.to_owned())
    });
    (child, output)
}

async fn run_broker() {
    let mut ca = std::path::PathBuf::new();
    let started = EmbeddedBroker::start_with(|config| {
        config.memory.budget_bytes = BUDGET;
        config.shutdown_grace_ms = 100;
        ca = config.data.join("tls").join("ca.pem");
    });
    let broker = started.await.unwrap();
    let ca_file = ca.with_file_name("exported.pem");
    std::fs::write(&ca_file, broker.ca_pem().unwrap()).unwrap();
    print_for_parent(&broker.url());
    print_for_parent(&ca_file.display().to_string());
    let mut rest = Vec::new();
    tokio::io::stdin().read_to_end(&mut rest).await.unwrap();
    broker.shutdown().await.unwrap();
}

fn print_for_parent(what: &str) {
    use std::io::Write;
    let mut out = std::io::stdout();
    writeln!(out, "broker: {what}").unwrap();
    out.flush().unwrap();
}

/// Returns the process's anonymous resident memory, which excludes the page cache.
fn rss_anon(child: &Child) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap();
    let line = status.lines().find(|line| line.starts_with("RssAnon:"));
    let kib = line.and_then(|line| line.split_whitespace().nth(1));
    kib.unwrap().parse::<u64>().unwrap() << 10
}
