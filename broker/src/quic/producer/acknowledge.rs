//! The writing half of a publish stream: turns the shard's outputs into frames, and coalesces them into one write.
//!
//! Each producer with news gets one ack per write, carrying fresh credit. A refusal or the end of a producer is written
//! after the ack for everything that was accepted before it.

use bytes::{Bytes, BytesMut};
use millpond_protocol::ProducerHandle;
use millpond_protocol::control::{ProducerEnded, PublishRefused};
use millpond_protocol::frame::{FrameError, FrameType, encode};

use super::super::error::StreamError;
use super::super::frames::FrameWriter;
use super::super::write_timeout::with_write_timeout;
use super::PublishStream;
use super::response_budget::response_bytes;
use super::table::{OpenOutcome, ProducerIdentity, ProducerTable};
use crate::health::Pressure;
use crate::runner::mailbox::Mailbox;
use crate::shard::io::Output;

/// The maximum number of outputs coalesced into one write.
const COALESCE_MAX: usize = 1_024;
/// The buffer of a write up to this size is reused. An idle stream never keeps a larger one.
const REUSED_BYTES_MAX: usize = 4 << 10;

impl PublishStream<'_> {
    pub(super) async fn write(
        &self,
        writer: &mut FrameWriter,
        outputs: &mut Mailbox<Output>,
    ) -> Result<(), StreamError> {
        let mut pressure = self.context.pressure.clone();
        let mut pending = PendingWrite::default();
        loop {
            // 1. Wait for an output or for a change of pressure.
            let first = tokio::select! {
                output = outputs.recv() => Some(output),
                // When pressure ends, credit grows. A blocked producer must learn that even with no ack due.
                Ok(()) = pressure.changed() => None,
            };
            pending.pressure = *self.context.pressure.borrow();
            if first.is_none() {
                pending.needs_ack.extend(self.table.lock().handles());
            }
            // 2. Drain the outputs that are already queued, merging each producer's results.
            let mut next = first;
            let mut end = None;
            for nth in 1..=COALESCE_MAX {
                match next {
                    Some(Output::End(error)) => end = Some(error),
                    Some(output) => self.handle_output(output, &mut pending).await?,
                    None => break,
                }
                // A received output must be handled, so do not receive one in the last iteration.
                next = if end.is_none() && nth < COALESCE_MAX { outputs.try_recv() } else { None };
            }
            // 3. Write one ack per producer, together with the other frames.
            pending.put_acks(&mut self.table.lock());
            if !pending.frames.is_empty() {
                let frames = pending.take_frames();
                // Boxed to keep the task of an idle stream small.
                let writing = writer.write(frames);
                let is_contended = || self.context.memory.is_contended(&self.peer.caller.share);
                Box::pin(with_write_timeout(writing, is_contended, "its publish acks")).await?;
            }
            // 4. Release the response budget, which lets the reading half continue.
            self.responses.release(std::mem::take(&mut pending.charged_bytes));
            if let Some(error) = end {
                return Err(error.into());
            }
        }
    }

    /// Adds one output of the shard to the next write.
    async fn handle_output(
        &self,
        output: Output,
        pending: &mut PendingWrite,
    ) -> Result<(), StreamError> {
        match output {
            Output::Published { handle, rows, messages, bytes } => {
                pending.charged_bytes += response_bytes(messages);
                let mut table = self.table.lock();
                if table.record_result(handle, messages, bytes, rows) {
                    pending.needs_ack.push(handle);
                }
            }
            Output::PublishRefused { handle, previous, count, bytes, last_accepted, error } => {
                pending.charged_bytes += response_bytes(u64::from(count));
                self.context.metrics.refused(error.code);
                let refused = PublishRefused { handle, previous, count, last_accepted, error };
                let mut table = self.table.lock();
                if table.record_result(handle, u64::from(count), bytes, Vec::new()) {
                    // Acknowledge the batches that were accepted before this one first.
                    table.put_ack(handle, pending.pressure, &mut pending.frames);
                    pending.put(FrameType::PublishRefused, &refused)?;
                }
            }
            Output::ProducerOpened { handle, topic, producer, epoch, last_sequence } => {
                pending.charged_bytes += response_bytes(0);
                let identity = ProducerIdentity {
                    topic,
                    producer,
                    epoch,
                    share: self.context.memory.topic(&self.peer.caller.share, topic),
                };
                let outcome =
                    self.table.lock().opened(handle, identity, last_sequence, pending.pressure);
                match outcome {
                    Some(OpenOutcome::Open(opened)) => {
                        pending.put(FrameType::ProducerOpened, &opened)?;
                    }
                    Some(OpenOutcome::Left(reclaimable, error)) => {
                        self.close_in_shard(reclaimable).await?;
                        let ended = ProducerEnded { handle, error };
                        pending.put(FrameType::ProducerEnded, &ended)?;
                    }
                    None => {}
                }
                self.opened.notify_one();
            }
            Output::ProducerEnded { handle, error } => {
                pending.charged_bytes += response_bytes(0);
                let mut table = self.table.lock();
                table.put_ack(handle, pending.pressure, &mut pending.frames);
                table.forget(handle);
                drop(table);
                pending.put(FrameType::ProducerEnded, &ProducerEnded { handle, error })?;
                self.opened.notify_one();
            }
            _ => {}
        }
        Ok(())
    }
}

/// The contents of the next write.
#[derive(Default)]
struct PendingWrite {
    pressure: Pressure,
    /// The producers that need an ack. May contain duplicates.
    needs_ack: Vec<ProducerHandle>,
    frames: BytesMut,
    /// The bytes of the response budget to release after the write.
    charged_bytes: u64,
}

impl PendingWrite {
    fn put<T: serde::Serialize>(&mut self, kind: FrameType, value: &T) -> Result<(), FrameError> {
        let frame: Bytes = encode(kind, value)?;
        self.frames.extend_from_slice(&frame);
        Ok(())
    }

    /// Appends one ack for each producer that needs one.
    fn put_acks(&mut self, table: &mut ProducerTable) {
        self.needs_ack.sort_unstable();
        self.needs_ack.dedup();
        for handle in self.needs_ack.drain(..) {
            table.put_ack(handle, self.pressure, &mut self.frames);
        }
    }

    fn take_frames(&mut self) -> Bytes {
        let frames = if self.frames.len() <= REUSED_BYTES_MAX {
            self.frames.split()
        } else {
            std::mem::take(&mut self.frames)
        };
        frames.freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_buffer_of_a_large_write_is_not_kept() {
        let mut pending = PendingWrite::default();
        pending.frames.resize(REUSED_BYTES_MAX + 1, 0);
        let frames = pending.take_frames();
        assert_eq!(frames.len(), REUSED_BYTES_MAX + 1);
        assert!(frames.is_unique(), "the stream must not keep the buffer");
    }
}
