//! The running requests of one push subscription, each in a task of its own. Dropping them ends them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use millpond_protocol::Offset;
use millpond_protocol::control::LeaseName;
use tokio::task::{AbortHandle, JoinError, JoinSet};
use tokio::time::Instant;

use super::control::Ticket;
use super::endpoint::Endpoint;
use super::intake::Parcel;
use super::response::Verdict;
use crate::observe::metrics::{BrokerMetrics, PushResult};
use crate::outbound::push::Connection;

pub(super) struct Finished {
    pub lease: LeaseName,
    pub endpoint: Arc<Endpoint>,
    pub connection: Option<Connection>,
    pub verdict: Verdict,
    pub ticket: Ticket,
    pub is_retry: bool,
    pub ended: Instant,
}

pub(super) struct Requests {
    tasks: JoinSet<Finished>,
    running: BTreeMap<Offset, (LeaseName, AbortHandle)>,
    metrics: Arc<BrokerMetrics>,
}

impl Requests {
    pub fn new(metrics: Arc<BrokerMetrics>) -> Self {
        Self { tasks: JoinSet::new(), running: BTreeMap::new(), metrics }
    }

    /// Starts a request, and ends any that still runs for an earlier lease of the same message.
    pub fn start(
        &mut self,
        endpoint: Arc<Endpoint>,
        mut connection: Option<Connection>,
        parcel: Parcel,
        ticket: Ticket,
    ) {
        let lease = parcel.lease;
        let in_flight = self.metrics.push.begin();
        let task = self.tasks.spawn(async move {
            let is_retry = parcel.message.attempt > 1;
            let verdict = endpoint.post(parcel, &mut connection).await;
            drop(in_flight);
            Finished {
                lease,
                endpoint,
                connection,
                verdict,
                ticket,
                is_retry,
                ended: Instant::now(),
            }
        });
        if let Some((_, earlier)) = self.running.insert(lease.offset, (lease, task)) {
            self.end(&earlier);
        }
    }

    /// Waits for a request to finish. Returns `None` if none is running. Cancel-safe.
    pub async fn next(&mut self) -> Option<Finished> {
        loop {
            let joined = self.tasks.join_next().await?;
            if let Some(finished) = self.accept(joined) {
                return Some(finished);
            }
        }
    }

    /// Returns a request that has already finished.
    pub fn try_next(&mut self) -> Option<Finished> {
        loop {
            let joined = self.tasks.try_join_next()?;
            if let Some(finished) = self.accept(joined) {
                return Some(finished);
            }
        }
    }

    pub fn abort(&mut self, lease: LeaseName) {
        if let Some(task) = self.remove(lease) {
            self.end(&task);
        }
    }

    /// Ends all requests, and returns their leases.
    pub fn abort_all(&mut self) -> Vec<LeaseName> {
        let running = std::mem::take(&mut self.running);
        running.values().for_each(|(_, task)| self.end(task));
        running.into_values().map(|(lease, _)| lease).collect()
    }

    pub fn count(&self) -> usize {
        self.running.len()
    }

    pub fn leases(&self) -> impl Iterator<Item = LeaseName> {
        self.running.values().map(|(lease, _)| *lease)
    }

    /// Returns the result of a task, unless its request has been aborted.
    fn accept(&mut self, joined: Result<Finished, JoinError>) -> Option<Finished> {
        match joined {
            Ok(finished) => {
                self.remove(finished.lease)?;
                self.metrics
                    .push
                    .ended(finished.verdict.result, finished.ended - finished.ticket.started);
                Some(finished)
            }
            Err(error) if error.is_panic() => {
                // Its lease is no longer renewed, and so runs out like that of a worker that has crashed.
                self.running.retain(|_, (_, task)| task.id() != error.id());
                None
            }
            Err(_) => None,
        }
    }

    fn remove(&mut self, lease: LeaseName) -> Option<AbortHandle> {
        self.running.get(&lease.offset).filter(|(held, _)| *held == lease)?;
        self.running.remove(&lease.offset).map(|(_, task)| task)
    }

    fn end(&self, task: &AbortHandle) {
        task.abort();
        self.metrics.push.ended(PushResult::Aborted, Duration::ZERO);
    }
}
