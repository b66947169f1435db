//! The background task of a producer. It keeps the producer registered on a publish stream, registers it again after a
//! failure, and enforces the send timeout. The stream's own task does the reading and writing.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use millpond_protocol::control::{OpenProducer, ProducerOpened, ProducerResume};
use millpond_protocol::{ErrorCode, ProducerHandle};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::core::Core;
use super::stream::{PublishStreams, Registration, RegistrationEnd};
use crate::backoff::{RetryBackoff, random};
use crate::client::ClientInner;
use crate::connection::Link;
use crate::connection::opening;
use crate::connection::reopening::{Reopening, StreamFate};
use crate::connection::supervisor::Shared;
use crate::error::Error;
use crate::limits::RECONNECT_MAX;
use crate::log;

/// A producer that is open on a publish stream.
pub struct OpenedProducer {
    link: Arc<Link>,
    using: TaskTrackerToken,
    registration: Registration,
    pub opened: ProducerOpened,
}

impl OpenedProducer {
    /// Connects the producer's core to the stream.
    pub fn begin(&mut self, core: &Arc<Core>) {
        self.registration.attach(Arc::clone(core));
        core.record_opening(self.opened.topic);
        core.begin(self.registration.slot());
    }
}

/// The parameters with which a producer is opened and reopened.
#[derive(Clone)]
pub struct ProducerParams {
    pub topic: String,
    pub producer_id: Option<String>,
    /// True if the owner opens a new producer after a refusal, and perhaps creates the topic first.
    pub is_replaced_by_owner: bool,
}

impl ProducerParams {
    /// Returns true if this refusal to reopen fails only the waiting messages. The next message then asks again.
    pub fn outlasts(&self, error: &Error) -> bool {
        let may_end =
            matches!(error.code(), Some(ErrorCode::UnknownTopic | ErrorCode::Unauthorized));
        may_end && !self.is_replaced_by_owner
    }
}

/// Opens a producer. Retries until the deadline while the broker is busy.
///
/// If the response is lost, the request is repeated unchanged, which is idempotent; see `OpenProducer::resume`.
pub async fn open(
    shared: &Shared,
    params: &ProducerParams,
    resume: Option<ProducerResume>,
    deadline: Instant,
) -> Result<OpenedProducer, Error> {
    let mut backoff = RetryBackoff::default();
    loop {
        let link = shared.link(deadline).await?;
        let request = OpenProducer {
            // The stream assigns the real handle.
            handle: ProducerHandle(0),
            topic: params.topic.clone(),
            producer_id: params.producer_id.clone(),
            resume,
        };
        let once = PublishStreams::of(&link).open(shared, &link.connection, request);
        let response =
            opening::attempt(shared, &link, once, "opening the producer", deadline).await;
        let end = match response? {
            Ok((registration, opened)) => {
                return Ok(OpenedProducer {
                    using: link.users.token(),
                    link,
                    registration,
                    opened,
                });
            }
            Err(end) => end,
        };
        opening::wait(end, &link, &mut backoff, deadline).await?;
    }
}

/// Runs a producer until it is closed and drained, or fails. Until then, `_client` keeps the connection open.
pub async fn run(
    shared: Arc<Shared>,
    _client: Option<Arc<ClientInner>>,
    core: Arc<Core>,
    params: ProducerParams,
    first: OpenedProducer,
) {
    let shared = &*shared;
    supervise(shared, &core, pin!(serve(shared, &core, &params, first))).await;
}

/// Enforces the send timeout while `serving` runs, and then ends the producer.
pub async fn supervise(shared: &Shared, core: &Core, serving: impl Future<Output = Error> + Unpin) {
    let tick =
        (core.send_timeout() / 20).clamp(Duration::from_millis(5), Duration::from_millis(500));
    let ended = tokio::select! {
        ended = serving => ended,
        broken = expire(shared, core, tick) => broken,
        () = shared.closed.cancelled() => Error::Closed,
    };
    core.end(&ended);
}

