//! The shard thread, which owns the shard and runs its event loop, and the maintenance thread, which runs its slow
//! work items. All output goes through `Router`.
//!
//! Each round takes input until the group is full, commits it, sends the responses and dispatches new deliveries (see
//! `EventLoop::run`). The shard thread writes to the log itself, which saves two thread hops per commit compared with a
//! separate log thread. Input that arrives during a sync accumulates in the inbox and forms the next group. On a slow
//! disk, `writers` take over the small commits, so that several can be in flight.
//!
//! There are two channels. The inbox carries client input in order, and stops being read while a full group is blocked
//! on a full disk. Control messages have their own channel, so that health checks, maintenance results and shutdown still work
//! then.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, TryRecvError, TrySendError, bounded};
use millpond_wal::CaptureJob;
use millpond_wal::storage::Storage;
use parking_lot::RwLock;
use tokio::sync::{Mutex, oneshot, watch};
use tokio::time::timeout;

use crate::bodies::Cache;
use crate::host::clock::{ANCHOR_BYTES, Clock};
use crate::observe::metrics::BrokerMetrics;
use crate::observe::trace::Recorder;
use crate::resources::memory::Permit;
use crate::runner::mailbox;
use crate::runner::push::{PushList, PushMirror};
use crate::runner::replica::{ReplicaRequest, ReplicaWork, SharedStatus};
use crate::runner::router::{ExpiryReporter, Router};
use crate::runner::time::RoundTime;
use crate::runner::tokens::{TokenMirror, TokenTable};
use crate::runner::view::ShardView;
use crate::runner::waiters::Waiters;
use crate::runner::wake::ShardWaker;
use crate::runner::writers::{Writers, Written};
use crate::shard::admin::Submission;
use crate::shard::io::{AckAndPublish, Input, Outbox, Output, StreamId};
use crate::shard::requests::exchange::{Exchange, Respond};
use crate::shard::requests::groups::NewMessages;
use crate::shard::requests::saved_values::Save;
use crate::shard::{Fatal, GROUP_RECORDS_MAX, Overlap, Shard, WorkItem, WorkResult};

/// Capacity of the inbox. Each slot takes about 200 bytes, allocated at startup. Message bodies are accounted for
/// separately by their permits.
const INBOX_MAX: usize = 8_192;
/// Maximum number of messages received from the inbox in one batch.
const RECEIVE_BATCH_MAX: usize = 64;
/// Maximum number of messages handled in one round. Credit and renewals add no records, so without this limit they
/// could postpone a commit indefinitely. With records alone, the group is full at the same point.
const ROUND_MESSAGES_MAX: usize = GROUP_RECORDS_MAX;
/// An upper estimate of the bytes that a publish record adds to a group beyond its messages.
const PUBLISH_OVERHEAD_BYTES: usize = 128;
/// Capacity of the maintenance queue. The shard starts at most one work item of each kind.
const WORK_ITEMS_MAX: usize = 8;
/// Capacity of the control channel. Each slot takes about 30 bytes, allocated at startup.
const CONTROL_MESSAGES_MAX: usize = 64;
/// Delay before a sender retries a full channel.
const INBOX_RETRY: Duration = Duration::from_millis(1);
/// Time limit for the final commit and for sealing the log at shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// A message in the shard's inbox. These are handled in order, except as `overtake` allows.
pub enum Envelope {
    Register(StreamId, mailbox::Sender<Output>),
    Unregister(StreamId),
    Input(Input<Option<Permit>>),
    /// A question, and the place to send its output. The stream needs no registration.
    Ask(StreamId, oneshot::Sender<Output>, Question),
    /// A command, and the place to send its output if its stream has no registration.
    Command(Box<Submission>, Option<oneshot::Sender<Output>>),
}

/// A request that has exactly one output.
pub enum Question {
    /// An input that has a response.
    Input(Input<Option<Permit>>),
    /// A take and settlements.
    Exchange(Box<Exchange>, Respond),
    /// An ack-and-publish request.
    AckAndPublish(Box<AckAndPublish>),
    /// A follow-up with its parts.
    StartGroup(NewMessages),
    /// Values for a running job.
    Save(Box<Save>),
}

