//! The stream of one ack-and-publish request: two frames from the client, and one response.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use millpond_protocol::ack_and_publish::{AckAndPublish, AckAndPublishResult};
use millpond_protocol::call::{FinishJob, GroupRole, OutputTopic};
use millpond_protocol::frame::{Frame, FrameError, FrameType};
use millpond_protocol::limits::FRAME_BYTES_MAX;
use millpond_protocol::{ErrorCode, WireError};
use tokio::time::timeout;

use super::error::StreamError;
use super::frames::{FrameReader, FrameWriter};
use super::inbound::finish_frame;
use super::peer::Peer;
use crate::resources::memory::charged;
use crate::service::Context;
use crate::service::consuming::take::reports;
use crate::service::publishing::ack_and_publish::{AckLease, NewMessages, ack_and_publish};
use crate::service::tasks::job_session::result_report;

/// The first frame of a request, in either of its forms.
struct Request {
    topic: String,
    subscription: String,
    lease: AckLease,
    topics: Vec<(String, u32)>,
    roles: Vec<GroupRole>,
}

pub async fn run(
    context: Arc<Context>,
    peer: Peer,
    writer: FrameWriter,
    mut reader: FrameReader,
    first: Frame,
) {
    let serving = async {
        let frame: AckAndPublish = first.decode()?;
        let request = Request {
            topic: frame.topic,
            subscription: frame.subscription,
            lease: AckLease::OfSession(frame.session, frame.lease),
            topics: frame.topics,
            roles: Vec::new(),
        };
        serve(&context, &peer, &mut reader, request).await
    };
    let result = serving.await;
    respond(&context, writer, result).await;
}

/// Serves the request of a worker that runs tasks.
pub async fn finish_job(
    context: &Context,
    peer: &Peer,
    writer: FrameWriter,
    mut reader: FrameReader,
    call: FinishJob,
) {
    let report = result_report(call.result, call.result_error).map(reports::limited);
    let request = Request {
        topic: call.topic,
        subscription: call.subscription,
        lease: AckLease::Receipt(call.receipt.clone(), report),
        topics: topics_of(call.topics),
        roles: call.roles,
    };
    let result = serve(context, peer, &mut reader, request).await;
    let find = |name| context.job_sessions.find(&peer.caller, name);
    if let Some(session) = call.session.filter(|_| result.is_ok()).and_then(find) {
        let is_lost = matches!(result, Ok(AckAndPublishResult::LeaseLost { .. }));
        session.remove(&call.receipt, is_lost);
    }
    respond(context, writer, result).await;
}

async fn serve(
    context: &Context,
    peer: &Peer,
    reader: &mut FrameReader,
    Request { topic, subscription, lease, topics, roles }: Request,
) -> Result<AckAndPublishResult, StreamError> {
    let result_bytes = match &lease {
        AckLease::Receipt(_, Some(report)) => report.text().len(),
        _ => 0,
    };
    let new = read_messages(context, peer, reader, topics, roles, result_bytes).await?;
    let (count, bytes) = new.size();
    let result = ack_and_publish(context, &peer.caller, topic, subscription, lease, new).await?;
    context.metrics.received(count, bytes);
    Ok(result)
}

pub(super) fn topics_of(listed: Vec<OutputTopic>) -> Vec<(String, u32)> {
    Vec::from_iter(listed.into_iter().map(|it| (it.name, it.count)))
}

/// Reads the messages that a request has announced. They keep their memory reserved, with that of their roles and
/// `other_bytes` more.
pub(super) async fn read_messages(
    context: &Context,
    peer: &Peer,
    reader: &mut FrameReader,
    topics: Vec<(String, u32)>,
    roles: Vec<GroupRole>,
    other_bytes: usize,
) -> Result<NewMessages, StreamError> {
    let role_bytes = roles.iter().map(|role| {
        let key_bytes = role.part_key.as_ref().map_or(0, Bytes::len);
        size_of::<GroupRole>() + key_bytes + role.subscription.as_ref().map_or(0, String::len)
    });
    let other_bytes = other_bytes + role_bytes.sum::<usize>();
    peer.windows.add_producer();
    let messages = read_outputs(context, peer, reader, other_bytes).await;
    peer.windows.remove_producer();
    Ok(NewMessages { topics, messages: messages?, roles })
}

async fn respond(
    context: &Context,
    mut writer: FrameWriter,
    result: Result<AckAndPublishResult, StreamError>,
) {
    let result = match result {
        Ok(result) => writer.write_control(FrameType::StepResult, &result).await,
        Err(error) => Err(error),
    };
    conclude(context, writer, result, "ack-and-publish").await;
}

/// Ends the stream of a request, and counts a refusal.
pub(super) async fn conclude(
    context: &Context,
    writer: FrameWriter,
    result: Result<(), StreamError>,
    role: &'static str,
) {
    if let Err(StreamError::Refused(error)) = &result {
        context.metrics.refused(error.code);
    }
    writer.conclude(result, role).await;
}

/// Reads the `Outputs` frame. The bytes that it returns keep their memory reserved, and `other_bytes` more.
async fn read_outputs(
    context: &Context,
    peer: &Peer,
    reader: &mut FrameReader,
    other_bytes: usize,
) -> Result<Bytes, StreamError> {
    let missing = || FrameError::Body("the stream ended before the outputs of its request");
    let late = |_| {
        WireError::new(
            ErrorCode::Busy,
            "the outputs of the request did not arrive in time; send it again",
        )
    };
    let header = reader.header_of(&[FrameType::Outputs]);
    let header = timeout(context.config.quic.handshake_deadline(), header).await;
    let (_, length) = header.map_err(late)??.ok_or_else(missing)?;
    let share = &peer.caller.share;
    let bytes = (length + other_bytes).min(FRAME_BYTES_MAX);
    let reserving = pin!(context.reserve_inbound(bytes as u64, share));
    let permit = peer.windows.while_paused(reserving).await?;
    let frame = finish_frame(context, reader, share).await?.ok_or_else(missing)?;
    Ok(charged(frame.body, permit))
}
