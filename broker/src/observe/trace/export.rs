//! The task that sends buffered spans in batches, and repeats a batch that may succeed later.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use millpond_wal::storage::DirStorage;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::receiver::{ExportError, Receiver};
use super::{Recorder, Tracer, lookup, otlp};
use crate::bodies::Bodies;
use crate::config::TracesConfig;
use crate::observe::metrics::{BrokerMetrics, SpanLoss};

/// Operators filter logs by this name, so it does not follow the module's path.
const LOG_TARGET: &str = "millpond_broker::trace::export";

/// The waits before a batch is repeated, in milliseconds. After the last repeat it is dropped.
const BACKOFF_MS: [u64; 5] = [250, 1_000, 2_000, 4_000, 8_000];
/// The longest wait that a receiver can ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(30);
/// How long a stopping broker keeps exporting.
const FLUSH_WAIT: Duration = Duration::from_secs(1);

/// A running exporter. Dropping it discards the buffered spans.
pub(crate) struct Exporter {
    pub tracer: Arc<Tracer>,
    stopping: CancellationToken,
    task: JoinSet<()>,
}

impl Exporter {
    /// Starts exporting. The shard's thread must run the returned recorder, and `tasks` gets the task that reads bodies.
    pub fn start(
        config: &TracesConfig,
        receiver: Receiver,
        metrics: Arc<BrokerMetrics>,
        bodies: Bodies<DirStorage>,
        tasks: &mut JoinSet<()>,
    ) -> (Self, Recorder) {
        let tracer = Arc::new(Tracer::new(config, metrics));
        let (lookups, waiting) = mpsc::channel(lookup::LOOKUPS_MAX);
        tasks.spawn(lookup::run(tracer.clone(), bodies, waiting));
        let stopping = CancellationToken::new();
        let sender = Sender {
            tracer: tracer.clone(),
            receiver,
            resource: config.resource(),
            is_failing: false,
        };
        let mut task = JoinSet::new();
        task.spawn(sender.run(Duration::from_millis(config.interval_ms), stopping.clone()));
        let recorder = Recorder::new(tracer.clone(), lookups);
        let exporter = Self { tracer, stopping, task };
        (exporter, recorder)
    }

    /// Sends the buffered spans, for at most [`FLUSH_WAIT`].
    pub async fn flush(mut self) {
        self.stopping.cancel();
        let _ = timeout(FLUSH_WAIT, self.task.join_next()).await;
    }
}

struct Sender {
    tracer: Arc<Tracer>,
    receiver: Receiver,
    resource: Vec<(String, String)>,
    /// Whether the last request failed. Only changes are logged.
    is_failing: bool,
}

impl Sender {
    async fn run(mut self, interval: Duration, stopping: CancellationToken) {
        loop {
            let is_last = tokio::select! {
                () = stopping.cancelled() => true,
                () = self.tracer.batch_ready.notified() => false,
                () = sleep(interval) => false,
            };
            loop {
                let batch = self.tracer.take_batch();
                let count = batch.len();
                if count > 0 {
                    let body = otlp::request(&self.resource, &batch).into();
                    drop(batch);
                    self.send(body, count as u64).await;
                }
                if count < self.tracer.batch_spans {
                    break;
                }
            }
            if is_last {
                return;
            }
        }
    }

    /// Sends one request with `count` spans, and counts each as exported or dropped.
    async fn send(&mut self, body: Bytes, count: u64) {
        let mut backoff = BACKOFF_MS.into_iter().map(Duration::from_millis);
        let loss = loop {
            let error = match self.receiver.post(body.clone()).await {
                Ok(response) => {
                    let rejected = otlp::rejected_spans(&response).unwrap_or(0).min(count);
                    self.tracer.lose(SpanLoss::Rejected, rejected);
                    self.tracer.metrics.traces.exported(count - rejected);
                    if std::mem::take(&mut self.is_failing) {
                        tracing::info!(target: LOG_TARGET, "spans are being exported again");
                    }
                    return;
                }
                Err(error) => error,
            };
            if !std::mem::replace(&mut self.is_failing, true) {
                let receiver = self.receiver.authority();
                tracing::warn!(target: LOG_TARGET, receiver, %error, "spans cannot be exported; messages are not affected");
            }
            let asked = match error {
                ExportError::Refused(_) => break SpanLoss::Rejected,
                ExportError::Busy { retry_after, .. } => retry_after.min(RETRY_AFTER_MAX),
                ExportError::Io(_) | ExportError::Http(_) | ExportError::Timeout => Duration::ZERO,
            };
            match backoff.next() {
                Some(wait) => sleep(wait.max(asked)).await,
                None => break SpanLoss::Unreachable,
            }
        };
        self.tracer.lose(loss, count);
    }
}
