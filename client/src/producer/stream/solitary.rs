//! A slot without a QUIC stream, for a producer that sends its frames itself.

use std::sync::Arc;

use millpond_protocol::ProducerHandle;
use millpond_protocol::control::PublishRefused;
use millpond_protocol::hot::PublishAck;
use tokio::time::timeout_at;

use super::super::core::Core;
use super::super::pipeline::{Next, PublishFrame, Verdict};
use super::StreamSlot;

/// Takes the place of a publish stream's writer and reader for one producer.
pub struct SolitarySlot<'a> {
    core: &'a Core,
    slot: StreamSlot,
}

impl<'a> SolitarySlot<'a> {
    pub fn begin(core: &'a Core, handle: ProducerHandle) -> Self {
        let stream = Arc::default();
        let slot = StreamSlot { stream, handle };
        core.begin(slot.clone());
        Self { core, slot }
    }

    /// Waits until the producer has a frame to send.
    pub async fn next_frame(&self) -> PublishFrame {
        let stream = &self.slot.stream;
        loop {
            stream.state.lock().tasks.clear();
            match self.core.next_frame(stream, self.slot.handle) {
                Next::Write(frame) => return frame,
                Next::Wait(_) if !stream.is_idle() => {}
                Next::Wait(None) => stream.work.notified().await,
                Next::Wait(Some(at)) => _ = timeout_at(at.into(), stream.work.notified()).await,
            }
        }
    }

    pub fn acked(&self, ack: &PublishAck) -> Result<(), String> {
        self.core.acked(&self.slot.stream, self.slot.handle, ack)
    }

    pub fn refused(&self, refused: &PublishRefused) -> Result<Verdict, String> {
        self.core.refused(&self.slot.stream, self.slot.handle, refused)
    }
}
