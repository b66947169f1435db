//! Takes and settles the messages of the current subscription, and books what the manual says of each settlement.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::book::{Cause, Lease};
use crate::features::{BACKOFF_S, OUTAGE_CODE};
use crate::reports;
use crate::user::{Messages, User};

/// The name under which messages are taken over HTTP.
pub const CONSUMER: &str = "worker";
const RELEASE_DELAY_S: u64 = 24;

#[derive(Copy, Clone, PartialEq, Eq)]
pub enum Outcome {
    Ack,
    Nack,
    Reject,
    /// A release with a delay.
    Postpone,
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
        let taken: Messages<Lease> = self
            .api
            .post(&self.route("/take"), &take_request(count))
            .await?;
        self.record_deliveries(taken.messages)
    }

    /// Brings the book up to date if it has to tell which message of a key is next.
    pub async fn prepare_take(&mut self) -> Result<()> {
        match self.account().is_ordered() {
            true => self.refresh().await,
            false => Ok(()),
        }
    }

    pub fn record_deliveries(&mut self, leases: Vec<Lease>) -> Result<Vec<Lease>> {
        let batch = Vec::from_iter(leases.iter().filter(|it| it.is_sqs).map(|it| it.offset));
        for lease in &leases {
            self.book.deliver(self.at, lease, &batch, self.api.now_s)?;
            self.is_stale = true;
        }
        self.account_mut().held.extend(leases.iter().cloned());
        Ok(leases)
    }

    /// Settles leases that are known to be valid, all of one API.
    pub async fn settle(&mut self, settlements: &[(Lease, Outcome)]) -> Result<()> {
        let mut entries = Vec::new();
        for (lease, outcome) in settlements {
            reports::check_running(self, lease).await?;
            let (receipt, reason) = (&lease.receipt, self.record_outcome(lease, *outcome)?);
            let mut entry = match outcome {
                Outcome::Ack => json!({"receipt": receipt, "outcome": "ack"}),
                Outcome::Nack => {
                    json!({"receipt": receipt, "outcome": "nack", "code": OUTAGE_CODE, "reason": reason})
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
        match (settlements.first(), &self.queue) {
            (None, _) => Ok(()),
            (Some((lease, _)), Some(queue)) if lease.is_sqs => {
                queue.settle(&self.api, settlements).await?;
                self.api.settle_down().await
            }
            _ => {
                let settled: Value = self
                    .api
                    .post(&self.route("/settle"), &entries.into())
                    .await?;
                ensure!(
                    settled["failed"] == 0,
                    "a valid lease cannot be settled: {settled}"
                );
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
        let (offset, now_s) = (lease.offset, self.api.now_s);
        let may_expire = self.book.may_expire_by(self.at, offset, now_s);
        self.is_stale = true;
        let account = self.account_mut();
        account.held.retain(|held| held.offset != offset);
        let error = format!("error {}", account.errors.len());
        match outcome {
            Outcome::Ack => self.book.finish(self.at, offset, Cause::Acked)?,
            // The message becomes visible again, and only its delivery counts.
            _ if lease.is_sqs => {}
            Outcome::Postpone => account.debt(offset).due_s = Some(now_s + RELEASE_DELAY_S),
            Outcome::Reject => {
                account.errors.push((offset, error.clone()));
                account.note_death(offset);
            }
            Outcome::Nack => {
                account.errors.push((offset, error.clone()));
                // An open breaker charges nothing, and an SQS queue counts deliveries instead of attempts.
                let attempts = account.settings["max_attempts"].as_u64();
                let is_charged = !account.has_breaker() && !may_expire;
                let debt = account.debt(offset);
                debt.due_s = is_charged.then_some(now_s + BACKOFF_S);
                debt.failures = debt
                    .failures
                    .filter(|_| is_charged && attempts.is_some())
                    .map(|count| count + 1);
                if debt
                    .failures
                    .is_some_and(|count| Some(u64::from(count)) >= attempts)
                {
                    account.note_death(offset);
                }
            }
        }
        Ok(error)
    }
}

/// Returns the body of a take whose leases outlast the sequence.
pub fn take_request(count: usize) -> Value {
    json!({"count": count, "lease": "1h", "consumer": CONSUMER})
}
