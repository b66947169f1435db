//! A publish stream, which the producers of one connection share.
//!
//! One task reads and writes for all of them, so that their small frames are combined into few writes. The writer takes
//! one bounded frame from each producer in turn. `stream/responses.rs` routes the responses. Each producer's pipeline
//! decides what to send, and its driver decides when to reopen. A failure of one producer does not affect the others.
//!
//! With a stream for each producer, every packet would wake a different task. The cost of sharing is head-of-line
//! blocking behind a lost packet, or behind a frame that waits for memory.
//!
//! A response can arrive after its producer has left. Handles are never reused, so such a response is simply ignored.

mod responses;
mod solitary;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use bytes::{BufMut, Bytes, BytesMut};
use millpond_protocol::control::{CloseProducer, Leaving, OpenProducer, ProducerOpened};
use millpond_protocol::frame::{self, FrameType};
use millpond_protocol::hot::Publish;
use millpond_protocol::limits::STREAM_PRODUCERS_MAX;
use millpond_protocol::{ProducerHandle, WireError};
use parking_lot::Mutex;
use quinn::{Connection, SendStream};
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep_until, timeout};

pub use self::solitary::SolitarySlot;
use super::core::Core;
use super::pipeline::{Next, PublishFrame};
use crate::connection::Link;
use crate::connection::supervisor::Shared;
use crate::error::Error;
use crate::limits::{COPY_BYTES_MAX, FINISH_TIMEOUT, WRITE_BYTES_TARGET};
use crate::log;
use crate::transport::io::{self, FrameReader, StreamEnd};

/// The publish streams of one connection. A further stream is opened only when the existing ones are full.
#[derive(Default)]
pub struct PublishStreams {
    open: tokio::sync::Mutex<Vec<Arc<PublishStream>>>,
}

impl PublishStreams {
    /// Returns the publish streams of a connection, which last as long as it does.
    pub fn of(link: &Link) -> &Self {
        let streams = link.publishing.get_or_init(|| Box::new(Self::default()));
        streams.downcast_ref().expect("only this function sets the field")
    }

    /// Opens a producer on a stream that has capacity. This assigns the handle in `request`.
    pub async fn open(
        &self,
        shared: &Shared,
        connection: &Connection,
        request: OpenProducer,
    ) -> Result<(Registration, ProducerOpened), StreamEnd> {
        let (registration, response) = {
            let mut open = self.open.lock().await;
            open.retain(|stream| !stream.state.lock().closed);
            let registered = open.iter().find_map(|stream| stream.register(&request));
            match registered {
                Some(registered) => registered?,
                None => {
                    let opened = connection.open_bi().await;
                    let (send, recv) = opened.map_err(|_| StreamEnd::Lost)?;
                    let stream = Arc::new(PublishStream::default());
                    // Register before spawning the task, which closes the stream at once if the connection is gone.
                    let registered = stream.register(&request);
                    let task = run(Arc::clone(&stream), send, FrameReader::new(recv));
                    shared.io.spawn(shared.streams.track_future(task));
                    open.push(stream);
                    registered.expect("a new stream has capacity and is not closed")?
                }
            }
        };
        match response.await {
            Ok(Ok(opened)) => Ok((registration, opened)),
            Ok(Err(error)) => Err(StreamEnd::Refused(error)),
            Err(_) => Err(StreamEnd::Lost),
        }
    }
}

/// One QUIC stream and the producers on it.
#[derive(Default)]
pub struct PublishStream {
    state: Mutex<StreamState>,
    /// Wakes the writer.
    work: Notify,
}

#[derive(Default)]
struct StreamState {
    /// The last handle that was assigned.
    highest: ProducerHandle,
    producers: HashMap<ProducerHandle, StreamProducer>,
    /// Work for the writer. Each producer has at most one turn, one open and one close here.
    tasks: VecDeque<WriterTask>,
    /// True while the writer waits for `work`.
    writer_idle: bool,
    closed: bool,
}