/// An out-of-band message. These are handled at the start of every round, even while the inbox is blocked.
pub enum ControlMessage<S: Storage> {
    WorkDone(Box<WorkResult<S>>),
    SetAdmission {
        disk_low: bool,
        no_leases: bool,
    },
    Inspect(Query),
    /// Captures the log for a backup.
    Capture(CaptureReply<S>),
    Replica(Box<ReplicaRequest<S>>),
    /// Starts recording trace spans.
    Trace(Box<Recorder>),
    ReportExpiries(ExpiryReporter),
    Drain,
    /// Stops the shard once it has drained the inbox, or at once if a full disk prevents that.
    Stop(StopReply),
}

impl Envelope {
    /// Returns the approximate size of a publish's record, or 0 for other messages.
    pub(super) fn publish_bytes(&self) -> usize {
        match self {
            Self::Input(Input::Append { messages, .. } | Input::Publish { messages, .. })
            | Self::Ask(
                ..,
                Question::Input(Input::Append { messages, .. } | Input::Publish { messages, .. }),
            ) => messages.len() + PUBLISH_OVERHEAD_BYTES,
            Self::Ask(.., Question::AckAndPublish(request)) => {
                request.messages.len() + PUBLISH_OVERHEAD_BYTES
            }
            Self::Ask(.., Question::StartGroup(new)) => new.messages.len() + PUBLISH_OVERHEAD_BYTES,
            _ => 0,
        }
    }
}

type CaptureReply<S> =
    oneshot::Sender<(std::io::Result<CaptureJob<S>>, millpond_protocol::Timestamp)>;

/// A closure that reads state on the shard thread and sends the result to its caller.
type Query = Box<dyn FnOnce(&mut dyn ShardView) + Send>;

/// A handle for sending to the shard thread. Cheap to clone.
pub struct ShardHandle<S: Storage> {
    inbox: Sender<Envelope>,
    controls: Sender<ControlMessage<S>>,
    thread: Recipient,
    tokens: TokenTable,
    pushes: watch::Receiver<PushList>,
    waiters: Waiters,
    /// Held while a slice of a long query waits for the shard.
    slice_turn: Arc<Mutex<()>>,
}

/// The shard thread, as its senders see it.
#[derive(Clone)]
struct Recipient {
    /// Woken after every send except a deferred one. The thread parks instead of blocking in `recv`, which spins
    /// before it sleeps and cost 5 % of both cores at 2,000 messages a second.
    waker: ShardWaker,
    /// Shared during a send, and exclusive while the thread ends. See [`Unread`].
    sending: Arc<RwLock<()>>,
}

impl Recipient {
    fn try_send<T>(&self, to: &Sender<T>, message: T) -> Result<(), TrySendError<T>> {
        let _sending = self.sending.read();
        to.try_send(message)
    }
}

/// Discards the messages that the shard thread has not read when it ends, so that their senders learn of the stop.
///
/// A bounded channel keeps its messages until the last sender is gone, and a task that waits for a reply holds a sender.
struct Unread<S: Storage> {
    messages: Receiver<Envelope>,
    controls: Receiver<ControlMessage<S>>,
    sending: Arc<RwLock<()>>,
}

impl<S: Storage> Unread<S> {
    fn discard(self) {
        let exclusive = self.sending.write();
        let messages: Vec<_> = self.messages.try_iter().collect();
        let controls: Vec<_> = self.controls.try_iter().collect();
        drop(self.messages);
        drop(self.controls);
        drop(exclusive);
        // Dropping a message may send another, so it needs the lock to be free.
        drop(messages);
        drop(controls);
    }
}

