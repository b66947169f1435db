//! The settlement stream of a worker that runs tasks. The frames that arrive during one commit share the next.
//!
//! While commits are slow, several batches of settlements are in flight. Those have no job in common, so the settlements
//! of one job take effect in their order. Responses are always in order.

use std::collections::BTreeSet;
use std::pin::pin;

use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use millpond_protocol::call::{JobSettlement, SESSION_JOBS_MAX, SettleJobs, worker_arguments};
use millpond_protocol::control::{
    LeaseName, MessageState, Outcome, Settle, SettleRefused, Settled,
};
use millpond_protocol::frame::{Frame, FrameType, empty};
use millpond_protocol::hot::decode_acks;
use millpond_protocol::{ErrorCode, Offset, WireError};
use tokio::sync::mpsc;

use super::is_worth_overlapping;
use crate::quic::error::StreamError;
use crate::quic::frames::{FrameReader, FrameWriter};
use crate::quic::inbound;
use crate::quic::peer::Peer;
use crate::quic::write_timeout::with_write_timeout;
use crate::resources::memory::Permit;
use crate::service::Context;
use crate::service::tasks::job_session::JobSession;

const EXPECTED_FRAMES: [FrameType; 5] = [
    FrameType::Acks,
    FrameType::Settle,
    FrameType::Call,
    FrameType::Renew,
    FrameType::CloseSession,
];
/// The maximum number of frames that wait for a commit. At the limit the stream is not read.
const FRAMES_MAX: usize = 64;

/// A frame, and the memory that is reserved for it.
type Received = (Frame, Option<Permit>);

/// Serves a stream that has been opened.
pub async fn serve(
    context: &Context,
    peer: &Peer,
    session: &JobSession,
    writer: &mut FrameWriter,
    mut reader: FrameReader,
) -> Result<(), StreamError> {
    writer.write(empty(FrameType::SettlementsOpened)).await?;
    let (sender, frames) = mpsc::channel(FRAMES_MAX);
    let reading = async move {
        let share = &peer.caller.share;
        while let Some(received) =
            inbound::read_frame(context, &mut reader, share, &EXPECTED_FRAMES).await?
        {
            let sending = pin!(sender.send(received));
            // The receiver lives as long as this future does.
            let _ = peer.windows.while_paused(sending).await;
        }
        Ok::<_, StreamError>(())
    };
    let mut settling = pin!(settle(context, peer, session, writer, frames));
    tokio::select! {
        result = &mut settling => result,
        // The frames that have arrived still count.
        result = reading => settling.await.and(result),
    }
}

/// Carries out the frames in their order, until the stream ends or closes the session.
async fn settle(
    context: &Context,
    peer: &Peer,
    session: &JobSession,
    writer: &mut FrameWriter,
    mut frames: mpsc::Receiver<Received>,
) -> Result<(), StreamError> {
    let mut upto = 0;
    let mut waiting = Waiting::default();
    let mut jobs = JobsInFlight::default();
    let mut in_flight = FuturesOrdered::new();
    loop {
        // 1. Start the settlements that have arrived, unless they must wait for those in flight.
        let items = &waiting.batch.items;
        if !items.is_empty()
            && (in_flight.is_empty() || (session.has_slow_commits() && jobs.admits(items)))
        {
            let Batch { items, permits, .. } = std::mem::take(&mut waiting.batch);
            let offsets = jobs.add(&items);
            in_flight.push_back(async move {
                let results = session.settle(items).await;
                drop(permits);
                (offsets, results)
            });
        }
        // 2. A renewal or the end follows all earlier settlements.
        if in_flight.is_empty() {
            match std::mem::take(&mut waiting).then {
                Then::Continue => {}
                Then::Renew => Box::pin(session.renew_and_report()).await?,
                Then::End => return Ok(()),
                Then::Close => {
                    Box::pin(session.close()).await;
                    return writer.write(empty(FrameType::SessionClosed)).await;
                }
            }
        }
        // 3. Wait for more frames, or for the oldest batch.
        tokio::select! {
            biased;
            first = frames.recv(), if waiting.then == Then::Continue && !waiting.batch.is_full() => {
                waiting.add(first, &mut frames)?;
            }
            Some((offsets, results)) = in_flight.next() => {
                jobs.remove(&offsets);
                let settled = response(upto, &results?);
                upto = settled.upto;
                let writing = writer.write_control(FrameType::Settled, &settled);
                let is_contended = || context.memory.is_contended(&peer.caller.share);
                let what = "its settlement results";
                Box::pin(with_write_timeout(writing, is_contended, what)).await?;
            }
        }
    }
}

/// Returns the response for the settlements from the ordinal `first` on.
fn response(first: u64, results: &[Result<(), (ErrorCode, MessageState)>]) -> Settled {
    let refusal = |(ordinal, result): (u64, &Result<_, _>)| {
        let (code, state) = result.err()?;
        Some(SettleRefused { ordinal, code, state })
    };
    let refused = (first..).zip(results).filter_map(refusal).collect();
    Settled { upto: first + results.len() as u64, refused }
}

