//! Measures the HTTP API: publishing, and taking with acks, without TLS or a token.
//!
//! Each connection makes one request at a time, as a worker does. A taken message counts once its ack is durable.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::harness::broker::Bench;
use crate::harness::driver::{self, Load};
use crate::harness::sample::{Meter, Sample};

const MESSAGE_BYTES: usize = 1_024;
const CONNECTIONS: usize = 16;
/// The number of messages in each request of a batching client.
pub const BATCH: usize = 32;

/// Measures publishing `count` messages in each request.
pub async fn publish(bench: &Bench<'_>, count: usize) -> Result<Sample> {
    let load = Requests::publishing(Api::open(bench).await?, count);
    driver::measure(bench.settings.timing, MESSAGE_BYTES, load, bench.server()).await
}

/// Publishes a backlog, then measures taking and acknowledging `count` messages in each pair of requests.
pub async fn take_and_ack(bench: &Bench<'_>, count: usize) -> Result<Sample> {
    let api = Api::open(bench).await?;
    let timing = bench.settings.timing;
    let messages_max = timing.bytes_max / MESSAGE_BYTES as u64;
    let mut filling = Requests::publishing(api.clone(), BATCH);
    let end = Instant::now() + 2 * timing.total();
    // The warm-up and the measurement may each use `messages_max`.
    filling.work(end, 2 * messages_max, None).await?;
    bench.broker.wait_until_quiet().await?;
    let body = json!({"count": count, "consumer": "bench"});
    let operation = Operation::TakeAndAck(body.to_string().into());
    let load = Requests { api, operation };
    driver::measure(timing, MESSAGE_BYTES, load, bench.server()).await
}

/// A client of one topic with the subscription `load`.
#[derive(Clone)]
struct Api {
    client: reqwest::Client,
    topic_url: String,
}

impl Api {
    async fn open(bench: &Bench<'_>) -> Result<Self> {
        let address = bench.broker.listen.api.context("the broker serves no API")?;
        let api = Self {
            client: crate::http::client(),
            topic_url: format!("http://{address}/v1/topics/http"),
        };
        for path in ["", "/subscriptions/load"] {
            api.send(Method::PUT, path, Bytes::new()).await?;
        }
        Ok(api)
    }

    async fn send(&self, method: Method, path: &str, body: Bytes) -> Result<Bytes> {
        let request = self.client.request(method, format!("{}{path}", self.topic_url));
        let response = request.body(body).send().await?;
        let status = response.status();
        let body = response.bytes().await?;
        ensure!(status.is_success(), "{path}: {status}: {}", body.escape_ascii());
        Ok(body)
    }
}

/// The work of one connection, with the body of its first request.
enum Operation {
    Publish(Bytes, usize),
    TakeAndAck(Bytes),
}

struct Requests {
    api: Api,
    operation: Operation,
}

#[derive(Deserialize)]
struct Taken {
    messages: Vec<Receipt>,
}

#[derive(Deserialize)]
struct Receipt {
    receipt: String,
}

#[derive(Deserialize)]
struct Settled {
    settled: usize,
}

impl Requests {
    fn publishing(api: Api, count: usize) -> Self {
        let batch = Value::from(vec![json!({"payload": "x".repeat(MESSAGE_BYTES)}); count]);
        let operation = Operation::Publish(batch.to_string().into(), count);
        Self { api, operation }
    }

    /// Runs the operation once. Returns its number of messages and its duration.
    async fn run(&self) -> Result<(usize, Duration)> {
        let began = Instant::now();
        let post = |path, body| self.api.send(Method::POST, path, body);
        let count = match &self.operation {
            Operation::Publish(batch, count) => {
                post("/messages/batch", batch.clone()).await?;
                *count
            }
            Operation::TakeAndAck(take) => {
                let taken = post("/subscriptions/load/take", take.clone()).await?;
                let Taken { messages } = serde_json::from_slice(&taken)?;
                let ack = |one: &Receipt| json!({"receipt": one.receipt, "outcome": "ack"});
                let acks = Value::from_iter(messages.iter().map(ack)).to_string();
                let settled = post("/subscriptions/load/settle", acks.into()).await?;
                let Settled { settled } = serde_json::from_slice(&settled)?;
                ensure!(settled == messages.len(), "an ack was refused");
                settled
            }
        };
        Ok((count, began.elapsed()))
    }
}

impl Load for Requests {
    /// Stops early when the backlog is empty.
    async fn work(
        &mut self,
        end: Instant,
        messages_max: u64,
        mut meter: Option<&mut Meter>,
    ) -> Result<()> {
        let mut running: FuturesUnordered<_> = (0..CONNECTIONS).map(|_| self.run()).collect();
        let mut total = 0;
        while let Some(result) = running.next().await {
            let (count, latency) = result?;
            total += count as u64;
            if let Some(meter) = meter.as_mut().filter(|_| count > 0) {
                meter.record(latency);
                meter.count(count as u64);
            }
            if count > 0 && total < messages_max && Instant::now() < end {
                running.push(self.run());
            }
        }
        Ok(())
    }

    async fn end_turn(&mut self) -> Result<()> {
        Ok(())
    }

    async fn close(self) -> Result<()> {
        Ok(())
    }
}
