//! Bounds the allocations that one job costs the broker, which are a good part of its CPU time.
//!
//! The allocator counts for the whole process. So this file has one test, and its client allocates nothing per job.

use std::alloc::System;
use std::fmt::Write as _;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use millpond_broker::{Broker, Config};
use serde_json::{Value, json};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const ALLOCATIONS_PER_JOB_MAX: usize = 40;
/// Each sends one job in a round, and the worker has as many slots.
const SENDERS: usize = 32;
const TASKS: usize = 50;
const ROUNDS: usize = 20;
const BUFFER_BYTES: usize = 64 << 10;
const QUEUE: &str = r#""topic":"tasks","subscription":"run""#;

struct Connection {
    stream: TcpStream,
    /// The header with the token, if there is one.
    authorization: String,
    buffer: Vec<u8>,
}

impl Connection {
    fn open(address: SocketAddr, token: Option<&str>) -> Self {
        let stream = TcpStream::connect(address).expect("the broker listens");
        let timeout = Some(Duration::from_secs(60));
        stream.set_read_timeout(timeout).expect("it is not zero");
        let header = token.map(|token| format!("authorization: Bearer {token}\r\n"));
        Self {
            stream,
            authorization: header.unwrap_or_default(),
            buffer: Vec::with_capacity(BUFFER_BYTES),
        }
    }

    fn send(&mut self, route: &str, body: &str) {
        let authorization = &self.authorization;
        let length = body.len();
        self.buffer.clear();
        write!(
            self.buffer,
            "{route} HTTP/1.1\r\nhost: localhost\r\n{authorization}content-type: application/json\r\n\
             content-length: {length}\r\n\r\n{body}"
        )
        .expect("writing to memory cannot fail");
        self.stream.write_all(&self.buffer).expect("it is open");
    }

    /// Returns the body of a successful response, which is one line.
    fn receive(&mut self) -> &str {
        let mut chunk = [0; 4_096];
        self.buffer.clear();
        while !self.buffer.ends_with(b"}\n") {
            let length = self.stream.read(&mut chunk).expect("the broker responds");
            assert!(length > 0, "the broker has closed the connection");
            self.buffer.extend_from_slice(&chunk[..length]);
        }
        let text = str::from_utf8(&self.buffer).expect("it is JSON");
        assert!(text.starts_with("HTTP/1.1 20"), "{text}");
        text.split_once("\r\n\r\n").expect("it has a body").1
    }

    fn call(&mut self, route: &str, body: &Value) -> Value {
        self.send(route, &body.to_string());
        serde_json::from_str(self.receive()).expect("it is JSON")
    }
}

/// Creates a queue as the libraries do, registers its worker, and returns a token.
fn set_up(address: SocketAddr) -> String {
    let mut admin = Connection::open(address, None);
    admin.call("PUT /v1/topics/tasks", &json!({"history": "1d"}));
    admin.call("PUT /v1/topics/tasks/subscriptions/run", &json!({}));
    let created = admin.call("PUT /v1/tokens/app", &json!({}));
    let token = created["token"].as_str().expect("it has the secret");
    let tasks = Vec::from_iter((0..TASKS).map(|task| json!({"task": format!("task-{task}")})));
    let queue = json!({"topic": "tasks", "subscription": "run", "slots": SENDERS, "max_attempts": 16, "tasks": tasks});
    let worker = json!({"worker": "w", "consumer": "w", "subscriptions": [queue]});
    Connection::open(address, Some(token)).call("POST /v1/workers", &worker);
    token.to_owned()
}

fn set(body: &mut String, text: std::fmt::Arguments<'_>) {
    body.clear();
    body.write_fmt(text).expect("writing to memory cannot fail");
}

/// Sends each job in a request of its own, and takes and acknowledges them all.
fn run_round(round: usize, senders: &mut [Connection], worker: &mut Connection, body: &mut String) {
    for (job, sender) in (round * SENDERS..).zip(&mut *senders) {
        let task = job % TASKS;
        set(
            body,
            format_args!(
                r#"[{{"idempotency_key":"key-{job:032}","payload":"{{\"text\":\"{job:0189}\"}}","header_list":[{{"name":"millpond-task","value":"task-{task}"}}]}}]"#
            ),
        );
        sender.send("POST /v1/topics/tasks/messages/batch", body);
    }
    for sender in senders {
        assert!(sender.receive().contains(r#""duplicate":false"#));
    }
    let sequence = round + 1;
    set(
        body,
        format_args!(
            r#"{{"count":{SENDERS},"consumer":"w","worker":"w","registered_as":"w","sequence":{sequence},"received":{round},"subscriptions":[{{{QUEUE}}}]}}"#
        ),
    );
    worker.send("POST /v1/take", body);
    set(body, format_args!(r#"{{"consumer":"w","settlements":["#));
    for rest in worker.receive().split(r#""receipt":""#).skip(1) {
        let (receipt, _) = rest.split_once('"').expect("the string ends");
        write!(body, r#"{{{QUEUE},"receipt":"{receipt}","outcome":"ack"}},"#)
            .expect("writing to memory cannot fail");
    }
    body.pop();
    body.push_str("]}");
    worker.send("POST /v1/settle", body);
    assert_eq!(worker.receive().matches(r#""settled":true"#).count(), SENDERS);
}

fn allocations() -> usize {
    let stats = ALLOCATOR.stats();
    stats.allocations + stats.reallocations
}

#[test]
fn a_job_costs_the_broker_few_allocations() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = Config {
        data: directory.path().to_owned(),
        listen: ([127, 0, 0, 1], 0).into(),
        http: None,
        ..Config::default()
    };
    config.log.segment_bytes = 4 << 20;
    config.disk.reserve_bytes = 4 << 20;
    let mut builder = Broker::builder(config);
    builder.api_mut().listen = Some(([127, 0, 0, 1], 0).into());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let broker = runtime.block_on(builder.start()).unwrap();
    let address = broker.api_addr().unwrap();

    let token = set_up(address);
    let open = || Connection::open(address, Some(&token));
    let mut senders = Vec::from_iter((0..SENDERS).map(|_| open()));
    let mut worker = open();
    let mut body = String::with_capacity(BUFFER_BYTES);
    let rounds = (0..ROUNDS).map(|round| {
        let before = allocations();
        run_round(round, &mut senders, &mut worker, &mut body);
        (allocations() - before).div_ceil(SENDERS)
    });
    let mut rounds = Vec::from_iter(rounds);
    rounds.sort_unstable();
    println!("allocations per job: {rounds:?}");
    // Warming up, periodic work and jobs that share no commit only add allocations, so the best round counts.
    assert!(rounds[0] <= ALLOCATIONS_PER_JOB_MAX, "{rounds:?}");
    drop((senders, worker));
    runtime.block_on(broker.shutdown()).unwrap();
}