/// The frames that have been read and not yet carried out.
#[derive(Default)]
struct Waiting {
    batch: Batch,
    then: Then,
}

/// The action that follows a batch.
#[derive(Copy, Clone, Default, PartialEq, Eq)]
enum Then {
    #[default]
    Continue,
    Renew,
    Close,
    /// The stream has ended.
    End,
}

#[derive(Default)]
struct Batch {
    items: Vec<JobSettlement>,
    permits: Vec<Permit>,
    frames: usize,
}

impl Waiting {
    /// Adds `first` and the frames that have arrived after it, as far as they fit. `None` is the end of the stream.
    fn add(
        &mut self,
        first: Option<Received>,
        frames: &mut mpsc::Receiver<Received>,
    ) -> Result<(), WireError> {
        if first.is_none() {
            self.then = Then::End;
        }
        let rest = std::iter::from_fn(|| frames.try_recv().ok());
        for (frame, permit) in first.into_iter().chain(rest) {
            self.batch.frames += 1;
            self.batch.permits.extend(permit);
            match frame.kind {
                FrameType::Renew => self.then = Then::Renew,
                FrameType::CloseSession => self.then = Then::Close,
                _ => self.batch.items.append(&mut decode(&frame)?),
            }
            if self.then == Then::Close || self.batch.is_full() {
                break;
            }
        }
        Ok(())
    }
}

impl Batch {
    fn is_full(&self) -> bool {
        self.frames >= FRAMES_MAX || self.items.len() >= SESSION_JOBS_MAX
    }
}

/// The jobs of the batches in flight.
#[derive(Default)]
struct JobsInFlight {
    offsets: BTreeSet<Offset>,
    /// The number of their settlements. A job can have several.
    items: usize,
}

impl JobsInFlight {
    /// Counts a batch, and returns the argument for `remove`.
    fn add(&mut self, items: &[JobSettlement]) -> Vec<Offset> {
        let offsets = Vec::from_iter(items.iter().map(|item| item.offset));
        self.offsets.extend(&offsets);
        self.items += offsets.len();
        offsets
    }

    fn remove(&mut self, offsets: &[Offset]) {
        for offset in offsets {
            self.offsets.remove(offset);
        }
        self.items -= offsets.len();
    }

    /// Returns true if this batch may begin too.
    fn admits(&self, items: &[JobSettlement]) -> bool {
        is_worth_overlapping(items.len() as u64, self.items as u64)
            && self.items + items.len() <= SESSION_JOBS_MAX
            && !items.iter().any(|item| self.offsets.contains(&item.offset))
    }
}

/// Returns the settlements of a frame, which may have no more than a session can hold.
fn decode(frame: &Frame) -> Result<Vec<JobSettlement>, WireError> {
    match frame.kind {
        FrameType::Acks => {
            let (runs, _) = decode_acks(&frame.body)?;
            check_count(runs.iter().map(|run| u64::from(run.run)).sum())?;
            let leases = runs.iter().flat_map(|run| {
                (0..u64::from(run.run)).map(|nth| LeaseName {
                    offset: Offset(run.offset.0.saturating_add(nth)),
                    delivery: run.delivery,
                })
            });
            Ok(leases.map(|lease| item(lease, None)).collect())
        }
        FrameType::Settle => {
            // The count comes first, and a decoded item is much larger than its encoding.
            check_count(frame.decode()?)?;
            let Settle { items } = frame.decode()?;
            let items = items.into_iter();
            Ok(items.map(|it| item(it.lease, Some(it.outcome))).collect())
        }
        _ => Ok(worker_arguments::<SettleJobs>(&frame.decode()?)?.items),
    }
}

fn item(lease: LeaseName, outcome: Option<Outcome>) -> JobSettlement {
    let mut item = JobSettlement::default();
    item.offset = lease.offset;
    item.delivery = lease.delivery.0;
    item.outcome = outcome;
    item
}

fn check_count(count: u64) -> Result<(), WireError> {
    if count <= SESSION_JOBS_MAX as u64 {
        return Ok(());
    }
    let text = format!("a frame settles at most {SESSION_JOBS_MAX} jobs, not {count}");
    Err(WireError::new(ErrorCode::TooLarge, text))
}

#[cfg(test)]
mod tests {
    use millpond_protocol::Delivery;

    use super::*;

    #[test]
    fn a_settlement_waits_for_an_earlier_one_of_its_job_and_for_no_other() {
        let ack = |offset| item(LeaseName { offset: Offset(offset), delivery: Delivery(1) }, None);
        let mut jobs = JobsInFlight::default();
        let first = jobs.add(&[ack(1), ack(2)]);
        assert!(jobs.admits(&[ack(3)]));
        assert!(!jobs.admits(&[ack(3), ack(2)]));
        jobs.remove(&first);
        assert!(jobs.admits(&[ack(3), ack(2)]));
    }
}
