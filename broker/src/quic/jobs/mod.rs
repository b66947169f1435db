//! The delivery stream of a worker that runs tasks: turns its credit into takes, and writes their jobs.
//!
//! It has the frames of any delivery stream. `service::tasks::job_session` holds the leases.

pub mod settlement;
mod takes;

use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use millpond_protocol::call::{
    JOB_DELIVERIES_HEADER, JOB_ID_HEADER, JOB_LAST_ATTEMPT_HEADER, JOB_MISFIT_WAIT_HEADER,
    JOB_PART_OF_HEADER, JOB_PARTS_HEADER, JOB_RECEIPT_HEADER, JOB_SAVED_HEADER, OpenJobs, Value,
};
use millpond_protocol::control::ConsumerOpened;
use millpond_protocol::frame::FrameType;
use millpond_protocol::hot::{ConsumerCredit, Credit, DeliverHead, DeliverMeta};
use millpond_protocol::message::put_header;
use millpond_protocol::{ErrorCode, WireError};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::error::StreamError;
use super::frames::{FrameReader, FrameWriter, Halves};
use super::peer::Peer;
use super::write_timeout::with_write_timeout;
use crate::resources::memory::Permit;
use crate::runner::mailbox::Mailbox;
use crate::service::Context;
use crate::service::consuming::take::{Taken, TakenMessage};
use crate::service::json_calls::{JsonBody, JsonCall, JsonHandler, JsonRoute};
use crate::service::tasks::job_session::{self, Event, JobSession};

/// How long a session outlives its stream, so that a resume can give back the jobs that were on their way.
const RESUME_WAIT: Duration = Duration::from_secs(10);
/// How often a session that has stopped taking looks whether its client is back.
const SILENCE_RECHECK: Duration = Duration::from_millis(100);

/// Serves the stream until it ends.
pub async fn run(
    context: Arc<Context>,
    peer: Peer,
    handler: JsonHandler,
    (mut writer, reader): Halves,
    mut open: OpenJobs,
    permit: Option<Permit>,
) {
    let opening = async {
        let mut opened = register(&context, &peer, handler, &mut open).await?;
        let session = JobSession::open(&context, &peer.caller, open, &mut opened).await?;
        Ok::<_, WireError>((opened, session))
    };
    let (mut opened, (session, mut events)) = match Box::pin(opening).await {
        Ok(opened) => opened,
        Err(error) => return writer.end(&error).await,
    };
    drop(permit);
    peer.windows.add_consumer();
    let serving = async {
        opened.leases = Box::pin(session.valid_leases()).await?;
        let writing = writer.write_control(FrameType::ConsumerOpened, &opened);
        with_write_timeout(writing, || false, "the list of its leases").await?;
        let (credit_tx, credit) = watch::channel(Credit::default());
        tokio::select! {
            // The take comes first, so that jobs which it has just got are not dropped with it.
            biased;
            error = take_while_heard(&context, &session, credit, opened.lease_ms) => Err(error.into()),
            () = session.ended() => Ok(()),
            result = read(reader, credit_tx) => result,
            error = write(&context, &peer, &mut writer, &mut events) => Err(error),
        }
    };
    let result = Box::pin(serving).await;
    peer.windows.remove_consumer();
    while let Some(event) = events.try_recv() {
        if let Event::Jobs(leases, _) = event {
            session.withdraw(leases);
        }
    }
    writer.conclude(result, "job").await;
    let mut draining = context.draining.clone();
    tokio::select! {
        _ = timeout(RESUME_WAIT, session.ended()) => {}
        _ = draining.wait_for(|is_draining| *is_draining) => {}
    }
    session.forget();
}

/// Registers the worker, unless its queue knows it. Returns the response that opens its session.
async fn register(
    context: &Arc<Context>,
    peer: &Peer,
    handler: JsonHandler,
    open: &mut OpenJobs,
) -> Result<ConsumerOpened, WireError> {
    if let (opened, true) = job_session::describe(context, &peer.caller, open).await? {
        return Ok(opened);
    }
    let response = handler(JsonCall {
        context: Arc::clone(context),
        caller: peer.caller.clone(),
        route: JsonRoute::RegisterWorker,
        body: JsonBody::new(std::mem::take(&mut open.registration), None),
    });
    let response = response.await?;
    if let (opened, true) = job_session::describe(context, &peer.caller, open).await? {
        return Ok(opened);
    }
    let response: serde_json::Value = serde_json::from_slice(&response.bytes).unwrap_or_default();
    let queues = response["subscriptions"].as_array().into_iter().flatten();
    let mut causes = queues.filter_map(|queue| queue["error"]["message"].as_str());
    let cause = causes.next().unwrap_or("its registration lacks the queue");
    let text = format!("the queue does not know the worker: {cause}");
    Err(WireError::new(ErrorCode::InvalidPolicy, text))
}

