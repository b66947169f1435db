//! Sends a producer's batches over HTTP, one at a time. The pipeline numbers, resends and expires them as over QUIC.
//!
//! Each request starts by resuming the producer from the epoch in which it was opened. Resuming is idempotent, so all
//! batches are stored in the following epoch, until a lost response makes the producer move on to a later one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use millpond_protocol::control::{
    CloseProducer, Leaving, OpenProducer, ProducerOpened, ProducerResume, PublishRefused,
};
use millpond_protocol::frame::FrameType;
use millpond_protocol::hot::{AckRow, Publish, PublishAck};
use millpond_protocol::{ErrorCode, ProducerHandle, WireError};
use tokio::time::{Instant, sleep};

use super::core::Core;
use super::driver::{self, ProducerParams};
use super::pipeline::{PublishFrame, Verdict};
use super::stream::SolitarySlot;
use crate::client::ClientInner;
use crate::connection::http::{HttpLink, PostError};
use crate::error::Error;
use crate::limits::FINISH_TIMEOUT;
use crate::log;
use crate::transport::io;

const HANDLE: ProducerHandle = ProducerHandle(1);
/// The pause after a request that got no response.
const RETRY_MS: u32 = 250;
const RETRY: Duration = Duration::from_millis(RETRY_MS as u64);
/// A batch gets the request timeout, plus the time to upload it at this rate.
const UPLOAD_BYTES_PER_S_MIN: u64 = 16 << 10;

/// The requests of one producer.
pub struct HttpProducer {
    pub inner: Arc<ClientInner>,
    pub link: Arc<HttpLink>,
    pub params: ProducerParams,
}

impl HttpProducer {
    /// Opens or resumes the producer. Retries within the request timeout.
    pub async fn open(&self, resume: Option<ProducerResume>) -> Result<ProducerOpened, Error> {
        let deadline = Instant::now() + self.inner.shared.request_timeout;
        loop {
            let result = self.link.exchange(self.open_frame(resume), deadline).await;
            match result.map_err(PostError::into_error) {
                Err(error) if error.is_retriable() && Instant::now() + 2 * RETRY < deadline => {
                    sleep(RETRY).await
                }
                result => return Ok(result?.expect(FrameType::ProducerOpened)?.decode()?),
            }
        }
    }

    /// Runs the producer until it is closed and drained, or fails.
    pub async fn run(self, core: Arc<Core>, mut opened: ProducerOpened) {
        let shared = &self.inner.shared;
        let serving = async {
            tokio::select! {
                error = self.serve(&core, &mut opened) => return error,
                () = driver::drained(shared, &core) => {}
            }
            self.close(resume_of(&opened, &core)).await;
            Error::Closed
        };
        driver::supervise(shared, &core, Box::pin(serving)).await;
    }

    /// Keeps sending across lost responses. Returns the error that ends the producer.
    async fn serve(&self, core: &Core, opened: &mut ProducerOpened) -> Error {
        loop {
            if let Err(error) = self.send_batches(core, opened).await {
                return error;
            }
            core.lost();
            sleep(RETRY).await;
            if let Err(error) = self.reopen(core, opened).await {
                return error;
            }
        }
    }

    /// Sends batches until the producer must be reopened.
    async fn send_batches(&self, core: &Core, opened: &ProducerOpened) -> Result<(), Error> {
        let slot = SolitarySlot::begin(core, HANDLE);
        let mut credit = opened.credit;
        loop {
            let batch = slot.next_frame().await;
            let (rows, refusal) = match self.publish(resume_of(opened, core), &batch).await {
                Ok(rows) => (rows, None),
                Err(PostError::Lost(_)) => return Ok(()),
                Err(PostError::Refused(wire)) if ends_producer(wire.code) => {
                    return Err(wire.into());
                }
                Err(PostError::Refused(wire)) => (Vec::new(), Some(wire)),
                Err(PostError::Unsent(error)) if error.is_retriable() => {
                    let wire = WireError::new(ErrorCode::Busy, error.to_string());
                    (Vec::new(), Some(wire.retry_after(RETRY_MS)))
                }
                Err(PostError::Unsent(error)) => return Err(error),
            };
            // The broker counts nothing between requests, so each response returns the credit of its batch.
            credit.max_messages += u64::from(batch.count);
            credit.max_bytes += batch.messages.len() as u64;
            let acked = slot.acked(&PublishAck { credit, rows, ..PublishAck::default() });
            let verdict = acked.and_then(|()| match refusal {
                None => Ok(Verdict::Continue),
                Some(error) => slot.refused(&PublishRefused {
                    handle: HANDLE,
                    previous: batch.previous,
                    count: batch.count,
                    last_accepted: core.accepted(),
                    error,
                }),
            });
            match verdict {
                Ok(Verdict::Continue) => {}
                Ok(Verdict::Fatal(error)) => return Err(error),
                Ok(Verdict::Reopen) => return Ok(()),
                Err(what) => {
                    log::defer(move || tracing::warn!(what, "protocol violation by the broker"));
                    return Ok(());
                }
            }
        }
    }

