//! Settles and renews the jobs of a session, by the receipts in its table.

use std::sync::atomic::Ordering;
use std::time::Duration;

use millpond_api::json::request::MissingHandler;
use millpond_protocol::call::JobSettlement;
use millpond_protocol::control::{ConsumerNotice, LeaseName, LostReason, MessageState, Outcome};
use millpond_protocol::{Delivery, ErrorCode, WireError};
use millpond_queue::{Report, TAKE_MESSAGES_MAX};
use serde::de::IgnoredAny;
use tokio::time::Instant;

use super::{Event, JobSession};
use crate::service::consuming::take::{self, ItemResult, NotSettled, Settlement};
use crate::service::tasks::waiting_tasks;

/// The most items that one request to the shard settles.
const BATCH_MAX: usize = TAKE_MESSAGES_MAX as usize;
/// With settlements that take at most this long, more requests would cost more CPU time than they save in waiting.
const FAST_COMMIT_MAX: Duration = Duration::from_millis(1);

/// Why a settlement has changed nothing, and the state of its job.
pub(crate) type Refused = (ErrorCode, MessageState);

impl JobSession {
    /// Settles jobs durably, and returns a result for each. After an error, any of them may have been settled.
    pub async fn settle(
        &self,
        items: Vec<JobSettlement>,
    ) -> Result<Vec<Result<(), Refused>>, WireError> {
        let mut results = Vec::with_capacity(items.len());
        let mut items = items.into_iter().peekable();
        while items.peek().is_some() {
            let (request, ended) = self.request_for(items.by_ref().take(BATCH_MAX))?;
            let began = Instant::now();
            let response = take::exchange(&self.context, &self.caller, request).await?;
            // The course of a test with a manual clock must not depend on the speed of its disk.
            let is_slow = began.elapsed() > FAST_COMMIT_MAX && !self.context.has_manual_clock;
            self.has_slow_commits.store(is_slow, Ordering::Relaxed);
            let mut jobs = self.jobs.lock();
            for lease in &ended {
                jobs.remove(lease);
            }
            self.job_left.notify_one();
            for result in response.settled {
                results.push(refusal(result)?.map_or(Ok(()), Err));
            }
        }
        Ok(results)
    }

    /// Renews the leases durably, and tells the client of those that are lost.
    pub async fn renew_and_report(&self) -> Result<(), WireError> {
        let lost = self.renew().await?;
        for reason in [LostReason::Purged, LostReason::LeaseExpired] {
            let leases = Vec::from_iter(lost.iter().filter(|it| it.1 == reason).map(|it| it.0));
            if !leases.is_empty() {
                let notice = ConsumerNotice::LeasesLost { leases, reason };
                self.events.send(Event::Lost(notice));
            }
        }
        Ok(())
    }

    /// Returns the leases that this renewal is the first to find lost.
    pub(super) async fn renew(&self) -> Result<Vec<(LeaseName, LostReason)>, WireError> {
        let now = Instant::now();
        let (leases, receipts): (Vec<_>, Vec<_>) = (self.open_jobs()?.iter_mut())
            .filter(|(_, job)| job.is_renewed())
            .map(|(lease, job)| {
                job.renewed_at = now;
                (*lease, job.receipt.clone())
            })
            .unzip();
        let mut results = Vec::with_capacity(leases.len());
        for batch in receipts.chunks(BATCH_MAX) {
            let extend = Settlement::Extend { lease_ms: None };
            let item = |it: &String| Ok((self.target.clone(), it.clone(), extend.clone()));
            let request = take::Request {
                settlements: batch.iter().map(item).collect(),
                ..take::Request::default()
            };
            let response = take::exchange(&self.context, &self.caller, request).await?;
            results.extend(response.settled);
        }
        let mut lost = Vec::new();
        for (lease, result) in leases.into_iter().zip(results) {
            if let Some((_, state)) = refusal(result)?
                && let Some(job) = self.jobs.lock().get_mut(&lease)
                && job.lost_at.is_none()
            {
                job.lost_at = Some(Instant::now());
                let reason = match state {
                    MessageState::Acked | MessageState::Dead => LostReason::Purged,
                    _ => LostReason::LeaseExpired,
                };
                lost.push((lease, reason));
            }
        }
        Ok(lost)
    }

