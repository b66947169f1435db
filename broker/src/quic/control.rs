//! The control stream: decodes requests and calls, and encodes their responses. `service::admin` runs them.
//!
//! The stream also sends `GoAway` when the client should reconnect, and ends when the client's token is revoked.

use std::pin::pin;
use std::sync::Arc;

use futures_util::future::OptionFuture;
use millpond_protocol::WireError;
use millpond_protocol::call::{Members, Value};
use millpond_protocol::control::GoAway;
use millpond_protocol::frame::FrameType;
use tokio::sync::watch;

use super::duplex::run_duplex;
use super::error::StreamError;
use super::frames::{FrameReader, FrameWriter};
use super::inbound;
use super::peer::Peer;
use crate::control_frames::{decode, encode_response};
use crate::runner::mailbox::Mailbox;
use crate::service::Context;
use crate::service::admin::session::AdminSession;
use crate::shard::io::Output;

/// Serves a connection's control stream until it ends. Returns the error with which to close the connection, if any.
pub async fn run(
    context: Arc<Context>,
    peer: Peer,
    mut writer: FrameWriter,
    reader: FrameReader,
) -> Option<WireError> {
    let Ok(mut registration) = context.register().await else {
        return None;
    };
    let stream = ControlStream {
        context: &context,
        peer: &peer,
        admin: AdminSession::new(&context, &peer.caller, registration.id),
    };
    let reading = stream.read(reader);
    let writing = stream.write(&mut writer, &mut registration.outputs);
    let result = run_duplex(reading, registration.sender, writing).await;
    context.unregister(registration.id).await;
    match result {
        Ok(()) => {
            writer.finish();
            None
        }
        Err(StreamError::Refused(error)) => {
            writer.end(&error).await;
            Some(error)
        }
        Err(error) => {
            tracing::debug!(client = peer.client_name, %error, "control stream ended");
            None
        }
    }
}

/// The state shared by the stream's reading and writing halves.
struct ControlStream<'a> {
    context: &'a Context,
    peer: &'a Peer,
    admin: AdminSession<'a>,
}

impl ControlStream<'_> {
    /// Submits requests until the client ends the stream. Stops reading while too many are in flight.
    async fn read(&self, mut reader: FrameReader) -> Result<(), StreamError> {
        let share = &self.peer.caller.share;
        let kinds = &[FrameType::Request, FrameType::Call];
        while let Some((frame, permit)) =
            inbound::read_frame(self.context, &mut reader, share, kinds).await?
        {
            let (id, request) = decode(&frame)?;
            let slot = self.peer.windows.while_paused(pin!(self.admin.admit(&request))).await;
            // Boxed to keep the task of an idle connection small.
            Box::pin(self.admin.submit(id, request, slot, permit)).await?;
        }
        Ok(())
    }

    async fn write(
        &self,
        writer: &mut FrameWriter,
        outputs: &mut Mailbox<Output>,
    ) -> Result<(), StreamError> {
        let mut draining = self.context.draining.clone();
        let mut drain_seen = false;
        let cluster = &self.context.cluster;
        let mut members = cluster.members();
        loop {
            let output = tokio::select! {
                output = outputs.recv() => output,
                is_draining = wait_for_drain(&mut draining), if !drain_seen => {
                    drain_seen = true;
                    if is_draining {
                        Box::pin(self.go_away(writer, GoAway::SHUTDOWN)).await?;
                    }
                    continue;
                }
                Some(changed) = OptionFuture::from(members.as_ref().map(|known| Box::pin(cluster.members_to_send(known)))) => {
                    Box::pin(write_members(writer, members.insert(changed))).await?;
                    continue;
                }
                () = self.peer.windows.reconnect_wanted(), if !drain_seen => {
                    let reason = "the broker needs the receive window of this idle connection; reconnect";
                    Box::pin(self.go_away(writer, reason)).await?;
                    continue;
                }
            };
            match output {
                Output::Response { id, .. } => {
                    // Boxed to keep the task of an idle connection small.
                    Box::pin(self.respond(writer, id)).await?;
                }
                Output::Revoked { token } if self.peer.caller.token.as_ref() == Some(&token) => {
                    self.peer.caller.check_valid()?;
                }
                Output::End(error) => return Err(error.into()),
                _ => {}
            }
        }
    }

    /// Completes a request and writes its response.
    async fn respond(&self, writer: &mut FrameWriter, number: u64) -> Result<(), StreamError> {
        let Some(completed) = self.admin.complete(number) else {
            return Ok(());
        };
        let mut frame = [encode_response(completed.id, completed.response)?];
        let is_contended = || self.context.memory.is_contended(&self.peer.caller.share);
        writer.write_with_timeout(&mut frame, is_contended, "a response").await?;
        drop(completed.resources);
        Ok(())
    }

    async fn go_away(&self, writer: &mut FrameWriter, reason: &str) -> Result<(), StreamError> {
        let deadline_ms = u32::try_from(self.context.config.shutdown_grace_ms).unwrap_or(u32::MAX);
        let reason = reason.to_owned();
        writer.write_control(FrameType::GoAway, &GoAway { deadline_ms, reason }).await
    }
}

/// Waits until a graceful shutdown begins. Returns false if the broker was dropped without one.
async fn wait_for_drain(draining: &mut watch::Receiver<bool>) -> bool {
    draining.wait_for(|&is_draining| is_draining).await.is_ok()
}

pub async fn write_members(writer: &mut FrameWriter, members: &Members) -> Result<(), StreamError> {
    writer.write_control(FrameType::Members, &members.encode()).await
}