impl<S: Storage> Clone for ShardHandle<S> {
    fn clone(&self) -> Self {
        Self {
            inbox: self.inbox.clone(),
            controls: self.controls.clone(),
            thread: self.thread.clone(),
            tokens: self.tokens.clone(),
            pushes: self.pushes.clone(),
            waiters: self.waiters.clone(),
            slice_turn: self.slice_turn.clone(),
        }
    }
}

/// The shard has stopped and will acknowledge nothing more.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the broker has stopped")]
pub struct Stopped;

impl<S: Storage> ShardHandle<S> {
    /// Sends a message to the inbox.
    ///
    /// If there is space, the message is sent during this call, before the future is polled. Otherwise the future waits
    /// for space, and dropping it sends nothing.
    pub fn send(&self, message: Envelope) -> impl Future<Output = Result<(), Stopped>> {
        send(&self.inbox, &self.thread, message, ShardWaker::wake_after_ready_tasks)
    }

    /// Sends a control message like [`Self::send`], but wakes the shard at once, because it shares no commit with others.
    pub fn control(&self, message: ControlMessage<S>) -> impl Future<Output = Result<(), Stopped>> {
        send(&self.controls, &self.thread, message, ShardWaker::wake_now)
    }

    /// Sends an input, with the same semantics as [`Self::send`].
    pub fn input(&self, input: Input<Option<Permit>>) -> impl Future<Output = Result<(), Stopped>> {
        self.send(Envelope::Input(input))
    }

    /// Queues an input without waking the shard, which handles it within a second. Falls back to [`Self::send`] if the
    /// inbox is full.
    pub fn defer(&self, input: Input<Option<Permit>>) -> impl Future<Output = Result<(), Stopped>> {
        let left = self.thread.try_send(&self.inbox, Envelope::Input(input));
        let sending = left.err().map(|message| self.send(message.into_inner()));
        async move {
            match sending {
                Some(sending) => sending.await,
                None => Ok(()),
            }
        }
    }

    /// Returns the copy of the API tokens that the shard thread keeps current.
    pub fn tokens(&self) -> &TokenTable {
        &self.tokens
    }

    /// Returns the copy of the push subscriptions that the shard thread keeps current.
    pub fn push_subscriptions(&self) -> watch::Receiver<PushList> {
        self.pushes.clone()
    }

    /// Returns the requests that the shard thread wakes when their messages arrive or are finished.
    pub(crate) fn waiters(&self) -> &Waiters {
        &self.waiters
    }

    /// Runs `query` on the shard thread between rounds and returns its result.
    pub async fn inspect<T: Send + 'static>(
        &self,
        query: impl FnOnce(&mut dyn ShardView) -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        let (reply, response) = oneshot::channel();
        let query = Box::new(move |shard: &mut dyn ShardView| {
            let result = query(shard);
            if shard.queue().table_fault().is_none() {
                // The caller may have been cancelled.
                let _ = reply.send(result);
            }
        });
        self.control(ControlMessage::Inspect(query)).await?;
        response.await.map_err(|_| Stopped)
    }

    /// Like [`Self::inspect`], for one slice of a long query. A round runs only one of those, however many clients ask.
    pub async fn inspect_slice<T: Send + 'static>(
        &self,
        query: impl FnOnce(&mut dyn ShardView) -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        let _turn = self.slice_turn.lock().await;
        self.inspect(query).await
    }
}

/// Sends at once if possible, and otherwise returns a future that retries.
///
/// Only the retry path stores the message, in a box. An `async fn` would reserve space for it in every caller's future,
/// and there can be thousands of idle streams.
fn send<T>(
    to: &Sender<T>,
    thread: &Recipient,
    message: T,
    wake: fn(&ShardWaker),
) -> impl Future<Output = Result<(), Stopped>> {
    let sent = match try_send_and_wake(to, thread, message, wake) {
        Ok(()) => Ok(None),
        Err(TrySendError::Disconnected(_)) => Err(Stopped),
        Err(TrySendError::Full(message)) => Ok(Some(Box::pin(send_later(to, thread, message)))),
    };
    async move {
        match sent? {
            Some(waiting) => waiting.await,
            None => Ok(()),
        }
    }
}