    /// Returns the request for these settlements, and the leases that it ends.
    fn request_for(
        &self,
        items: impl Iterator<Item = JobSettlement>,
    ) -> Result<(take::Request, Vec<LeaseName>), WireError> {
        let mut request = take::Request::default();
        let mut ended = Vec::new();
        request.consumer = Some(self.consumer.clone());
        let jobs = self.open_jobs()?;
        for (index, item) in items.enumerate() {
            let offset = item.offset;
            let delivery = Delivery(item.delivery);
            let lease = LeaseName { offset, delivery };
            // An unknown lease gets an invalid receipt, so that its result keeps its place.
            let receipt = jobs.get(&lease).map(|job| job.receipt.clone());
            let receipt = receipt.unwrap_or_default();
            let stack = item.stack.filter(|it| !it.is_empty()).map(Report::Stack);
            let (settlement, report) = match item.outcome {
                None => (Settlement::Ack, result_report(item.result, item.result_error)),
                Some(Outcome::Nack { delay_ms, code, reason }) => {
                    let nack = Settlement::Nack { delay_ms, code, reason };
                    (nack, stack)
                }
                Some(Outcome::Reject { kind, code, reason }) => {
                    (Settlement::Reject { kind, code, reason }, stack)
                }
                Some(Outcome::Release { .. }) if item.gives_back => (Settlement::GiveBack, None),
                Some(Outcome::Release { delay_ms }) => {
                    let missing = MissingHandler {
                        task: item.unrunnable_task,
                        reason: item.unrunnable_reason,
                    };
                    let target = (*self.target).clone();
                    let delay = delay_ms.unwrap_or(0);
                    let report = waiting_tasks::Report::new(target, missing, delay);
                    request.reports.extend(report.map(|it| (index, it)));
                    (Settlement::Release { delay_ms }, None)
                }
                Some(Outcome::Extend) => {
                    let progress = item.progress.filter(|it| is_json(it));
                    let extend = Settlement::Extend { lease_ms: None };
                    (extend, progress.map(Report::Progress))
                }
            };
            if !matches!(settlement, Settlement::Extend { .. }) {
                ended.push(lease);
            }
            let report = report.map(|report| (receipt.clone(), report));
            request.handler_reports.extend(report);
            let item = (self.target.clone(), receipt, settlement);
            request.settlements.push(Ok(item));
        }
        Ok((request, ended))
    }
}

/// Returns the report of an ack. Responses contain a result as it is, so it must be JSON.
pub(crate) fn result_report(result: Option<String>, error: Option<String>) -> Option<Report> {
    match result {
        Some(json) if is_json(&json) => Some(Report::Result(json)),
        Some(_) => Some(Report::ResultError("the result is not JSON".to_owned())),
        None => error.map(Report::ResultError),
    }
}

fn is_json(text: &str) -> bool {
    serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// Returns why an item was refused, if it was. An error that is not the item's own concerns the whole session.
fn refusal(result: ItemResult) -> Result<Option<Refused>, WireError> {
    Ok(Some(match result {
        Ok(Ok(_)) => return Ok(None),
        Ok(Err(NotSettled::LeaseLost(state))) => (ErrorCode::LeaseLost, state),
        Ok(Err(NotSettled::InvalidReceipt)) => (ErrorCode::LeaseLost, MessageState::Gone),
        Ok(Err(NotSettled::TooLong)) => (ErrorCode::LimitReached, MessageState::Leased),
        Err(error) if error.code == ErrorCode::InvalidPolicy => (error.code, MessageState::Leased),
        Err(error) => return Err(error),
    }))
}
