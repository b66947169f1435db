//! Tracks why the broker is throttling a producer.
//!
//! The broker announces when a shortage of memory or disk begins and ends. It mentions a full topic or a token's rate only
//! in response to a publish. Those therefore last until a message is accepted, or the producer has been idle for a while.

use std::time::{Duration, Instant};

use millpond_protocol::ErrorCode;

use super::Pipeline;
use crate::error::Error;
use crate::limits::REFUSED_WAIT;

/// How long an idle producer reports the pressure of its last response, unless the broker asked for a longer wait.
const IDLE_PRESSURE: Duration = Duration::from_secs(1);

/// The reason why the broker is throttling a producer.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Pressure {
    /// The resource that is exhausted, such as `ErrorCode::Memory` or `ErrorCode::BacklogLimit`.
    pub reason: ErrorCode,
    /// How long the broker suggests to wait.
    pub retry_after: Duration,
}

impl Pipeline {
    pub fn pressure(&self) -> Option<Pressure> {
        match self.last_refusal {
            Some(Error::Backpressure { reason, retry_after }) => {
                Some(Pressure { reason, retry_after })
            }
            _ => self.announced,
        }
    }

    /// Returns the error that explains why there is no capacity.
    pub fn backpressure(&self) -> Error {
        if self.credit.is_none() {
            return Error::Timeout { what: "waiting for the connection to the broker" };
        }
        let pressure = self
            .pressure()
            .unwrap_or(Pressure { reason: ErrorCode::CommitQueue, retry_after: REFUSED_WAIT });
        Error::Backpressure { reason: pressure.reason, retry_after: pressure.retry_after }
    }

    /// Forgets the pressure whose end an idle producer would never learn of.
    pub(super) fn expire_pressure(&mut self, now: Instant) {
        if !self.is_empty() {
            self.idle_since = None;
            return;
        }
        let asked = self.pressure().map_or(Duration::ZERO, |it| it.retry_after);
        if now >= *self.idle_since.get_or_insert(now) + asked.max(IDLE_PRESSURE) {
            self.last_refusal = None;
            self.announced.take_if(|it| it.reason == ErrorCode::Quota);
        }
    }
}
