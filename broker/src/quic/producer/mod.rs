//! The reading half of a publish stream, which carries the batches of several producers. The writing half is in
//! `acknowledge.rs`.
//!
//! Each batch is validated, message by message, before the shard sees it. Memory for a frame is reserved before the
//! frame is read. While none is available the stream is not read, and QUIC flow control slows the client down. That
//! wait always ends, because the memory is released by the shard and never depends on this stream. The stream also
//! stops reading if the client does not read its acks (`response_budget.rs`), and while a batch waits for its token's
//! publish rate.
//!
//! Producers share only the stream. Each has its own credit, and an error ends only the producer that caused it
//! (`ProducerEnded`). Three errors end the whole stream, because the data after them cannot be interpreted: bytes that
//! are not a frame, a handle that was never opened, and a frame that does not arrive in time.

mod acknowledge;
mod response_budget;
mod table;

use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use millpond_protocol::control::{CloseProducer, OpenProducer};
use millpond_protocol::frame::{Frame, FrameType};
use millpond_protocol::hot::{PUBLISH_FIXED, Publish};
use millpond_protocol::{ErrorCode, ProducerHandle, WireError};
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::response_budget::{ResponseBudget, response_bytes};
use self::table::{ProducerIdentity, ProducerTable, Reclaimable};
use super::duplex::run_duplex;
use super::error::StreamError;
use super::frames::{FrameReader, FrameWriter};
use super::inbound::{self, finish_frame};
use super::peer::Peer;
use crate::resources::memory::Permit;
use crate::runner::mailbox;
use crate::runner::rate_limit::RateLimit;
use crate::service::access::auth::Action;
use crate::service::publishing::publish::validate_batch;
use crate::service::{Context, Registration};
use crate::shard::io::{Input, Output, StreamId};

/// The frame types that a client may send on a publish stream.
const EXPECTED_FRAMES: [FrameType; 3] =
    [FrameType::Publish, FrameType::OpenProducer, FrameType::CloseProducer];

/// Serves a publish stream until it ends.
pub async fn run(
    context: Arc<Context>,
    peer: Peer,
    mut writer: FrameWriter,
    reader: FrameReader,
    first: Frame,
) {
    let Ok(registration) = context.register().await else {
        return;
    };
    let id = registration.id;
    peer.windows.add_producer();
    let result = serve(&context, &peer, &mut writer, reader, first, registration).await;
    peer.windows.remove_producer();
    context.unregister(id).await;
    writer.conclude(result, "publish").await;
}

async fn serve(
    context: &Context,
    peer: &Peer,
    writer: &mut FrameWriter,
    reader: FrameReader,
    first: Frame,
    registration: Registration,
) -> Result<(), StreamError> {
    let Registration { id, mut outputs, sender } = registration;
    let stream = PublishStream {
        context,
        peer,
        id,
        sender: sender.clone(),
        table: Mutex::new(ProducerTable::new(peer.caller.publish_rate().map(RateLimit::per_s))),
        opened: Notify::new(),
        responses: ResponseBudget::default(),
    };
    let reading = stream.read(reader, first);
    let writing = stream.write(writer, &mut outputs);
    run_duplex(reading, sender, writing).await
}

/// The state shared by the stream's reading and writing halves.
struct PublishStream<'a> {
    context: &'a Context,
    peer: &'a Peer,
    id: StreamId,
    sender: mailbox::Sender<Output>,
    table: Mutex<ProducerTable>,
    /// Notified when the shard responds to a request to open a producer.
    opened: Notify,
    responses: ResponseBudget,
}

