//! Several producers and consumers that run during a test's faults, and the check of what they achieved.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::process::{ChildStdin, Stdio};
use std::thread::JoinHandle;

use serde_json::{Value, json};

use crate::common::{Running, Server, signal};

const PRODUCERS: u64 = 3;
const CONSUMERS: u64 = 3;
/// The number of messages that each producer sends per round.
const CHUNK: u64 = 400;

/// Numbered producers on the topic `orders`, and consumers of its subscription `work`.
pub struct Load {
    server: Server,
    senders: Vec<(Running, ChildStdin)>,
    receivers: Vec<Receiver>,
    rounds: u64,
}

impl Load {
    pub fn start(server: &Server) -> Self {
        server.good("topic create orders --if-not-exists");
        server.good("subscription create orders work --if-not-exists");
        // This subscription has no consumer, so the topic keeps every message.
        server.good("subscription create orders keep --if-not-exists");
        let load = Self {
            server: server.clone(),
            senders: (0..PRODUCERS).map(|id| sender(server, id)).collect(),
            receivers: (0..CONSUMERS).map(|_| receiver(server)).collect(),
            rounds: 0,
        };
        server.wait_for_consumers("orders", "work", CONSUMERS);
        load
    }

    /// Gives each producer another chunk of messages, and waits until the first of them are stored.
    pub fn next_round(&mut self) {
        let sent = self.rounds * CHUNK;
        for (id, (_, input)) in (0..).zip(&mut self.senders) {
            write(input, id, sent, sent + CHUNK);
        }
        // Return at a different point of each chunk. In the first round, wait until every producer has connected.
        let point = match self.rounds {
            0 => PRODUCERS * CHUNK - 1,
            round => 1 + 211 * (round % 5),
        };
        self.server.wait_for_offset("orders", PRODUCERS * sent + point);
        self.rounds += 1;
    }

    /// Sends a last round. Asserts that every message was stored once, delivered as a first attempt, and acknowledged.
    pub fn finish(mut self) {
        self.next_round();
        let each = CHUNK * self.rounds;
        for (running, input) in self.senders {
            drop(input);
            let (code, out) = running.end();
            assert_eq!(code, 0, "{out}");
            let totals: Value = serde_json::from_str(&out).unwrap();
            assert_eq!((&totals["appended"], &totals["duplicates"]), (&json!(each), &json!(0)));
        }
        let left = self.server.wait_for_empty("orders", "work");
        assert_eq!((&left["dead"], &left["floor"]), (&json!(0), &json!(PRODUCERS * each)));
        let seen: BTreeSet<u64> = self.receivers.into_iter().flat_map(stopped).collect();
        assert!(seen.into_iter().eq(0..PRODUCERS * each), "a message was never delivered");
        once_in_order(&self.server.messages("orders"), each);
    }
}

/// Asserts that every producer's messages are stored exactly once, in the order in which it sent them.
fn once_in_order(messages: &[(u64, String)], each: u64) {
    assert!(messages.iter().map(|(offset, _)| *offset).eq(0..PRODUCERS * each));
    let mut next = BTreeMap::new();
    for (offset, payload) in messages {
        let (id, number) = payload.split_once(' ').unwrap();
        let next = next.entry(id.to_owned()).or_insert(0_u64);
        assert_eq!(number, next.to_string(), "offset {offset} of producer {id}");
        *next += 1;
    }
    assert_eq!(next.len() as u64, PRODUCERS);
}

/// Starts a `send`. Producer 0 has no ID, so the broker assigns one and must recognize it after a restart.
fn sender(server: &Server, id: u64) -> (Running, ChildStdin) {
    let line = match id {
        0 => "send orders - --output json".to_owned(),
        _ => format!("send orders - --producer-id p{id} --output json"),
    };
    let mut command = server.command(&line);
    command.stdin(Stdio::piped());
    let mut running = Running::start(command);
    let input = running.child.stdin.take().unwrap();
    (running, input)
}

fn write(input: &mut ChildStdin, id: u64, from: u64, to: u64) {
    let lines: String = (from..to).map(|number| format!("{id} {number}\n")).collect();
    input.write_all(lines.as_bytes()).unwrap();
}

/// A receiver whose lines are read by a thread, which returns its exit code and the offsets.
struct Receiver {
    pid: u32,
    reading: Option<JoinHandle<(i32, Vec<u64>)>>,
}

impl Drop for Receiver {
    /// Ends the process after a failed test. The thread that owns it would otherwise read for ever.
    fn drop(&mut self) {
        if self.reading.as_ref().is_some_and(|thread| !thread.is_finished()) {
            signal(self.pid, "KILL");
        }
    }
}

fn receiver(server: &Server) -> Receiver {
    let command = server.command("receive orders work --output json");
    let mut running = Running::start(command);
    let pid = running.child.id();
    let reading = std::thread::spawn(move || {
        let mut offsets = Vec::new();
        while let Some(line) = running.line() {
            let message: Value = serde_json::from_str(&line).unwrap();
            assert_eq!(
                message["attempt"], 1,
                "a broker crash must not count as an attempt: {message}"
            );
            offsets.push(message["offset"].as_u64().unwrap());
        }
        (running.end().0, offsets)
    });
    Receiver { pid, reading: Some(reading) }
}

fn stopped(mut receiver: Receiver) -> Vec<u64> {
    signal(receiver.pid, "TERM");
    let (code, offsets) = receiver.reading.take().unwrap().join().unwrap();
    assert_eq!(code, 0, "a receiver must exit with 0 on SIGTERM");
    offsets
}