/// Keeps the producer open across stream failures. Returns the error that ends it, which is `Closed` after a clean
/// shutdown.
async fn serve(
    shared: &Shared,
    core: &Arc<Core>,
    params: &ProducerParams,
    first: OpenedProducer,
) -> Error {
    let mut stream = first;
    let mut reopening = Reopening::default();
    loop {
        let link = Arc::clone(&stream.link);
        let resume = ProducerResume {
            producer: stream.opened.producer,
            epoch: stream.opened.epoch,
            last_known: stream.opened.last_sequence,
        };
        let accepted = core.accepted();
        let started = Instant::now();
        let lost = match serve_stream(shared, core, stream).await {
            None => return Error::Closed,
            Some(RegistrationEnd::Fatal(error)) => return error,
            Some(lost) => lost,
        };
        core.lost();
        // An idle producer counts as having made progress if its stream lasted long enough.
        let made_progress = core.accepted() > accepted || started.elapsed() > RECONNECT_MAX;
        let mut fate = StreamFate::of(&link, made_progress);
        if let RegistrationEnd::Busy = lost {
            fate = fate.temporary();
        }
        let store_id = link.welcome.store_id;
        drop(link);
        match reopening.after(fate, random()) {
            Ok(wait) => sleep(wait).await,
            Err(error) => return error,
        }
        let reopened = tokio::select! {
            reopened = reopen(shared, core, params, resume, store_id) => reopened,
            // The producer is closed and has nothing left to send.
            () = drained(shared, core) => return Error::Closed,
        };
        stream = match reopened {
            Ok(stream) => stream,
            Err(error) => return error,
        };
        if let Err(error) = core.reopened(&stream.opened) {
            return error;
        }
        stream.begin(core);
    }
}

/// Reopens the producer, which was last open on the store with this ID. Retries without a time limit.
async fn reopen(
    shared: &Shared,
    core: &Core,
    params: &ProducerParams,
    resume: ProducerResume,
    store_id: [u8; 16],
) -> Result<OpenedProducer, Error> {
    let mut resume =
        Some(ProducerResume { last_known: core.accepted().max(resume.last_known), ..resume });
    loop {
        if core.is_finished() {
            return Err(Error::Closed);
        }
        let deadline = Instant::now() + shared.request_timeout;
        let waiting = core.close_batch();
        match open(shared, params, resume, deadline).await {
            Ok(stream) => return Ok(stream),
            // The broker has discarded the deduplication state. Start a new one; messages in doubt become ambiguous.
            Err(Error::SequenceExpired) if resume.is_some() => {
                if let Ok(link) = shared.link(deadline).await {
                    if link.welcome.store_id != store_id {
                        core.record_loss()?;
                    }
                    resume = None;
                }
            }
            Err(error) if params.outlasts(&error) => core.fail_and_wait(waiting, &error).await?,
            Err(error) if error.is_retriable() => {
                let topic = params.topic.clone();
                log::defer(
                    move || tracing::debug!(topic, %error, "cannot reopen the producer yet; retrying"),
                );
                sleep(RetryBackoff::default().next(random())).await;
            }
            Err(Error::Tls(_) | Error::Version(_)) => {
                sleep(RECONNECT_MAX).await;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Waits until the registration is lost, and returns why. Returns `None` once the producer is closed and drained.
async fn serve_stream(
    shared: &Shared,
    core: &Arc<Core>,
    stream: OpenedProducer,
) -> Option<RegistrationEnd> {
    let OpenedProducer { link, using: _using, mut registration, .. } = stream;
    tokio::select! {
        lost = registration.lost() => return Some(lost),
        () = leave_on_broker_shutdown(core, &link) => return Some(RegistrationEnd::Reopen),
        () = drained(shared, core) => {}
    }
    registration.finish().await;
    None
}

/// Waits for the broker to announce its shutdown. Then stops sending, and completes once no frame is in flight.
async fn leave_on_broker_shutdown(core: &Core, link: &Link) {
    link.leaving.cancelled().await;
    core.pause();
    core.wait_for_in_flight().await;
}

/// Completes once the producer is closed and every message has its result.
pub async fn drained(shared: &Shared, core: &Core) {
    let flushing = async {
        shared.flushing.cancelled().await;
        core.close();
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = flushing => {}
        () = core.finished() => {}
    }
}

/// Periodically fails the messages that have exceeded the send timeout. Returns if that ends the producer.
async fn expire(shared: &Shared, core: &Core, tick: Duration) -> Error {
    let mut ticks = interval(tick);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if let Err(error) = core.expire(shared.progress.last().map(Instant::into_std)) {
            return error;
        }
    }
}
