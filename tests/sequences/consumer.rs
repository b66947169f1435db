//! Takes and settles the messages of the current subscription, and books what the manual says of each settlement.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::book::{Cause, Lease, Task};
use crate::features::{OUTAGE_CODE, TASK_OUTAGE_CODE};
use crate::user::{Messages, User};
use crate::{reports, worker};

/// The name under which messages are taken over HTTP.
pub const CONSUMER: &str = "worker";
const RELEASE_DELAY_S: u64 = 24;

#[derive(Copy, Clone, PartialEq, Eq)]
pub enum Outcome {
    Ack,
    Nack,
    /// A nack with the code that a task's policy may take for an outage.
    Outage,
    Reject,
    /// A release with a delay.
    Postpone,
}

impl Outcome {
    /// Returns the code of a nack.
    fn code(self) -> u32 {
        match self {
            Self::Outage => TASK_OUTAGE_CODE,
            _ => OUTAGE_CODE,
        }
    }
}

impl User {
    /// Takes up to `count` messages, over SQS if the subscription is a queue.
    pub async fn take(&mut self, count: usize) -> Result<Vec<Lease>> {
        self.prepare_take().await?;
        let Some(queue) = self.current_queue() else {
            return self.take_natively(count).await;
        };
        let leases = queue.receive(&self.api, self.account(), count).await?;
        self.record_deliveries(leases)
    }

    pub async fn take_natively(&mut self, count: usize) -> Result<Vec<Lease>> {
        self.prepare_take().await?;
        if self.account().worker.is_some() {
            return worker::take(self, count, &[]).await;
        }
        let taken: Messages<Lease> =
            self.api.post(&self.route("/take"), &take_request(count)).await?;
        self.record_deliveries(taken.messages)
    }

    /// Brings the book up to date if it has to tell which message of a key is next, or which jobs of a task still run.
    pub async fn prepare_take(&mut self) -> Result<()> {
        let account = self.account();
        let may_lose_lease = self.book.evicts() && !account.held.is_empty();
        let counts_leases = may_lose_lease && account.tasks.rows.values().any(Task::is_limited);
        if account.is_ordered() || counts_leases { self.refresh().await } else { Ok(()) }
    }

    pub fn record_deliveries(&mut self, leases: Vec<Lease>) -> Result<Vec<Lease>> {
        let batch = Vec::from_iter(leases.iter().filter(|it| it.is_sqs).map(|it| it.offset));
        for lease in &leases {
            self.book.deliver(self.at, lease, &batch, self.api.now_s)?;
            self.is_stale = true;
        }
        self.account_mut().held.extend(leases.iter().cloned());
        for lease in &leases {
            self.book.deliver_job(self.at, lease, self.api.now_s)?;
        }
        Ok(leases)
    }

    /// Settles leases that are known to be valid, all of one API.
    pub async fn settle(&mut self, settlements: &[(Lease, Outcome)]) -> Result<()> {
        // In a queue of tasks it matters whether a success comes before a failure, and one request has no order.
        let has_tasks = self.account().tasks.are_known;
        let is_ack = |settlement: &(Lease, Outcome)| settlement.1 == Outcome::Ack;
        for some in settlements.chunk_by(|a, b| !has_tasks || is_ack(a) == is_ack(b)) {
            self.settle_together(some).await?;
        }
        Ok(())
    }

    async fn settle_together(&mut self, settlements: &[(Lease, Outcome)]) -> Result<()> {
        let mut entries = Vec::new();
        for (lease, outcome) in settlements {
            reports::check_running(self, lease).await?;
            let receipt = &lease.receipt;
            let reason = self.record_outcome(lease, *outcome)?;
            let mut entry = match outcome {
                Outcome::Ack => json!({"receipt": receipt, "outcome": "ack"}),
                Outcome::Nack | Outcome::Outage => {
                    json!({"receipt": receipt, "outcome": "nack", "code": outcome.code(), "reason": reason})
                }
                Outcome::Reject => {
                    json!({"receipt": receipt, "outcome": "reject", "reason": reason})
                }
                Outcome::Postpone => {
                    json!({"receipt": receipt, "outcome": "release", "delay_ms": RELEASE_DELAY_S * 1_000})
                }
            };
            reports::add(self, lease, &mut entry);
            entries.push(entry);
        }
        match &self.queue {
            Some(queue) if settlements[0].0.is_sqs => {
                queue.settle(&self.api, settlements).await?;
                self.api.settle_down().await
            }
            _ => {
                let settled: Value = self.api.post(&self.route("/settle"), &entries.into()).await?;
                ensure!(settled["failed"] == 0, "a valid lease cannot be settled: {settled}");
                Ok(())
            }
        }
    }

    pub async fn ack(&mut self, leases: Vec<Lease>) -> Result<()> {
        let acks = Vec::from_iter(leases.into_iter().map(|lease| (lease, Outcome::Ack)));
        self.settle(&acks).await
    }

    /// Books a settlement, and returns the error text that a failure is to have.
    pub fn record_outcome(&mut self, lease: &Lease, outcome: Outcome) -> Result<String> {
        let offset = lease.offset;
        let now_s = self.api.now_s;
        self.is_stale = true;
        let account = self.account_mut();
        account.held.retain(|held| held.offset != offset);
        let error = format!("error {}", account.errors.len());
        match outcome {
            Outcome::Ack => self.book.finish(self.at, offset, Cause::Acked)?,
            // The message becomes visible again, and only its delivery counts.
            _ if lease.is_sqs => account.debt(offset).is_released = true,
            Outcome::Postpone => {
                let debt = account.debt(offset);
                debt.due_s = Some(now_s + RELEASE_DELAY_S);
                debt.is_released = true;
            }
            Outcome::Reject => {
                account.errors.push((offset, error.clone()));
                account.note_death(offset);
            }
            Outcome::Nack | Outcome::Outage => {
                account.errors.push((offset, error.clone()));
                self.book.fail(self.at, lease, outcome.code(), now_s);
            }
        }
        Ok(error)
    }
}

/// Returns the body of a take whose leases outlast the sequence.
pub fn take_request(count: usize) -> Value {
    json!({"count": count, "lease": "1h", "consumer": CONSUMER})
}
