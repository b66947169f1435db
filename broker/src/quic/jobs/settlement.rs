//! The settlement stream of a worker that runs tasks. The frames that arrive during one commit share the next.

use std::pin::pin;

use millpond_protocol::call::{JobSettlement, SESSION_JOBS_MAX, SettleJobs, worker_arguments};
use millpond_protocol::control::{LeaseName, Outcome, Settle, SettleRefused, Settled};
use millpond_protocol::frame::{Frame, FrameType, empty};
use millpond_protocol::hot::decode_acks;
use millpond_protocol::{ErrorCode, Offset, WireError};
use tokio::sync::mpsc;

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
    while let Some(first) = frames.recv().await {
        let mut items = Vec::new();
        let mut permits = Vec::new();
        let mut renews = false;
        let mut closes = false;
        let mut next = Some(first);
        for _ in 0..FRAMES_MAX {
            let Some((frame, permit)) = next.take().or_else(|| frames.try_recv().ok()) else {
                break;
            };
            permits.extend(permit);
            match frame.kind {
                FrameType::Renew => renews = true,
                FrameType::CloseSession => closes = true,
                _ => items.append(&mut decode(&frame)?),
            }
            if closes || items.len() >= SESSION_JOBS_MAX {
                break;
            }
        }
        if !items.is_empty() {
            let results = Box::pin(session.settle(items)).await?;
            let refusal = |(ordinal, result): (u64, &Result<_, _>)| {
                let (code, state) = result.err()?;
                Some(SettleRefused { ordinal, code, state })
            };
            let refused = (upto..).zip(&results).filter_map(refusal).collect();
            upto += results.len() as u64;
            let settled = Settled { upto, refused };
            let writing = writer.write_control(FrameType::Settled, &settled);
            let is_contended = || context.memory.is_contended(&peer.caller.share);
            let what = "its settlement results";
            Box::pin(with_write_timeout(writing, is_contended, what)).await?;
        }
        drop(permits);
        if closes {
            Box::pin(session.close()).await;
            return writer.write(empty(FrameType::SessionClosed)).await;
        }
        if renews {
            Box::pin(session.renew_and_report()).await?;
        }
    }
    Ok(())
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
