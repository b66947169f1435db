//! The shop's worker. Like those of the libraries, it registers its tasks and takes their jobs over HTTP.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use millpond_client::{Error, ErrorCode, WireError};
use reqwest::header::CONTENT_TYPE;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::shop::{Outcome, SUBSCRIPTION, Shop, TASKS, TOPIC, TakenJob, Task};
use crate::connect;

pub struct Worker {
    http: reqwest::Client,
    api: String,
    token: String,
    shop: Arc<Shop>,
    started: Instant,
}

/// The fields that the worker reads of any response.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Response {
    subscriptions: Vec<QueueResponse>,
    unregistered: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct QueueResponse {
    messages: Vec<TakenJob>,
    status: u16,
    error: Option<Refusal>,
}

#[derive(Deserialize)]
struct Refusal {
    code: ErrorCode,
    message: String,
}

impl Worker {
    pub fn new(api: &str, token: &str, shop: Arc<Shop>) -> Self {
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(connect::unused_tls())
            .no_proxy()
            .timeout(REQUEST_TIMEOUT)
            .build()
            .expect("the settings are valid, and reqwest uses the same rustls");
        Self { http, api: api.to_owned(), token: token.to_owned(), shop, started: Instant::now() }
    }

    /// Runs jobs until the broker refuses a request for good.
    pub async fn run(self) -> Result<(), Error> {
        let slots = try_join_all((0..SLOTS).map(|_| self.fill_slot()));
        tokio::try_join!(slots, self.keep_registered()).map(drop)
    }

    /// States the tasks, which makes the subscription a queue of tasks.
    pub async fn register(&self) -> Result<(), Error> {
        let tasks: Vec<Value> = TASKS.iter().map(Task::policy).collect();
        let registration = json!({
            "worker": NAME,
            "consumer": NAME,
            "library": "demo",
            "uptime_ms": self.started.elapsed().as_millis() as u64,
            "subscriptions": [{"topic": TOPIC, "subscription": SUBSCRIPTION, "slots": SLOTS, "tasks": tasks}],
        });
        self.post("workers", &registration).await.map(drop)
    }

    async fn keep_registered(&self) -> Result<(), Error> {
        loop {
            sleep(HEARTBEAT).await;
            self.register().await?;
        }
    }

    async fn fill_slot(&self) -> Result<(), Error> {
        let take = json!({
            "consumer": NAME,
            "registered_as": NAME,
            "wait": "20s",
            "subscriptions": [{"topic": TOPIC, "subscription": SUBSCRIPTION}],
        });
        loop {
            let mut response = self.post("take", &take).await?;
            if response.unregistered {
                self.register().await?;
            }
            for job in response.subscriptions.pop().unwrap_or_default().messages {
                let run_ms = job.task().map_or(0, |task| task.run_ms);
                sleep(Duration::from_millis(run_ms)).await;
                job.finish(&self.shop, |outcome| self.settle(&job, outcome)).await?;
            }
        }
    }

    async fn settle(&self, job: &TakenJob, outcome: Outcome) -> Result<(), Error> {
        let mut settlement = json!(outcome);
        settlement["topic"] = json!(TOPIC);
        settlement["subscription"] = json!(SUBSCRIPTION);
        settlement["receipt"] = json!(job.receipt);
        let body = json!({"settlements": [settlement]});
        self.post("settle", &body).await.map(drop)
    }

    /// Sends a request, and repeats it while its failure may pass, as in a failover.
    async fn post(&self, route: &str, body: &Value) -> Result<Response, Error> {
        for _ in 0..TRIES_MAX {
            match self.post_once(route, body).await {
                Some(Ok(response)) => return Ok(response),
                None | Some(Err((408 | 429 | 500.., _))) => sleep(RETRY_PAUSE).await,
                Some(Err((_, refusal))) => {
                    return Err(WireError::new(refusal.code, refusal.message).into());
                }
            }
        }
        let text = format!("{}/v1/{route} has failed {TRIES_MAX} times in a row", self.api);
        Err(Error::Connect(text))
    }

    /// Returns the response, or a refusal with its status. Returns `None` if neither has arrived.
    async fn post_once(
        &self,
        route: &str,
        body: &Value,
    ) -> Option<Result<Response, (u16, Refusal)>> {
        let request = self
            .http
            .post(format!("{}/v1/{route}", self.api))
            .bearer_auth(&self.token)
            .header(CONTENT_TYPE, "application/json")
            .body(body.to_string());
        let response = request.send().await.ok()?;
        let status = response.status();
        let bytes = response.bytes().await.ok()?;
        if !status.is_success() {
            return Some(Err((status.as_u16(), serde_json::from_slice(&bytes).ok()?)));
        }
        let mut response: Response = serde_json::from_slice(&bytes).ok()?;
        let queue = response.subscriptions.first_mut();
        let refusal = queue.and_then(|queue| Some((queue.status, queue.error.take()?)));
        Some(refusal.map_or(Ok(response), Err))
    }
}

const NAME: &str = "shop-worker-1";
const SLOTS: u32 = 8;
const HEARTBEAT: Duration = Duration::from_secs(3);
/// Longer than the wait of a take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const TRIES_MAX: u32 = 120;