async fn send_later<T>(to: &Sender<T>, thread: &Recipient, mut message: T) -> Result<(), Stopped> {
    loop {
        tokio::time::sleep(INBOX_RETRY).await;
        match try_send_and_wake(to, thread, message, ShardWaker::wake_now) {
            Ok(()) => return Ok(()),
            Err(TrySendError::Disconnected(_)) => return Err(Stopped),
            Err(TrySendError::Full(unsent)) => message = unsent,
        }
    }
}

/// Tries to send, and wakes the shard thread even if the channel is full. The thread may be parked while its inbox is
/// full of deferred inputs.
fn try_send_and_wake<T>(
    to: &Sender<T>,
    recipient: &Recipient,
    message: T,
    wake: fn(&ShardWaker),
) -> Result<(), TrySendError<T>> {
    let sent = recipient.try_send(to, message);
    wake(&recipient.waker);
    sent
}

/// The shard thread and its maintenance thread.
pub struct ShardThread<S: Storage> {
    pub handle: ShardHandle<S>,
    /// Becomes `Some` when the shard has stopped with a fatal error.
    pub failed: watch::Receiver<Option<Arc<Fatal>>>,
    /// Kept current only in a cluster.
    pub replica_status: SharedStatus,
    pub time: RoundTime,
    shard: std::thread::JoinHandle<()>,
    maintenance: std::thread::JoinHandle<()>,
}

impl<S: Storage> ShardThread<S> {
    /// Spawns both threads.
    pub fn start<C: Clock>(
        shard: Shard<S, C>,
        cache: Arc<Cache>,
        metrics: Arc<BrokerMetrics>,
    ) -> std::io::Result<Self> {
        let (inbox, messages) = bounded(INBOX_MAX);
        let (controls, control_receiver) = bounded(CONTROL_MESSAGES_MAX);
        let (work_items, work_receiver) = bounded::<WorkItem<S>>(WORK_ITEMS_MAX);
        let (report_failure, failed) = watch::channel(None);
        let sending = Arc::<RwLock<()>>::default();
        let unread = Unread {
            messages: messages.clone(),
            controls: control_receiver.clone(),
            sending: sending.clone(),
        };
        let router = Router::new(cache, metrics, work_items);
        let mut event_loop = EventLoop::new(shard, messages, control_receiver, router);
        event_loop.copy_tokens();
        event_loop.pushes.update(event_loop.shard.queue());
        let pushes = event_loop.pushes.subscribe();
        let waiters = event_loop.waiters.clone();
        let tokens = event_loop.tokens.table.clone();
        let time = event_loop.time.clone();
        time.set(event_loop.shard.now());
        let replica_status = event_loop.replica.status.clone();
        let shard = std::thread::Builder::new().name("millpond-shard".to_owned()).spawn(move || {
            match event_loop.run() {
                Ok(stopped) => event_loop.close(stopped),
                Err(fatal) => {
                    tracing::error!(%fatal, "the broker is stopping after a fatal error; unacknowledged writes may or may not be stored");
                    report_failure.send_replace(Some(Arc::new(fatal)));
                    drop(event_loop);
                }
            }
            unread.discard();
        })?;
        let handle = ShardHandle {
            inbox,
            controls,
            thread: Recipient { waker: ShardWaker::new(shard.thread().clone()), sending },
            tokens,
            pushes,
            waiters,
            slice_turn: Arc::default(),
        };
        // Do not clone the whole handle: the shard exits when the last sender to its inbox is dropped.
        let done = handle.controls.clone();
        let thread = shard.thread().clone();
        let maintenance =
            std::thread::Builder::new().name("millpond-maint".to_owned()).spawn(move || {
                for work in work_receiver {
                    if done.send(ControlMessage::WorkDone(Box::new(work.run()))).is_err() {
                        return;
                    }
                    thread.unpark();
                }
            })?;
        Ok(Self { handle, failed, replica_status, time, shard, maintenance })
    }