enum WriterTask {
    Write(Bytes),
    Turn(ProducerHandle),
}

struct StreamProducer {
    /// Receives the response to the open request.
    opening: Option<oneshot::Sender<Result<ProducerOpened, WireError>>>,
    core: Option<Arc<Core>>,
    ended: Option<oneshot::Sender<RegistrationEnd>>,
}

/// The reason why a producer lost its registration on a stream.
#[derive(Debug)]
pub enum RegistrationEnd {
    /// The producer should reopen.
    Reopen,
    /// The producer should reopen, but the broker is overloaded.
    Busy,
    Fatal(Error),
}

/// Identifies a producer on a stream.
#[derive(Clone)]
pub struct StreamSlot {
    stream: Arc<PublishStream>,
    handle: ProducerHandle,
}

impl StreamSlot {
    /// Notifies the writer that this producer has data. Must not be called again until the writer has polled it.
    pub fn ready(&self) {
        self.stream.push(WriterTask::Turn(self.handle));
    }

    pub fn is(&self, stream: &PublishStream, handle: ProducerHandle) -> bool {
        self.handle == handle && std::ptr::eq(&*self.stream, stream)
    }
}

/// Keeps a producer registered on a stream. Dropping it closes the producer there.
pub struct Registration {
    slot: StreamSlot,
    ended: oneshot::Receiver<RegistrationEnd>,
    /// The kind of close to send on drop: temporary or final.
    leaving: Leaving,
}

impl Registration {
    pub fn slot(&self) -> StreamSlot {
        self.slot.clone()
    }

    /// Routes responses to `core` from now on. A later drop tells the broker that the producer may resume.
    pub fn attach(&mut self, core: Arc<Core>) {
        self.leaving = Leaving::ForNow;
        let mut state = self.slot.stream.state.lock();
        if let Some(producer) = state.producers.get_mut(&self.slot.handle) {
            producer.core = Some(core);
        }
    }

    /// Waits until the broker or a stream failure ends the registration.
    pub async fn lost(&mut self) -> RegistrationEnd {
        (&mut self.ended).await.unwrap_or(RegistrationEnd::Reopen)
    }

    /// Closes the producer permanently, and waits briefly for the broker to confirm.
    pub async fn finish(mut self) {
        self.leaving = Leaving::ForGood;
        let close_frame = close_frame(self.slot.handle, self.leaving);
        self.slot.stream.push(close_frame);
        let _ = timeout(FINISH_TIMEOUT, &mut self.ended).await;
        self.slot.stream.state.lock().producers.remove(&self.slot.handle);
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let StreamSlot { stream, handle } = &self.slot;
        let mut state = stream.state.lock();
        let producer = state.producers.remove(handle);
        if producer.is_some() {
            // Queue the close under the same lock, so that it precedes the open of a producer that takes this slot.
            stream.push_to(state, close_frame(*handle, self.leaving));
        }
    }
}

type OpenResponse = oneshot::Receiver<Result<ProducerOpened, WireError>>;

impl PublishStream {
    /// Registers a producer and queues its open request. Returns `None` if the stream is full or closed.
    fn register(
        self: &Arc<Self>,
        request: &OpenProducer,
    ) -> Option<Result<(Registration, OpenResponse), StreamEnd>> {
        let (opened_sender, response) = oneshot::channel();
        let (ended_sender, ended) = oneshot::channel();
        let mut state = self.state.lock();
        let handle = state.highest.next();
        if state.closed || state.producers.len() >= STREAM_PRODUCERS_MAX || handle == state.highest
        {
            return None;
        }
        let request = OpenProducer { handle, ..request.clone() };
        let frame = match io::encode(FrameType::OpenProducer, &request) {
            Ok(frame) => frame,
            Err(end) => return Some(Err(end)),
        };
        state.highest = handle;
        let producer =
            StreamProducer { opening: Some(opened_sender), core: None, ended: Some(ended_sender) };
        state.producers.insert(handle, producer);
        self.push_to(state, WriterTask::Write(frame));
        let slot = StreamSlot { stream: Arc::clone(self), handle };
        let leaving = match request.resume {
            Some(_) => Leaving::ForNow,
            None => Leaving::ForGood,
        };
        let registration = Registration { slot, ended, leaving };
        Some(Ok((registration, response)))
    }