impl PublishStream<'_> {
    /// Handles frames until the client ends the stream, then closes the remaining producers.
    async fn read(&self, mut reader: FrameReader, first: Frame) -> Result<(), StreamError> {
        self.open(&first).await?;
        loop {
            self.peer.windows.while_paused(pin!(self.wait_for_capacity())).await?;
            let Some((kind, length)) = reader.header_of(&EXPECTED_FRAMES).await? else {
                break;
            };
            if kind == FrameType::Publish {
                self.publish(&mut reader, length).await?;
                continue;
            }
            let share = &self.peer.caller.share;
            let next =
                inbound::read_frame(self.context, &mut reader, share, &EXPECTED_FRAMES).await?;
            let Some((frame, _permit)) = next else {
                break;
            };
            match kind {
                FrameType::OpenProducer => self.open(&frame).await?,
                _ => self.close(&frame).await?,
            }
        }
        let left = self.table.lock().leave_all();
        for reclaimable in left {
            self.close_in_shard(Some(reclaimable)).await?;
        }
        // Wait for producers that the shard is still opening. The writing half closes them when it responds.
        loop {
            let opened = self.opened.notified();
            if !self.table.lock().is_opening() {
                return Ok(());
            }
            opened.await;
        }
    }

    /// Waits until the unsent responses are below their limit, and reserves memory for them.
    async fn wait_for_capacity(&self) -> Result<(), WireError> {
        self.responses.wait_below_limit().await;
        while self.responses.needs_permit() {
            let step =
                self.context.reserve_inbound(response_budget::STEP_BYTES, &self.peer.caller.share);
            self.responses.add_permit(Box::pin(step).await?);
        }
        Ok(())
    }

    async fn open(&self, frame: &Frame) -> Result<(), StreamError> {
        let open: OpenProducer = frame.decode()?;
        let started = self.table.lock().start_opening(&open)?;
        if let Err(error) = started {
            self.queue_end(open.handle, Some(error));
            return Ok(());
        }
        if let Err(error) = self.peer.caller.authorize(Action::Publish, Some(&open.topic)) {
            self.context.metrics.refused(error.code);
            self.table.lock().forget(open.handle);
            self.queue_end(open.handle, Some(error));
            return Ok(());
        }
        let input = Input::OpenProducer { stream: self.id, open };
        self.responses.charge(response_bytes(0));
        Ok(self.context.shard.input(input).await?)
    }

    async fn close(&self, frame: &Frame) -> Result<(), StreamError> {
        let CloseProducer { handle, leaving } = frame.decode()?;
        let left = self.table.lock().leave(handle, leaving)?;
        if let Some(reclaimable) = left {
            self.queue_end(handle, None);
            self.close_in_shard(reclaimable).await?;
        }
        Ok(())
    }

    /// Handles the publish frame whose header has arrived. `length` is the size of its body.
    async fn publish(&self, reader: &mut FrameReader, length: usize) -> Result<(), StreamError> {
        // 1. Read only the handle, which determines the topic and therefore the memory limits that apply.
        let handle = Publish::peek_handle(reader.peek_body(PUBLISH_FIXED).await?)?;
        let lookup = self.table.lock().lookup(handle)?;
        // 2. Reserve memory for the whole frame. A frame of a producer that has ended is discarded unread, and so is
        //    one whose memory is refused.
        let reserved = match lookup {
            None => return reader.skip().await,
            Some(Ok(producer)) => {
                if let Some(rate) = self.peer.caller.publish_rate() {
                    Box::pin(self.wait_for_rate(reader, rate)).await?;
                }
                let permit = {
                    let reserving =
                        pin!(self.context.reserve_inbound(length as u64, &producer.share));
                    self.peer.windows.while_paused(reserving).await
                };
                permit.map(|permit| (producer, permit))
            }
            Some(Err(error)) => Err(error),
        };
        let (producer, permit) = match reserved {
            Ok(reserved) => reserved,
            Err(error) => {
                self.end(handle, error);
                return reader.skip().await;
            }
        };
        // 3. Read the body into the reserved memory.
        let Some(frame) = finish_frame(self.context, reader, &producer.share).await? else {
            return Ok(());
        };
        let publish = Publish::decode(&frame.body)?;
        // 4. Check credit and contents, then pass the batch to the shard. The permit travels with it, and the ack comes
        //    back through the writing half once the batch is durable.
        match self.check(&publish) {
            Ok(()) => self.submit(producer, publish, permit).await,
            Err(error) => {
                self.end(handle, error);
                Ok(())
            }
        }
    }

    /// Waits until the token's publish rate lets the next batch pass. The wait holds no memory, and the stream is not
    /// read meanwhile, so nothing is lost or reordered. A small credit keeps each wait short.
    async fn wait_for_rate(
        &self,
        reader: &mut FrameReader,
        rate: &RateLimit,
    ) -> Result<(), StreamError> {
        let count = Publish::peek_count(reader.peek_body(PUBLISH_FIXED).await?)?;
        // A batch above the credit ends its producer, and must not delay the token's others.
        let count = count.min(self.table.lock().window_messages());
        let wait = rate.reserve(count, Instant::now());
        self.table.lock().set_rate_wait(wait);
        if wait.is_zero() {
            return Ok(());
        }
        self.context.metrics.observe_credit_wait(ErrorCode::Quota, wait);
        let closed = pin!(tokio::time::timeout(wait, self.peer.connection.closed()));
        match self.peer.windows.while_paused(closed).await {
            Ok(error) => Err(StreamError::Gone(error.to_string())),
            Err(_elapsed) => Ok(()),
        }
    }

    /// Charges a batch to its producer's credit, and validates its messages.
    fn check(&self, publish: &Publish) -> Result<(), WireError> {
        let messages = u64::from(publish.count);
        let bytes = publish.messages.len() as u64;
        let mut table = self.table.lock();
        table.receive(publish.handle, messages, bytes)?;
        drop(table);
        validate_batch(&publish.messages, publish.count, publish.previous)?;
        self.context.metrics.received(messages, bytes);
        Ok(())
    }

    async fn submit(
        &self,
        producer: Arc<ProducerIdentity>,
        publish: Publish,
        permit: Permit,
    ) -> Result<(), StreamError> {
        self.responses.charge(response_bytes(u64::from(publish.count)));
        let input = Input::Publish {
            stream: self.id,
            handle: publish.handle,
            topic: producer.topic,
            producer: producer.producer,
            epoch: producer.epoch,
            previous: publish.previous,
            count: publish.count,
            behind: publish.behind,
            messages: publish.messages,
            keep: Some(permit),
        };
        let queueing = pin!(self.context.shard.input(input));
        Ok(self.peer.windows.while_paused(queueing).await?)
    }

    /// Ends one producer with an error. The client is notified after the responses that are already queued.
    fn end(&self, handle: ProducerHandle, error: WireError) {
        self.context.metrics.refused(error.code);
        let to_report = self.table.lock().end(handle, error);
        if to_report.is_some() {
            self.queue_end(handle, to_report);
        }
    }

    fn queue_end(&self, handle: ProducerHandle, error: Option<WireError>) {
        self.responses.charge(response_bytes(0));
        // The writing half runs at least as long as the reading half, so it will receive this.
        self.sender.send(Output::ProducerEnded { handle, error });
    }

    /// Asks the shard to forget an anonymous producer that has left for good.
    async fn close_in_shard(&self, reclaimable: Option<Reclaimable>) -> Result<(), StreamError> {
        if let Some(Reclaimable { producer, epoch }) = reclaimable {
            let input = Input::CloseProducer { producer, epoch };
            self.context.shard.input(input).await?;
        }
        Ok(())
    }
}