    /// Commits the open group, seals the log and joins both threads. If the shard does not respond in time, the threads
    /// are detached instead.
    pub async fn stop(self) -> Result<[u8; ANCHOR_BYTES], StopError> {
        let (reply, response) = oneshot::channel();
        let handle = self.handle;
        let stopped = async {
            handle.control(ControlMessage::Stop(reply)).await?;
            response.await.map_err(|_| Stopped)
        };
        let result = match timeout(STOP_TIMEOUT, stopped).await {
            Ok(Ok(result)) => result.map_err(StopError::Fatal),
            Ok(Err(Stopped)) => Err(StopError::Gone),
            Err(_) => return Err(StopError::Late),
        };
        drop(handle);
        let join = move || {
            // A thread that panicked has already reported it.
            let _ = self.shard.join();
            let _ = self.maintenance.join();
        };
        let _ = tokio::task::spawn_blocking(join).await;
        result
    }
}

/// The reason a shard did not stop cleanly.
#[derive(Debug)]
pub enum StopError {
    Fatal(Fatal),
    /// The shard had already stopped.
    Gone,
    /// The shard did not respond in time, most likely because the disk hangs.
    Late,
}

pub(super) struct EventLoop<S: Storage, C: Clock> {
    pub shard: Shard<S, C>,
    pub messages: Receiver<Envelope>,
    pub controls: Receiver<ControlMessage<S>>,
    pub router: Router<S>,
    /// Messages received from the inbox but not yet handled.
    pub received: VecDeque<Envelope>,
    pub out: Outbox<S>,
    /// Set once a stop has been requested.
    pub stop: Option<StopReply>,
    pub replica: ReplicaWork<S>,
    pub tokens: TokenMirror,
    pushes: PushMirror,
    waiters: Waiters,
    time: RoundTime,
    writers: Writers<S>,
    /// `None` unless spans are exported.
    pub recorder: Option<Box<Recorder>>,
}

pub(super) type StopReply = oneshot::Sender<Result<[u8; ANCHOR_BYTES], Fatal>>;

impl<S: Storage, C: Clock> EventLoop<S, C> {
    fn new(
        shard: Shard<S, C>,
        messages: Receiver<Envelope>,
        controls: Receiver<ControlMessage<S>>,
        router: Router<S>,
    ) -> Self {
        Self {
            shard,
            messages,
            controls,
            router,
            received: VecDeque::with_capacity(RECEIVE_BATCH_MAX),
            out: Outbox::default(),
            stop: None,
            replica: ReplicaWork::default(),
            tokens: TokenMirror::default(),
            pushes: PushMirror::default(),
            waiters: Waiters::default(),
            time: RoundTime::default(),
            writers: Writers::default(),
            recorder: None,
        }
    }

    /// Runs rounds until a stop is requested or every handle is dropped.
    fn run(&mut self) -> Result<Option<StopReply>, Fatal> {
        if self.shard.member_state().is_some() {
            return self.run_replica();
        }
        self.shard.set_overlap(Overlap::WhenSlow);
        // Time has passed since the shard was opened, and must not count against consumers.
        self.shard.detect_stall();
        loop {
            // 1. Sleep until there is input or a timer is due. Then apply the entries in flight that have become durable,
            //    and handle control messages.
            if !self.wait() {
                return Ok(None);
            }
            self.shard.detect_stall();
            while let Some(written) = self.writers.try_next() {
                self.finish_write(written)?;
            }
            self.drain_control()?;
            // 2. Turn waiting input into records in the open group.
            self.drain_inbox();
            if self.stop.is_some() && (self.is_idle() || !self.shard.accepts_input()) {
                return Ok(self.stop.take());
            }
            // 3. Send deliveries for new credit, and responses that need no commit, before blocking on the disk.
            self.shard.dispatch_before_commit(&mut self.out);
            self.flush();
            // 4. Write and sync the group, apply it, and send its acknowledgements. If commits overlap, only begin the write.
            if self.shard.must_wait_for_writes() {
                self.await_writes()?;
                if !self.shard.is_group_full() {
                    // The input that has arrived meanwhile joins the group.
                    continue;
                }
            }
            self.shard.commit_group_if_due(&mut self.out)?;
            for job in self.out.writes.drain(..) {
                self.writers.start(job);
            }
            if !self.out.commits.is_empty() && !self.messages.is_empty() {
                self.shard.note_waiting_input();
            }
            self.flush_commits();
            // 5. Deliver the messages that the commit made available, and plan maintenance. The records that this adds
            //    go into the next group.
            self.shard.dispatch_in_round(&mut self.out);
            self.shard.plan_maintenance(&mut self.out)?;
            self.flush();
            // 6. If the last commit is still the end of the log after a while, confirm it.
            self.shard.confirm_if_due()?;
        }
    }

