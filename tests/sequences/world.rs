//! One broker, and the sequences that share it in lock step.
//!
//! The clock moves only when every sequence waits for it, and only to the earliest time that one of them has asked for.
//! A sequence wakes once the broker has nothing left to do at that time, and all sequences restart the broker at the same
//! times. So each sees the same history alone as among others, apart from the microsecond that each record takes and the
//! order of its own overlapping requests, however slow the machine is.

use std::sync::{Arc, Mutex};

use anyhow::{Context, Result};
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use jiff::Timestamp;
use millpond_drill::port::stable_address;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::broker::{Process, Settings, Variant};
use crate::http::{Pool, Response};
use crate::receiver::Receiver;

/// The broker remembers only the latest 64 jobs, so each sequence has to see its own end before many others do.
const JOBS_AT_ONCE: usize = 4;

pub struct World {
    broker: Process,
    settings: Settings,
    shared: Arc<Shared>,
    /// Holds at most one entry per sequence: its wait, or `None` once it has ended.
    waits: mpsc::UnboundedReceiver<Option<Wait>>,
    sequences: usize,
    _directory: TempDir,
}

pub struct Shared {
    pool: Pool,
    waits: mpsc::UnboundedSender<Option<Wait>>,
    pub receiver: Arc<Receiver>,
    /// Do not wait for the clock while holding one of these.
    pub job_slots: Semaphore,
    /// The broker's time at second 0.
    epoch: Timestamp,
}

/// A sequence's access to the broker and its clock.
pub struct Api {
    pub shared: Arc<Shared>,
    pub transcript: Transcript,
    pub now_s: u64,
}

/// Every request and response of one sequence.
pub type Transcript = Arc<Mutex<Vec<String>>>;

#[derive(Clone, Debug)]
pub struct Request {
    pub method: &'static str,
    pub path: String,
    pub body: Value,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stop {
    Graceful,
    Kill,
}

struct Wait {
    until_s: u64,
    stop: Option<Stop>,
    /// The request that a kill is to interrupt, and its response if that came in time.
    request: Option<Request>,
    response: Option<Response>,
    wake: oneshot::Sender<Option<Response>>,
}

impl World {
    pub async fn start(variant: Variant) -> Result<Self> {
        let directory = TempDir::new()?;
        let receiver = Receiver::start().await;
        let settings = Settings {
            directory: directory.path().to_owned(),
            api: stable_address(),
            push_origin: receiver.origin.clone(),
            variant,
        };
        let broker = Process::start(&settings).await?;
        let pool = Pool::new(settings.api);
        // A manual clock restarts at the real time or at its last record, whichever is later.
        let ahead = json!({"by": "2h"});
        let clock: Value = pool.send("POST", "/v1/clock/advance", "", &ahead).await?.json()?;
        let (sender, waits) = mpsc::unbounded_channel();
        let shared = Arc::new(Shared {
            pool,
            waits: sender,
            receiver,
            job_slots: Semaphore::new(JOBS_AT_ONCE),
            epoch: serde_json::from_value(clock["now"].clone())?,
        });
        Ok(Self { broker, settings, shared, waits, sequences: 0, _directory: directory })
    }

    /// Adds a sequence. The clock waits for it until its `Api` is dropped.
    pub fn join(&mut self) -> Api {
        self.sequences += 1;
        Api { shared: self.shared.clone(), transcript: Transcript::default(), now_s: 0 }
    }

    /// Drives the clock until every sequence has ended. Fails if the broker crashes or hangs.
    pub async fn run(mut self) -> Result<()> {
        let mut now_s = 0;
        let mut waits = Vec::new();
        loop {
            while waits.len() < self.sequences {
                match self.waits.recv().await.flatten() {
                    Some(wait) => waits.push(wait),
                    None => self.sequences -= 1,
                }
            }
            // A restart comes last at its time, so that all sequences share it.
            let turn = |wait: &Wait| (wait.until_s, wait.stop);
            let Some((until_s, stop)) = waits.iter().map(turn).min() else {
                self.broker.advance(0).await?;
                return self.broker.kill().await;
            };
            let mut due =
                Vec::from_iter(waits.extract_if(.., |wait| turn(wait) == (until_s, stop)));
            self.broker.advance(until_s - now_s).await?;
            now_s = until_s;
            if let Some(stop) = stop {
                self.restart(stop, &mut due, now_s).await?;
            }
            for wait in due {
                let _ = wait.wake.send(wait.response);
            }
        }
    }

