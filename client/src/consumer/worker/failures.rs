//! Logs the failures of handlers: at `ERROR` if the message has no attempt left, and otherwise at `WARN`.

use std::time::Duration;

use millpond_protocol::control::KEEP_CODE;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use tracing::Level;

use crate::consumer::delivery::Nack;
use crate::consumer::job::JobSource;
use crate::consumer::outcome::{OUTAGE_CODE, Outcome};
use crate::message::received::{Received, own_max_attempts};

/// How long the subscription's limit of attempts is remembered, and how long the broker may take to report it or an ID.
const LIMIT_MEMORY: Duration = Duration::from_secs(30);
const LIMIT_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct FailureLog {
    /// When the limit was last asked for, and the response.
    max_attempts: Mutex<Option<(Instant, Option<u32>)>>,
}

impl FailureLog {
    pub async fn write(&self, source: &JobSource, message: &Received, outcome: &Outcome) {
        match outcome {
            Outcome::Reject(reject) if reject.code == KEEP_CODE => {}
            Outcome::Reject(reject) if tracing::enabled!(Level::ERROR) => {
                let id = missing_id(source, message).await;
                tracing::error!(
                    id = id.as_deref(),
                    error = reject.reason,
                    "a handler rejected its message"
                )
            }
            Outcome::Nack(nack) if tracing::enabled!(Level::ERROR) => {
                if self.is_last_attempt(source, message, nack).await {
                    let id = missing_id(source, message).await;
                    tracing::error!(
                        id = id.as_deref(),
                        error = nack.reason,
                        "a handler failed on its last attempt"
                    )
                } else {
                    tracing::warn!(error = nack.reason, "a handler failed")
                }
            }
            _ => {}
        }
    }

    async fn is_last_attempt(&self, source: &JobSource, message: &Received, nack: &Nack) -> bool {
        if message.job_id().is_some() {
            // An outage error of a task's job usually costs no attempt.
            return message.is_last_attempt_of_job() && nack.code != OUTAGE_CODE;
        }
        let limit = match own_max_attempts(message) {
            None => self.max_attempts(source).await,
            own => own,
        };
        limit.is_some_and(|limit| message.meta.attempt >= limit)
    }

    async fn max_attempts(&self, source: &JobSource) -> Option<u32> {
        let mut known = self.max_attempts.lock().await;
        if known.is_none_or(|(at, _)| at.elapsed() > LIMIT_MEMORY) {
            let limit = timeout(LIMIT_TIMEOUT, source.max_attempts()).await;
            *known = Some((Instant::now(), limit.ok().and_then(Result::ok)));
        }
        known.and_then(|(_, limit)| limit)
    }
}

/// Returns the ID of a message that is about to die, unless its span has it. Its dead letter will have another offset.
async fn missing_id(source: &JobSource, message: &Received) -> Option<String> {
    if message.job_id().is_some() {
        return None;
    }
    timeout(LIMIT_TIMEOUT, source.message_id(message.offset())).await.ok()?.ok()
}