/// Takes jobs, except while the client has missed a renewal. Returns only when it cannot go on.
///
/// The connection of a killed worker stays open for seconds. Its session would otherwise take the jobs whose leases it
/// has just let run out, until they died.
async fn take_while_heard(
    context: &Context,
    session: &JobSession,
    mut credit: watch::Receiver<Credit>,
    lease_ms: u64,
) -> WireError {
    // A client renews at least three times in each lease.
    let silence_max = Duration::from_millis(lease_ms.max(1)) * 2 / 3;
    let falls_silent = async || {
        while let Some(left) = silence_max.checked_sub(session.unrenewed_for()) {
            sleep(left + Duration::from_millis(1)).await;
        }
    };
    let mut sent = Credit::default();
    loop {
        tokio::select! {
            biased;
            error = takes::run(context, session, &mut credit, &mut sent) => return error,
            () = falls_silent() => {}
        }
        while session.unrenewed_for() > silence_max {
            sleep(SILENCE_RECHECK).await;
        }
    }
}

/// Returns true if a take or a settlement of `count` jobs should begin beside those for `in_flight` jobs. Each one costs
/// CPU time. With this rule, at most 12 are in flight for 32 jobs and 32 for 2,048, and at most a fifth of the jobs wait.
fn is_worth_overlapping(count: u64, in_flight: u64) -> bool {
    4 * count >= in_flight
}

/// Passes on the client's credit, which is cumulative and so never decreases.
async fn read(mut reader: FrameReader, credit: watch::Sender<Credit>) -> Result<(), StreamError> {
    while let Some(frame) = reader.next_of(&[FrameType::ConsumerCredit]).await? {
        let granted = ConsumerCredit::decode(&frame.body)?.credit;
        credit.send_modify(|current| {
            current.max_messages = current.max_messages.max(granted.max_messages);
            current.max_bytes = current.max_bytes.max(granted.max_bytes);
        });
    }
    Ok(())
}

async fn write(
    context: &Context,
    peer: &Peer,
    writer: &mut FrameWriter,
    events: &mut Mailbox<Event>,
) -> StreamError {
    loop {
        let written = match events.recv().await {
            Event::Jobs(_, taken) => {
                let count = taken.messages.len();
                let bytes = taken.bytes();
                context.metrics.sent(count as u64, bytes as u64);
                let is_contended = || context.memory.is_contended(&peer.caller.share);
                let mut chunks = frames(&taken);
                Box::pin(writer.write_with_timeout(&mut chunks, is_contended, "its jobs")).await
            }
            Event::Lost(notice) => {
                let writing = writer.write_control(FrameType::ConsumerNotice, &notice);
                Box::pin(with_write_timeout(writing, || false, "a notice")).await
            }
        };
        if let Err(error) = written {
            return error;
        }
    }
}

/// Returns the chunks of the `Deliver` frames for a take. One frame is nearly always enough.
fn frames(taken: &Taken) -> Vec<Bytes> {
    let mut chunks = vec![Bytes::new()];
    let mut head_at = 0;
    let mut head = DeliverHead::default();
    let mut extra = BytesMut::new();
    for job in &taken.messages {
        let meta = DeliverMeta {
            offset: job.offset,
            published_at: job.published_at,
            delivery: job.delivery,
            attempt: job.attempt,
        };
        extra.clear();
        put_extra_headers(&mut extra, job);
        if head.push(meta, &extra, [job.message.len()]) == 0 {
            chunks[head_at] = std::mem::take(&mut head).encode();
            head_at = chunks.len();
            chunks.push(Bytes::new());
            head.push(meta, &extra, [job.message.len()]);
        }
        chunks.push(job.message.clone());
    }
    chunks[head_at] = head.encode();
    chunks
}

fn put_extra_headers(out: &mut BytesMut, job: &TakenMessage) {
    out.put_slice(&job.extra);
    put_header(out, JOB_ID_HEADER, job.id.to_string().as_bytes());
    put_header(out, JOB_RECEIPT_HEADER, job.receipt.as_bytes());
    put_header(out, JOB_DELIVERIES_HEADER, job.receives.to_string().as_bytes());
    if let Some(counts) = job.parts() {
        put_header(out, JOB_PARTS_HEADER, &counts.encode());
    }
    if let Some(follow_up) = job.part_of() {
        put_header(out, JOB_PART_OF_HEADER, &follow_up.encode());
    }
    if let Some(saved) = &job.saved {
        let count = saved.size.count.to_string();
        put_header(out, JOB_SAVED_HEADER, count.as_bytes());
    }
    if let Some(wait_ms) = job.flags.misfit_wait_ms {
        put_header(out, JOB_MISFIT_WAIT_HEADER, wait_ms.to_string().as_bytes());
    }
    if job.flags.is_last {
        put_header(out, JOB_LAST_ATTEMPT_HEADER, b"");
    }
}