    fn push(&self, task: WriterTask) {
        self.push_to(self.state.lock(), task);
    }

    fn push_to(&self, mut state: parking_lot::MutexGuard<'_, StreamState>, task: WriterTask) {
        if state.closed {
            return;
        }
        state.tasks.push_back(task);
        let wake = std::mem::take(&mut state.writer_idle);
        drop(state);
        if wake {
            self.work.notify_one();
        }
    }

    /// Writes the producers' frames in round-robin order until the stream fails.
    async fn write(&self, send: &mut SendStream) -> StreamEnd {
        let mut schedule = WriteSchedule::default();
        let mut out = Outgoing::default();
        loop {
            schedule.collect_due(Instant::now());
            self.take_tasks(&mut schedule, &mut out);
            self.collect_frames(&mut schedule, &mut out);
            if out.bytes > 0 {
                if let Err(error) = send.write_all_chunks(&mut out.chunks()).await {
                    return error.into();
                }
                continue;
            }
            if !self.is_idle() {
                continue;
            }
            match schedule.next_timer() {
                None => self.work.notified().await,
                Some(at) => tokio::select! {
                    () = self.work.notified() => {}
                    () = sleep_until(at.into()) => {}
                },
            }
        }
    }

    /// Returns true if there is no work, and in that case arranges to be notified of new work.
    fn is_idle(&self) -> bool {
        let mut state = self.state.lock();
        state.writer_idle = state.tasks.is_empty();
        state.writer_idle
    }

    fn take_tasks(&self, schedule: &mut WriteSchedule, out: &mut Outgoing) {
        let mut state = self.state.lock();
        let StreamState { tasks, producers, .. } = &mut *state;
        for handle in schedule.due.drain(..) {
            schedule.queue.extend(turn(producers, handle));
        }
        for task in tasks.drain(..) {
            match task {
                WriterTask::Write(frame) => out.put(&frame),
                WriterTask::Turn(handle) => schedule.queue.extend(turn(producers, handle)),
            }
        }
    }

    /// Takes one frame from each producer in turn until there is enough for a write.
    fn collect_frames(&self, schedule: &mut WriteSchedule, out: &mut Outgoing) {
        while out.bytes < WRITE_BYTES_TARGET {
            let Some((handle, core)) = schedule.queue.pop_front() else {
                return;
            };
            match core.next_frame(self, handle) {
                Next::Write(frame) => {
                    let more = frame.more;
                    out.publish(handle, frame);
                    if more {
                        schedule.queue.push_back((handle, core));
                    }
                }
                Next::Wait(Some(at)) => schedule.set_timer(handle, at),
                Next::Wait(None) => {}
            }
        }
    }

    /// Marks the stream as closed and notifies its producers. Pending opens fail because their senders are dropped.
    fn close(&self, end: &StreamEnd) {
        match end {
            StreamEnd::Lost => {}
            StreamEnd::Refused(error) => {
                let error = error.clone();
                log::defer(move || tracing::info!(%error, "the broker ended a publish stream"));
            }
            StreamEnd::Malformed(what) => {
                let what = what.clone();
                log::defer(move || tracing::warn!(what, "protocol violation by the broker"));
            }
        }
        let mut state = self.state.lock();
        state.closed = true;
        state.tasks.clear();
        let producers = std::mem::take(&mut state.producers);
        drop(state);
        let is_busy = match end {
            StreamEnd::Refused(error) => Error::from(error.clone()).is_retriable(),
            _ => false,
        };
        for sender in producers.into_values().filter_map(|producer| producer.ended) {
            // The producer may already have left.
            let _ =
                sender.send(if is_busy { RegistrationEnd::Busy } else { RegistrationEnd::Reopen });
        }
    }
}