    async fn publish(
        &self,
        resume: ProducerResume,
        batch: &PublishFrame,
    ) -> Result<Vec<AckRow>, PostError> {
        let bytes = batch.messages.len();
        let prefix = Publish::prefix(HANDLE, batch.previous, batch.count, batch.behind, bytes);
        let frames = [&self.open_frame(Some(resume))[..], &prefix, &batch.messages].concat();
        let upload = Duration::from_secs(bytes as u64 / UPLOAD_BYTES_PER_S_MIN);
        let deadline = Instant::now() + self.inner.shared.request_timeout + upload;
        let frame = self.link.exchange(frames.into(), deadline).await?;
        Ok(PublishAck::decode(&frame.expect(FrameType::PublishAck)?.body)?.rows)
    }

    /// Learns which messages are stored. Retries without a time limit.
    async fn reopen(&self, core: &Core, opened: &mut ProducerOpened) -> Result<(), Error> {
        // The first resume only reaches the epoch of the lost request, which a proxy may yet deliver. The second fences it.
        for _ in 0..2 {
            let mut resume = Some(resume_of(opened, core));
            *opened = loop {
                let waiting = core.close_batch();
                match self.open(resume).await {
                    // The broker has discarded the state. Start a new one; messages in doubt become ambiguous.
                    Err(Error::SequenceExpired) if resume.is_some() => {
                        let deadline = Instant::now() + self.inner.shared.request_timeout;
                        let Ok(is_replaced) = self.link.has_other_store(deadline).await else {
                            sleep(RETRY).await;
                            continue;
                        };
                        if is_replaced {
                            core.record_loss()?;
                        }
                        resume = None;
                    }
                    Err(error) if self.params.outlasts(&error) => {
                        core.fail_and_wait(waiting, &error).await?;
                    }
                    Err(error) if error.is_retriable() => sleep(RETRY).await,
                    result => break result?,
                }
            };
            if resume.is_none() {
                break;
            }
        }
        core.reopened(opened)
    }

    /// Lets the broker forget an anonymous producer. If this fails, the state expires later.
    async fn close(&self, resume: ProducerResume) {
        if self.params.producer_id.is_some() {
            return;
        }
        let close = CloseProducer { handle: HANDLE, leaving: Leaving::ForGood };
        let close = io::encode(FrameType::CloseProducer, &close)
            .expect("the frame is far below the size limit");
        let frames = [self.open_frame(Some(resume)), close].concat();
        let _ = self.link.exchange(frames.into(), Instant::now() + FINISH_TIMEOUT).await;
    }

    fn open_frame(&self, resume: Option<ProducerResume>) -> Bytes {
        let open = OpenProducer {
            handle: HANDLE,
            topic: self.params.topic.clone(),
            producer_id: self.params.producer_id.clone(),
            resume,
        };
        io::encode(FrameType::OpenProducer, &open)
            .expect("the lengths of the names have been checked")
    }
}

fn resume_of(opened: &ProducerOpened, core: &Core) -> ProducerResume {
    ProducerResume { producer: opened.producer, epoch: opened.epoch, last_known: core.accepted() }
}

/// Returns whether a refusal applies to every message, now and later. The pipeline handles any other.
fn ends_producer(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::Unauthorized | ErrorCode::ReadOnly)
}
