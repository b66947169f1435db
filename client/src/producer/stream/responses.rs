//! Reads a publish stream, routes each response to its producer, and ends the registrations that a response
//! invalidates.

use std::sync::Arc;

use millpond_protocol::control::{ProducerEnded, ProducerOpened, PublishRefused};
use millpond_protocol::frame::{Frame, FrameError, FrameType};
use millpond_protocol::hot::PublishAck;
use millpond_protocol::{ProducerHandle, WireError};

use super::super::core::Core;
use super::super::pipeline::Verdict;
use super::{PublishStream, RegistrationEnd, StreamProducer};
use crate::error::Error;
use crate::log;
use crate::transport::io::{FrameReader, StreamEnd};

impl PublishStream {
    pub(super) async fn read(&self, reader: &mut FrameReader) -> StreamEnd {
        loop {
            let taken = match reader.next().await {
                Ok(frame) => self.handle_frame(&frame),
                Err(end) => Err(end),
            };
            if let Err(end) = taken {
                return end;
            }
        }
    }

    fn handle_frame(&self, frame: &Frame) -> Result<(), StreamEnd> {
        match frame.kind {
            FrameType::PublishAck => {
                let ack = PublishAck::decode(&frame.body)?;
                if let Some(core) = self.core(ack.handle)? {
                    let acked = core.acked(self, ack.handle, &ack);
                    self.apply_verdict(ack.handle, acked.map(|()| Verdict::Continue));
                }
            }
            FrameType::PublishRefused => {
                let refused: PublishRefused = frame.decode()?;
                if let Some(core) = self.core(refused.handle)? {
                    let verdict = core.refused(self, refused.handle, &refused);
                    self.apply_verdict(refused.handle, verdict);
                }
            }
            FrameType::ProducerOpened => {
                let opened: ProducerOpened = frame.decode()?;
                let mut state = self.state.lock();
                let producer = state.producers.get_mut(&opened.handle);
                if let Some(sender) = producer.and_then(|producer| producer.opening.take()) {
                    // If the caller stopped waiting, it has dropped its registration, which closes the producer.
                    let _ = sender.send(Ok(opened));
                }
            }
            FrameType::ProducerEnded => {
                let ProducerEnded { handle, error } = frame.decode()?;
                let producer = self.state.lock().producers.remove(&handle);
                if let Some(producer) = producer {
                    producer.end(error);
                }
            }
            found => return Err(FrameError::Unexpected { found }.into()),
        }
        Ok(())
    }

    /// Returns the producer with this handle, or `None` if it has left or is not attached yet.
    fn core(&self, handle: ProducerHandle) -> Result<Option<Arc<Core>>, StreamEnd> {
        let state = self.state.lock();
        if handle > state.highest {
            return Err(StreamEnd::Malformed(
                "it responded to a producer that was never opened".to_owned(),
            ));
        }
        let producer = state.producers.get(&handle);
        Ok(producer.and_then(|producer| producer.core.clone()))
    }

    /// Ends the producer's registration if the verdict requires it.
    fn apply_verdict(&self, handle: ProducerHandle, verdict: Result<Verdict, String>) {
        let ended = match verdict {
            Ok(Verdict::Continue) => return,
            Ok(Verdict::Reopen) => RegistrationEnd::Reopen,
            Ok(Verdict::Fatal(error)) => RegistrationEnd::Fatal(error),
            Err(what) => {
                log::defer(move || tracing::warn!(what, "protocol violation by the broker"));
                RegistrationEnd::Reopen
            }
        };
        let mut state = self.state.lock();
        let producer = state.producers.get_mut(&handle);
        if let Some(sender) = producer.and_then(|producer| producer.ended.take()) {
            // The producer may already have left.
            let _ = sender.send(ended);
        }
    }
}

impl StreamProducer {
    /// Handles the broker's closing of this producer. Only fencing is fatal; after any other error the producer
    /// reopens.
    fn end(self, error: Option<WireError>) {
        // The sends below fail harmlessly if the producer has already left.
        if let Some(sender) = self.opening {
            if let Some(error) = error {
                let _ = sender.send(Err(error));
            }
            return;
        }
        let ended = match error.map(Error::from) {
            None => RegistrationEnd::Reopen,
            Some(Error::Fenced) => RegistrationEnd::Fatal(Error::Fenced),
            Some(error) => {
                let is_busy = error.is_retriable();
                log::defer(move || tracing::info!(%error, "the broker ended a producer"));
                if is_busy { RegistrationEnd::Busy } else { RegistrationEnd::Reopen }
            }
        };
        if let Some(sender) = self.ended {
            let _ = sender.send(ended);
        }
    }
}
