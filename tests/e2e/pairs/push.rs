//! A receiver of webhooks, and the rounds in which the broker pushes a scenario's backlog to it.
//!
//! Pushes take real time, and their leases would run out if the clock moved meanwhile. So the subscription is paused
//! between rounds, and a round ends only when no push is in flight.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::PATIENCE;
use super::book::{Announced, Cause};
use super::user::User;

/// The broker's name as a consumer.
pub const PUSHER: &str = "push";
/// The status with which the receiver rejects every fourth offset, once.
pub const REJECT_CODE: u32 = 422;

/// The reasons of `explain` that do not keep the broker from pushing a message now.
const PASSING: [&str; 4] = ["no_consumer", "no_credit", "queued", "unsorted"];
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// An HTTP server on loopback, which the scenarios of one broker share.
pub struct Receiver {
    pub origin: String,
    topics: Mutex<BTreeMap<String, Received>>,
}

#[derive(Default)]
struct Received {
    /// The calls since the last round.
    calls: Vec<Call>,
    rejected: BTreeSet<u64>,
}

struct Call {
    offset: u64,
    payload: String,
    is_rejected: bool,
}

/// Lets the broker push all that it may at this time, and returns whether there was anything.
pub async fn round(user: &mut User) -> Result<bool> {
    let (api, path) = (&user.api, &user.subscription);
    if std::mem::replace(&mut user.is_pushing, true) {
        api.change("POST", &format!("{path}/resume"), &Value::Null)
            .await?;
    } else {
        api.change("PATCH", path, &json!({"push_url": api.receiver.origin}))
            .await?;
    }
    wait_until_none(user, |it| is_in_flight(it) || can_be_pushed(it)).await?;
    api.change("POST", &format!("{path}/pause"), &Value::Null)
        .await?;
    wait_until_none(user, is_in_flight).await?;

    let calls = api.receiver.take_calls(&user.topic_name);
    for call in &calls {
        user.book
            .check_delivery(0, call.offset, &call.payload, user.api.now_s)?;
        match call.is_rejected {
            true => user.book.accounts[0].note_death(call.offset),
            false => user.book.accounts[0].finish(call.offset, Cause::Acked)?,
        }
    }
    if !calls.is_empty() {
        user.audit(Announced::Nothing).await?;
    }
    Ok(!calls.is_empty())
}

/// Waits until the explanation of each unfinished message in turn no longer meets the condition.
async fn wait_until_none(user: &User, condition: fn(&Value) -> bool) -> Result<()> {
    let started = Instant::now();
    let offsets = Vec::from_iter(user.book.accounts[0].unfinished());
    for offset in offsets {
        let path = format!("{}/messages/{offset}/explain", user.subscription);
        loop {
            let explanation: Value = user.api.get(&path).await?;
            if !condition(&explanation) {
                break;
            }
            if started.elapsed() > PATIENCE {
                bail!("a push does not begin or does not end: offset {offset}, {explanation}");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

fn is_in_flight(explanation: &Value) -> bool {
    explanation["state"] == "leased" && explanation["consumer"] == PUSHER
}

fn can_be_pushed(explanation: &Value) -> bool {
    let mut reasons = explanation["reasons"].as_array().into_iter().flatten();
    explanation["state"] == "ready"
        && reasons.all(|reason| PASSING.iter().any(|code| reason["code"] == *code))
}

impl Receiver {
    /// Starts a receiver, which runs until the test ends.
    pub async fn start() -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let receiver = Arc::new(Self {
            origin: format!("http://{}", listener.local_addr().unwrap()),
            topics: Mutex::default(),
        });
        let shared = receiver.clone();
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                tokio::spawn(shared.clone().respond(stream));
            }
        });
        receiver
    }

    /// Serves one request. Idle connections of hundreds of subscriptions would exceed the usual limit on open files.
    async fn respond(self: Arc<Self>, stream: TcpStream) -> Result<()> {
        let mut stream = BufReader::new(stream);
        let mut headers = BTreeMap::new();
        let mut line = String::new();
        while stream.read_line(&mut line).await? > "\r\n".len() {
            let header = line.trim_end().split_once(": ");
            headers.extend(header.map(|(name, value)| (name.to_owned(), value.to_owned())));
            line.clear();
        }
        let header = |name: &str| headers.get(name).context("a header is missing");
        let mut body = vec![0; header("content-length")?.parse()?];
        stream.read_exact(&mut body).await?;
        let status = self.record(
            header("millpond-topic")?,
            header("millpond-offset")?.parse()?,
            String::from_utf8(body)?,
        );
        let response =
            format!("HTTP/1.1 {status} \r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
        Ok(stream.write_all(response.as_bytes()).await?)
    }

    /// Records a call, and returns the status of its response.
    fn record(&self, topic: &str, offset: u64, payload: String) -> u32 {
        let mut topics = self.topics.lock().unwrap();
        let received = topics.entry(topic.to_owned()).or_default();
        let is_rejected = offset.is_multiple_of(4) && received.rejected.insert(offset);
        received.calls.push(Call {
            offset,
            payload,
            is_rejected,
        });
        if is_rejected { REJECT_CODE } else { 200 }
    }

    fn take_calls(&self, topic: &str) -> Vec<Call> {
        let mut topics = self.topics.lock().unwrap();
        std::mem::take(&mut topics.entry(topic.to_owned()).or_default().calls)
    }
}