    /// Blocks until no write is in flight, and applies the entries as they become durable.
    fn await_writes(&mut self) -> Result<(), Fatal> {
        while let Some(written) = self.writers.wait_for_next() {
            self.finish_write(written)?;
        }
        Ok(())
    }

    /// Passes on the result of a write, and sends the responses of each entry that it has made durable.
    fn finish_write(&mut self, written: Written<S>) -> Result<(), Fatal> {
        self.shard.write_done(written.done, written.took_us)?;
        while self.shard.apply_next_durable(&mut self.out)? {
            self.flush_commits();
        }
        Ok(())
    }

    /// Like [`Self::flush`], and records the syncs of the commits among the outputs.
    fn flush_commits(&mut self) {
        for commit in &self.out.commits {
            let took = Duration::from_micros(commit.sync_us);
            self.router.observe_sync(commit.bytes, took);
        }
        self.flush();
    }

    /// Sends the shard's outputs. The copies of the tokens, the push subscriptions and the time are updated first, so that
    /// they are never behind a response.
    pub(super) fn flush(&mut self) {
        // The outputs may lack rows that could not be read. The shard stops in this round.
        if self.shard.queue().table_fault().is_some() {
            return;
        }
        self.copy_tokens();
        self.pushes.update(self.shard.queue());
        self.time.set(self.shard.now());
        if let Some(recorder) = &mut self.recorder {
            recorder.observe(self.shard.round(&self.out));
        }
        self.waiters.wake(self.shard.round(&self.out));
        self.router.flush(&mut self.out);
    }

    /// Replaces the copy of the tokens if one has changed or expired.
    pub(super) fn copy_tokens(&mut self) {
        let changes = self.shard.queue().token_changes();
        if !self.tokens.is_current(changes, || self.shard.now()) {
            let now = self.shard.now();
            let expired = self.tokens.copy(self.shard.queue(), now);
            self.out.revoked.extend(expired);
        }
    }

    /// Returns the time until the shard has work or a token expires.
    pub(super) fn sleep_time(&mut self) -> Duration {
        let expiry_us = self.tokens.wait_us(|| self.shard.now());
        let work_us = self.shard.wait_us();
        Duration::from_micros(expiry_us.map_or(work_us, |us| us.min(work_us)))
    }

    /// Parks until a message arrives or the shard has work. Returns false if every sender has been dropped.
    fn wait(&mut self) -> bool {
        if !self.shard.accepts_input() {
            std::thread::sleep(self.sleep_time());
            return true;
        }
        if !self.is_idle() {
            return true;
        }
        let until = Instant::now() + self.sleep_time();
        while self.is_idle() {
            match self.messages.try_recv() {
                Ok(message) => self.received.push_back(message),
                Err(TryRecvError::Disconnected) => return false,
                Err(TryRecvError::Empty) => {
                    let left = until.saturating_duration_since(Instant::now());
                    if left.is_zero() {
                        break;
                    }
                    // Returns immediately, with nothing to do, if the thread was unparked while it was busy.
                    std::thread::park_timeout(left);
                }
            }
        }
        true
    }

    /// Returns whether no message and no finished write is waiting.
    fn is_idle(&self) -> bool {
        self.received.is_empty()
            && self.messages.is_empty()
            && self.controls.is_empty()
            && !self.writers.has_results()
    }

