//! The things around an application: its table, the scripted service, and the signal to stop.

use std::fmt::Display;
use std::fs::File;
use std::io::Write;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use millpond_client::HandlerError;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::watch;

use crate::plan::PLAN;

pub const RETRY: Duration = Duration::from_millis(100);

/// Appends a row to the table. It is one write, so the rows of two workers do not mix.
pub fn write(mut row: Value) {
    static TABLE: LazyLock<File> = LazyLock::new(|| {
        let table = File::options().append(true).create(true).open(&PLAN.table);
        table.expect("the test's directory exists")
    });
    row["worker"] = PLAN.worker.as_str().into();
    row["ms"] = json!(UNIX_EPOCH.elapsed().expect("it is after 1970").as_millis());
    let written = (&*TABLE).write_all(format!("{row}\n").as_bytes());
    written.expect("the table can be written");
}

/// Calls the service, which may take for ever.
pub async fn call(app: &str, id: &str, run: &str, name: &str) -> Result<(), HandlerError> {
    let mut service = BufReader::new(UnixStream::connect(&PLAN.service).await?);
    let request = json!({ "app": app, "id": id, "run": run, "name": name });
    service.write_all(format!("{request}\n").as_bytes()).await?;
    let mut reply = String::new();
    service.read_line(&mut reply).await?;
    match reply.trim() {
        "ok" => Ok(()),
        "error" => Err(HandlerError::transient("scripted")),
        "reject" => Err(HandlerError::permanent("scripted")),
        "down" => Err(HandlerError::outage("scripted")),
        "later" => Err(HandlerError::release(Duration::from_secs(1))),
        other => Err(format!("the service has replied {other:?}").into()),
    }
}

/// One call of a handler. It writes its last row when it is dropped.
pub struct Run {
    app: &'static str,
    pub id: String,
    pub name: String,
    /// `None` until the handler returns.
    result: Option<Result<(), String>>,
}

impl Run {
    pub fn start(
        app: &'static str,
        id: String,
        task: &str,
        job: &str,
        attempt: u32,
        sender: Option<&str>,
    ) -> Self {
        static RUNS: AtomicU64 = AtomicU64::new(0);
        let name = format!("{}-{}", PLAN.worker, RUNS.fetch_add(1, Ordering::Relaxed));
        let result = None;
        let run = Self { app, id, name, result };
        run.write(json!({ "kind": "start", "task": task, "job": job, "attempt": attempt, "sender": sender }));
        run
    }

    pub fn end(mut self, result: Result<(), HandlerError>) -> Result<(), HandlerError> {
        self.result = Some(result.as_ref().copied().map_err(HandlerError::reason));
        result
    }

    pub fn write(&self, mut row: Value) {
        (row["app"], row["id"]) = (self.app.into(), self.id.as_str().into());
        row["run"] = self.name.as_str().into();
        write(row);
    }

    pub fn effect(&self, name: &str) {
        self.write(json!({ "kind": "effect", "name": name }));
    }

    pub async fn call(&self, name: &str) -> Result<(), HandlerError> {
        call(self.app, &self.id, &self.name, name).await
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        let (outcome, error) = match self.result.take() {
            None => ("stopped", None),
            Some(Ok(())) => ("ok", None),
            Some(Err(text)) => ("error", Some(text)),
        };
        self.write(json!({ "kind": "end", "outcome": outcome, "error": error }));
    }
}

/// Holds true after SIGTERM.
#[derive(Clone)]
pub struct Shutdown(pub watch::Receiver<bool>);

impl Shutdown {
    pub async fn wait(&self) {
        let _ = self.0.clone().wait_for(|is_stopping| *is_stopping).await;
    }

    /// Runs `work`, or drops it at the shutdown.
    pub async fn or<V>(&self, work: impl Future<Output = V>) -> Option<V> {
        tokio::select! {
            biased;
            () = self.wait() => None,
            value = work => Some(value),
        }
    }
}

pub async fn until_ok<V, E: Display, F>(attempt: impl Fn() -> F) -> V
where
    F: Future<Output = Result<V, E>>,
{
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => eprintln!("trying again: {error}"),
        }
        tokio::time::sleep(RETRY).await;
    }
}