    async fn restart(&mut self, stop: Stop, due: &mut [Wait], now_s: u64) -> Result<()> {
        let pool = &self.shared.pool;
        let mark_of_time = format!("/v1/topics/second-{now_s}");
        pool.send("PUT", &mark_of_time, "", &Value::Null).await?.expect_success()?;
        let interrupted = due.iter_mut().filter_map(|wait| {
            let Request { method, path, body } = wait.request.take()?;
            Some(async move { wait.response = pool.send(method, &path, "", &body).await.ok() })
        });
        let mut interrupted = FuturesUnordered::from_iter(interrupted);
        // The quick requests are done by then, and those that take steps are in the middle of them.
        for _ in 0..interrupted.len().div_ceil(2) {
            interrupted.next().await;
        }
        match stop {
            Stop::Graceful => self.broker.shut_down().await?,
            Stop::Kill => self.broker.kill().await?,
        }
        interrupted.count().await;
        pool.disconnect();
        self.broker = Process::start(&self.settings).await?;
        Ok(())
    }
}

impl Api {
    /// Lets `seconds` pass on the broker's clock.
    pub async fn sleep(&mut self, seconds: u64) -> Result<()> {
        self.now_s += seconds;
        self.settle_down().await
    }

    /// Waits until the broker has done its background work, without moving the clock.
    pub async fn settle_down(&self) -> Result<()> {
        self.wait(None, None).await.map(drop)
    }

    /// Restarts the broker while it serves `request`, and returns the response if there was one.
    pub async fn restart(&self, stop: Stop, request: Option<Request>) -> Result<Option<Response>> {
        self.note(format!("{stop:?} during {request:?}"));
        let response = self.wait(Some(stop), request).await?;
        self.note(format!("restarted after {:?}", response.as_ref().map(|it| &it.body)));
        Ok(response)
    }

    async fn wait(&self, stop: Option<Stop>, request: Option<Request>) -> Result<Option<Response>> {
        let (wake, woken) = oneshot::channel();
        let wait = Wait { until_s: self.now_s, stop, request, response: None, wake };
        let _ = self.shared.waits.send(Some(wait));
        woken.await.context("the broker has failed")
    }

    /// Returns the second of a time in a response.
    pub fn second_of(&self, time: Timestamp) -> u64 {
        time.duration_since(self.shared.epoch).as_secs().unsigned_abs()
    }

    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.request("GET", path, &Value::Null).await?.json()
    }

    pub async fn post<T: DeserializeOwned>(&self, path: &str, body: &Value) -> Result<T> {
        self.request("POST", path, body).await?.json()
    }

    /// Sends a request that must succeed, and ignores the response's body.
    pub async fn change(&self, method: &str, path: &str, body: &Value) -> Result<()> {
        self.request(method, path, body).await?.expect_success()
    }

    pub async fn send(&self, request: &Request) -> Result<Response> {
        self.request(request.method, &request.path, &request.body).await
    }

    /// Sends requests on several connections at once.
    pub async fn send_together(&self, requests: &[Request]) -> Result<Vec<Response>> {
        try_join_all(Vec::from_iter(requests.iter().map(|request| self.send(request)))).await
    }

    pub async fn request(&self, method: &str, path: &str, body: &Value) -> Result<Response> {
        let response = self.shared.pool.send(method, path, "", body).await?;
        self.record(method, path, body, &response);
        Ok(response)
    }

    pub async fn sqs(&self, action: &str, body: &Value) -> Result<Response> {
        let headers = format!(
            "Authorization: any\r\nContent-Type: application/x-amz-json-1.0\r\nX-Amz-Target: AmazonSQS.{action}\r\n"
        );
        let response = self.shared.pool.send("POST", "/", &headers, body).await?;
        self.record("SQS", action, body, &response);
        Ok(response)
    }

    /// Adds a heading to the transcript.
    pub fn note(&self, text: impl std::fmt::Display) {
        self.transcript.lock().unwrap().push(format!("== {text}"));
    }

    fn record(&self, method: &str, path: &str, body: &Value, response: &Response) {
        let now_s = self.now_s;
        let status = response.status;
        let reply = response.body.trim_end();
        let lines = format!("{now_s:>4} s  {method} {path} {body}\n        {status} {reply}");
        self.transcript.lock().unwrap().push(lines);
    }
}

impl Request {
    pub fn new(method: &'static str, path: impl Into<String>, body: Value) -> Self {
        Self { method, path: path.into(), body }
    }

    pub fn post(path: impl Into<String>, body: Value) -> Self {
        Self::new("POST", path, body)
    }
}

impl Drop for Api {
    fn drop(&mut self) {
        // The world is gone only if its broker has failed.
        let _ = self.shared.waits.send(None);
    }
}