    /// Handles the control messages that are waiting. One that arrives meanwhile, such as the next slice of a query, is
    /// left to the next round.
    pub(super) fn drain_control(&mut self) -> Result<(), Fatal> {
        for _ in 0..self.controls.len() {
            let Ok(message) = self.controls.try_recv() else {
                break;
            };
            match message {
                ControlMessage::WorkDone(done) => self.shard.work_done(*done)?,
                ControlMessage::SetAdmission { disk_low, no_leases } => {
                    self.shard.set_admission(disk_low, no_leases)
                }
                ControlMessage::Inspect(query) => query(&mut self.shard),
                ControlMessage::Capture(reply) => drop(reply.send(self.shard.capture())),
                ControlMessage::Replica(request) => self.replica_request(*request)?,
                ControlMessage::ReportExpiries(reporter) => self.router.report_expiries(reporter),
                ControlMessage::Trace(mut recorder) => {
                    // This turns the queue's journal on before the next record is applied.
                    recorder.observe(self.shard.round(&Outbox::default()));
                    self.recorder = Some(recorder);
                }
                ControlMessage::Drain => self.shard.drain(),
                ControlMessage::Stop(reply) => self.stop = Some(reply),
            }
        }
        Ok(())
    }

    /// Handles inbox messages until the inbox is empty, the group is full or the round's limit is reached.
    pub(super) fn drain_inbox(&mut self) {
        if !self.shard.accepts_input() {
            return;
        }
        self.receive_batch();
        for _ in 0..ROUND_MESSAGES_MAX {
            let Some(message) = self.received.pop_front() else {
                break;
            };
            self.handle(message);
            if self.shard.is_group_full() {
                return self.overtake();
            }
            if self.received.is_empty() {
                self.receive_batch();
            }
        }
    }

    pub(super) fn handle(&mut self, message: Envelope) {
        match message {
            Envelope::Input(input) => self.shard.handle_input(input, &mut self.out),
            Envelope::Ask(stream, reply, question) => {
                self.router.add_once(stream, reply);
                let shard = &mut self.shard;
                let out = &mut self.out;
                match question {
                    Question::Input(input) => shard.handle_input(input, out),
                    Question::Exchange(exchange, respond) => {
                        shard.exchange(stream, *exchange, respond, out)
                    }
                    Question::Save(save) => shard.save(stream, *save, out),
                    Question::AckAndPublish(request) => shard.ack_and_publish(stream, request, out),
                    Question::StartGroup(new) => shard.start_group(stream, &new, out),
                }
            }
            Envelope::Command(submission, reply) => {
                if let Some(reply) = reply {
                    self.router.add_once(submission.stream, reply);
                }
                self.shard.command(*submission, &mut self.out);
            }
            Envelope::Register(stream, sender) => self.router.add(stream, sender),
            Envelope::Unregister(stream) => self.router.remove(stream),
        }
    }

    /// Receives several messages at once, so that the group's buffer grows once for all of them.
    fn receive_batch(&mut self) {
        let capacity = self.shard.group_capacity_left();
        let mut bytes: usize = self.received.iter().map(Envelope::publish_bytes).sum();
        while self.received.len() < RECEIVE_BATCH_MAX
            && (bytes < capacity || self.received.is_empty())
        {
            let Ok(message) = self.messages.try_recv() else {
                break;
            };
            bytes += message.publish_bytes();
            self.received.push_back(message);
        }
        self.shard.reserve_group(bytes);
    }

    fn close(mut self, reply: Option<StopReply>) {
        let committed = self.await_writes().and_then(|()| self.shard.commit_group(&mut self.out));
        self.flush();
        let result = committed.and_then(|()| self.shard.shut_down(&mut Outbox::default()));
        if let Some(reply) = reply {
            // The caller may have timed out. The log is closed either way.
            let _ = reply.send(result);
        }
    }
}

#[cfg(test)]
mod tests;
