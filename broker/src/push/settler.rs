//! Settles and renews the leases of one push subscription, with one batch in flight.
//!
//! A batch that fails, as on a full disk, is kept and sent again. The pusher takes nothing meanwhile, which bounds the queue.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use millpond_protocol::WireError;
use millpond_protocol::control::LeaseName;
use millpond_queue::{Settlement, TAKE_MESSAGES_MAX};
use tokio::time::Instant;

use super::intake::is_deleted;
use super::{Source, requester};
use crate::service::ask::{Ask, unexpected};
use crate::service::warnings::Warnings;
use crate::shard::io::{Done, NotSettled, Operation};

const BATCH_MAX: usize = TAKE_MESSAGES_MAX as usize;
/// The pause after a batch that failed.
const RETRY_AFTER: Duration = Duration::from_millis(250);

type Item = (LeaseName, Settlement);
type Results = Result<Vec<Result<(), NotSettled>>, WireError>;

/// The losses that a batch has revealed.
pub(super) enum Lost {
    Leases(Vec<LeaseName>),
    /// The batch has failed, so the renewals in it are due again.
    Renewals,
    /// The subscription has been deleted.
    Subscription,
}

pub(super) struct Settler {
    source: Arc<Source>,
    queued: Vec<Item>,
    in_flight: Option<(Vec<Item>, BoxFuture<'static, Results>)>,
    /// Set from a batch that fails until one succeeds.
    retry_at: Option<Instant>,
    failures: Warnings,
    late_acks: Warnings,
}

impl Settler {
    pub fn new(source: Arc<Source>) -> Self {
        Self {
            source,
            queued: Vec::new(),
            in_flight: None,
            retry_at: None,
            failures: Warnings::default(),
            late_acks: Warnings::default(),
        }
    }

    pub fn push(&mut self, lease: LeaseName, settlement: Settlement) {
        self.queued.push((lease, settlement));
    }

    pub fn give_back(&mut self, leases: impl IntoIterator<Item = LeaseName>) {
        for lease in leases {
            self.push(lease, Settlement::GiveBack);
        }
    }

    /// Starts the next batch, if there is one and it may be sent.
    pub fn flush(&mut self, now: Instant) {
        if self.queued.is_empty() || !self.can_send(now) {
            return;
        }
        let rest = self.queued.split_off(self.queued.len().min(BATCH_MAX));
        let batch = std::mem::replace(&mut self.queued, rest);
        let results = Box::pin(settle(Arc::clone(&self.source), batch.clone()));
        self.in_flight = Some((batch, results));
    }

    /// Waits for the batch in flight. Never completes if there is none. Cancel-safe.
    pub async fn next(&mut self) -> Lost {
        let Some((batch, results)) = &mut self.in_flight else {
            return std::future::pending().await;
        };
        let results = results.await;
        let batch = std::mem::take(batch);
        self.in_flight = None;
        self.retry_at = None;
        match results {
            Ok(results) => Lost::Leases(self.lost(batch, results)),
            Err(error) if is_deleted(&error) => {
                self.queued.clear();
                Lost::Subscription
            }
            Err(error) => {
                self.retry(batch, &error);
                Lost::Renewals
            }
        }
    }

    pub fn can_send(&self, now: Instant) -> bool {
        self.in_flight.is_none() && self.retry_at.is_none_or(|at| now >= at)
    }

    pub fn is_idle(&self) -> bool {
        self.in_flight.is_none() && self.queued.is_empty()
    }

    /// Returns whether settlements fail or pile up, so that no more messages should be taken.
    pub fn is_behind(&self) -> bool {
        (self.retry_at.is_some() && !self.is_idle()) || self.queued.len() >= BATCH_MAX
    }

    /// Returns the leases whose renewal was refused because they have ended.
    fn lost(&mut self, batch: Vec<Item>, results: Vec<Result<(), NotSettled>>) -> Vec<LeaseName> {
        let mut lost = Vec::new();
        for ((lease, settlement), result) in batch.into_iter().zip(results) {
            match (settlement, result) {
                (_, Ok(()) | Err(NotSettled::TooLong)) => {}
                (Settlement::Extend { .. }, Err(_)) => lost.push(lease),
                (Settlement::Ack, Err(_)) => {
                    if let Some(messages) = self.late_acks.count(Instant::now()) {
                        let topic = &self.source.target.topic;
                        let subscription = &self.source.target.subscription;
                        tracing::warn!(
                            topic,
                            subscription,
                            messages,
                            "an endpoint accepted a message after its lease had ended, so it may be pushed again"
                        );
                    }
                }
                (_, Err(_)) => {}
            }
        }
        lost
    }

    fn retry(&mut self, mut batch: Vec<Item>, error: &WireError) {
        let now = Instant::now();
        // The pusher adds the renewals again, for the leases that it then holds.
        batch.append(&mut self.queued);
        batch.retain(|(_, settlement)| !matches!(settlement, Settlement::Extend { .. }));
        self.queued = batch;
        self.retry_at = Some(now + RETRY_AFTER);
        if self.source.context().cluster.is_serving_here()
            && let Some(failures) = self.failures.count(now)
        {
            let topic = &self.source.target.topic;
            let subscription = &self.source.target.subscription;
            tracing::warn!(topic, subscription, %error, failures, "settling pushed messages failed, and will be tried again");
        }
    }
}

async fn settle(source: Arc<Source>, batch: Vec<Item>) -> Results {
    let items = batch.into_iter().map(|(lease, settlement)| (source.id, lease, settlement));
    let operation = Operation::Settle(requester(), source.target.clone(), items.collect());
    let ask = Ask::new(source.context()).await?;
    match ask.operate(operation).await? {
        Done::Settled(results) => Ok(results),
        other => Err(unexpected(&other)),
    }
}
