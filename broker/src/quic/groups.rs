//! The stream of a request that starts a group of jobs: a call and its messages from the client, and one reply.

use millpond_protocol::call::{GroupStarted, ReplyFrame, StartGroup, Value};
use millpond_protocol::frame::FrameType;

use super::ack_and_publish::{conclude, read_messages, topics_of};
use super::error::StreamError;
use super::frames::{FrameReader, FrameWriter};
use super::peer::Peer;
use crate::service::Context;
use crate::service::tasks::groups::start_group;

/// Serves the call with this ID.
pub async fn start(
    context: &Context,
    peer: &Peer,
    mut writer: FrameWriter,
    mut reader: FrameReader,
    id: u64,
    call: StartGroup,
) {
    let result = match serve(context, peer, &mut reader, call).await {
        Ok(started) => {
            let result = Ok(started.encode().into());
            let reply = ReplyFrame { id, result };
            writer.write_control(FrameType::Reply, &reply).await
        }
        Err(error) => Err(error),
    };
    conclude(context, writer, result, "group").await;
}

async fn serve(
    context: &Context,
    peer: &Peer,
    reader: &mut FrameReader,
    call: StartGroup,
) -> Result<GroupStarted, StreamError> {
    let new = read_messages(context, peer, reader, topics_of(call.topics), call.roles, 0).await?;
    let (count, bytes) = new.size();
    let started = start_group(context, &peer.caller, new).await?;
    context.metrics.received(count, bytes);
    Ok(started)
}