/// Writes and reads until the stream fails.
async fn run(stream: Arc<PublishStream>, mut send: SendStream, mut reader: FrameReader) {
    let end = tokio::select! {
        end = stream.write(&mut send) => {
            // A broker that refuses the data stops reading before it sends the reason, so wait briefly for that.
            let reason = timeout(FINISH_TIMEOUT, stream.read(&mut reader)).await;
            reason.unwrap_or(end)
        }
        end = stream.read(&mut reader) => end,
    };
    // Reset the stream, because a clean finish would tell the broker to forget the anonymous producers.
    let _ = send.reset(0u32.into());
    stream.close(&end);
}

fn close_frame(handle: ProducerHandle, leaving: Leaving) -> WriterTask {
    let close = CloseProducer { handle, leaving };
    let frame = frame::encode(FrameType::CloseProducer, &close);
    WriterTask::Write(frame.expect("a CloseProducer frame is far below the size limit"))
}

fn turn(
    producers: &HashMap<ProducerHandle, StreamProducer>,
    handle: ProducerHandle,
) -> Option<(ProducerHandle, Arc<Core>)> {
    let core = producers.get(&handle)?.core.as_ref()?;
    Some((handle, Arc::clone(core)))
}

/// The producers to poll now, and the timers of those to poll later. Each producer has at most one timer.
#[derive(Default)]
struct WriteSchedule {
    queue: VecDeque<(ProducerHandle, Arc<Core>)>,
    due: Vec<ProducerHandle>,
    by_time: BTreeSet<(Instant, ProducerHandle)>,
    by_handle: BTreeMap<ProducerHandle, Instant>,
}

impl WriteSchedule {
    fn set_timer(&mut self, handle: ProducerHandle, at: Instant) {
        if let Some(before) = self.by_handle.insert(handle, at) {
            self.by_time.remove(&(before, handle));
        }
        self.by_time.insert((at, handle));
    }

    /// Moves the producers whose timers have expired to `due`.
    fn collect_due(&mut self, now: Instant) {
        while let Some(&(at, handle)) = self.by_time.first()
            && at <= now
        {
            self.by_time.pop_first();
            self.by_handle.remove(&handle);
            self.due.push(handle);
        }
    }

    fn next_timer(&self) -> Option<Instant> {
        self.by_time.first().map(|&(at, _)| at)
    }
}

/// The data of one write. Small frames are copied into one buffer, because QUIC searches its list of chunks for every
/// packet, and a thousand small chunks would cost more than the copy.
#[derive(Default)]
struct Outgoing {
    large: Vec<Bytes>,
    small: BytesMut,
    bytes: usize,
}

impl Outgoing {
    fn put(&mut self, bytes: &[u8]) {
        self.small.put_slice(bytes);
        self.bytes += bytes.len();
    }

    fn publish(&mut self, handle: ProducerHandle, frame: PublishFrame) {
        let bytes = frame.messages.len();
        let prefix = Publish::prefix(handle, frame.previous, frame.count, frame.behind, bytes);
        self.put(&prefix);
        if bytes <= COPY_BYTES_MAX {
            self.put(&frame.messages);
        } else {
            self.large.push(self.small.split().freeze());
            self.large.push(frame.messages);
            self.bytes += bytes;
        }
    }

    fn chunks(&mut self) -> Vec<Bytes> {
        self.bytes = 0;
        let mut chunks = std::mem::take(&mut self.large);
        if !self.small.is_empty() {
            chunks.push(self.small.split().freeze());
        }
        chunks
    }
}
