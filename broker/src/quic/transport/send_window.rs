//! The send window of one connection: memory is reserved for exactly the bytes that QUIC holds.
//!
//! ```text
//! written, not acknowledged <= base window + reservation
//! ```
//!
//! Every write is charged first and hands quinn buffers that carry their charge. Quinn drops a buffer when the peer has
//! acknowledged it, or the stream or connection has ended, and that releases the charge. An idle connection therefore
//! reserves nothing, and neither does a stream that is blocked by its peer's flow control. Quinn's own send window is
//! not used.
//!
//! Charges are dropped under quinn's connection lock, so nothing here may call quinn while `Ledger::state` is locked.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use quinn::{Connection, SendStream, WriteError};
use tokio::sync::Notify;

use super::BASE_WINDOW_BYTES;
use crate::resources::memory::WindowReservation;

/// The priority class of a write.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Traffic {
    /// Acks and other short frames. They may use a part of the window that bulk data leaves free.
    Urgent,
    /// Deliveries and pages of messages.
    Bulk,
}

pub(super) struct SendWindow {
    connection: Connection,
    /// `quic.send_window_bytes`.
    window_max: u64,
    ledger: Arc<Ledger>,
    /// Bulk writers wait for capacity in order, so that one stream cannot starve the others.
    bulk_queue: tokio::sync::Mutex<()>,
}

impl SendWindow {
    pub fn new(connection: Connection, reservation: WindowReservation, window_max: u64) -> Self {
        connection.set_send_window(u64::MAX);
        let state = State { charged: 0, reservation };
        Self {
            connection,
            window_max,
            ledger: Arc::new(Ledger { state: Mutex::new(state), released: Notify::new() }),
            bulk_queue: tokio::sync::Mutex::new(()),
        }
    }

    /// Writes all chunks, waiting for capacity as needed. If cancelled, a part of them may have been written.
    pub async fn write(
        &self,
        stream: &mut SendStream,
        chunks: &mut [Bytes],
        traffic: Traffic,
    ) -> Result<(), WriteError> {
        while chunks.iter().any(|chunk| !chunk.is_empty()) {
            if !poll_fn(|context| self.poll_write(context, stream, chunks, traffic)).await? {
                Box::pin(self.wait_for_capacity(total_bytes(chunks), traffic)).await?;
            }
        }
        Ok(())
    }

    /// Writes a prefix of `chunks` and removes it from them. Returns false if the window is full.
    fn poll_write(
        &self,
        context: &mut Context<'_>,
        stream: &mut SendStream,
        chunks: &mut [Bytes],
        traffic: Traffic,
    ) -> Poll<Result<bool, WriteError>> {
        let Some(charge) = self.try_charge(total_bytes(chunks), traffic) else {
            return Poll::Ready(Ok(false));
        };
        let charge = Arc::new(charge);
        let mut charged = attach(&charge, chunks);
        // If the peer's flow control blocks the write, returning drops the charge.
        let written = ready!(pin!(stream.write_chunks(&mut charged)).poll(context))?.bytes;
        charge.reduce_to(written as u64);
        let mut left = written;
        for chunk in chunks {
            let taken = left.min(chunk.len());
            chunk.advance(taken);
            left -= taken;
        }
        Poll::Ready(Ok(true))
    }

    /// Waits until a charge would succeed. A full window has charges outstanding, so a release always follows.
    async fn wait_for_capacity(&self, bytes: u64, traffic: Traffic) -> Result<(), WriteError> {
        let waiting = async {
            let _first_in_queue = match traffic {
                Traffic::Bulk => Some(self.bulk_queue.lock().await),
                Traffic::Urgent => None,
            };
            loop {
                let released = self.ledger.released.notified();
                let window_max = self.window_max(bytes, traffic);
                let grant = self.ledger.state.lock().grant(bytes, window_max, traffic);
                if grant.is_some() {
                    return;
                }
                released.await;
            }
        };
        tokio::select! {
            biased;
            () = waiting => Ok(()),
            error = self.connection.closed() => Err(WriteError::ConnectionLost(error)),
        }
    }

    /// Charges up to `bytes` to the window. Returns `None` if it is full.
    fn try_charge(&self, bytes: u64, traffic: Traffic) -> Option<Charge> {
        let window_max = self.window_max(bytes, traffic);
        let mut state = self.ledger.state.lock();
        let (granted, charged) = loop {
            let granted = state.grant(bytes, window_max, traffic)?;
            let charged = state.charged + granted + WRITE_OVERHEAD_BYTES;
            let needed = charged.saturating_sub(BASE_WINDOW_BYTES);
            if state.reservation.grow_to(needed) >= needed {
                break (granted, charged);
            }
            // Another connection reserved memory in between, so the fair share is smaller now.
            let needed = state.charged.saturating_sub(BASE_WINDOW_BYTES);
            state.reservation.shrink_to(needed);
        };
        state.charged = charged;
        Some(Charge { ledger: Arc::clone(&self.ledger), payload: AtomicU64::new(granted) })
    }

    /// Returns the largest useful window. Bulk data beyond twice the congestion window would only wait in memory, so a
    /// connection on a slow path stays small.
    fn window_max(&self, bytes: u64, traffic: Traffic) -> u64 {
        if traffic == Traffic::Urgent {
            return self.window_max;
        }
        let is_small = self.ledger.state.lock().charged + bytes <= BULK_WINDOW_BYTES_MIN / 4;
        let in_flight_max = if is_small { 0 } else { self.connection.stats().path.cwnd };
        (BULK_WINDOW_BYTES_MIN + 2 * in_flight_max).min(self.window_max)
    }
}

/// The accounts of one connection. Quinn's buffers refer to it, so it must not refer to the connection.
struct Ledger {
    state: Mutex<State>,
    released: Notify,
}

impl Ledger {
    fn release(&self, bytes: u64) {
        let mut state = self.state.lock();
        state.charged -= bytes;
        let needed = state.charged.saturating_sub(BASE_WINDOW_BYTES);
        state.reservation.shrink_to(needed);
        drop(state);
        self.released.notify_waiters();
    }
}

struct State {
    charged: u64,
    reservation: WindowReservation,
}

impl State {
    /// Returns how many of `bytes` may be written now, or `None` if that is too little to be worth a write.
    fn grant(&self, bytes: u64, window_max: u64, traffic: Traffic) -> Option<u64> {
        let fair = BASE_WINDOW_BYTES + self.reservation.fair_share();
        let window = fair.min(window_max);
        let usable = match traffic {
            Traffic::Urgent => window,
            Traffic::Bulk => window - URGENT_BYTES.min(window / 8),
        };
        let free = usable.saturating_sub(self.charged + WRITE_OVERHEAD_BYTES);
        if free < bytes && fair < window_max {
            self.reservation.report_limited();
        }
        // A charge is released as a whole. Several must fit, or the connection would stop and wait for each.
        let granted = bytes.min(free).min((window / 4).max(BASE_WINDOW_BYTES));
        (granted >= bytes.min(window / 8)).then_some(granted)
    }
}

/// The bytes of one write, released when quinn has dropped all of its chunks.
struct Charge {
    ledger: Arc<Ledger>,
    payload: AtomicU64,
}

impl Charge {
    /// Releases the part that quinn did not accept.
    fn reduce_to(&self, payload: u64) {
        let unused = self.payload.swap(payload, Ordering::Relaxed) - payload;
        if unused > 0 {
            self.ledger.release(unused);
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let bytes = *self.payload.get_mut() + WRITE_OVERHEAD_BYTES;
        self.ledger.release(bytes);
    }
}

struct ChargedChunk {
    bytes: Bytes,
    _charge: Arc<Charge>,
}

impl AsRef<[u8]> for ChargedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns the prefix of `chunks` that `charge` covers, as buffers that keep the charge alive. Copies no payload.
fn attach(charge: &Arc<Charge>, chunks: &[Bytes]) -> Vec<Bytes> {
    let mut left = charge.payload.load(Ordering::Relaxed) as usize;
    let covered = chunks.iter().filter_map(|chunk| {
        let length = left.min(chunk.len());
        left -= length;
        (length > 0).then(|| {
            Bytes::from_owner(ChargedChunk {
                bytes: chunk.slice(..length),
                _charge: Arc::clone(charge),
            })
        })
    });
    covered.collect()
}

fn total_bytes(chunks: &[Bytes]) -> u64 {
    chunks.iter().map(|chunk| chunk.len() as u64).sum()
}

/// The part of the window that bulk data leaves to urgent frames: a few thousand acks.
const URGENT_BYTES: u64 = 32 << 10;
/// Bulk data that may be buffered however small the congestion window is: one full deliver frame.
const BULK_WINDOW_BYTES_MIN: u64 = 256 << 10;
/// The bookkeeping of one write, here and in quinn.
const WRITE_OVERHEAD_BYTES: u64 = 192;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::runtime::Runtime;
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::config::Config;
    use crate::quic::transport::tests::{connected, runtime};
    use crate::resources::memory::WindowPool;

    const POOL: u64 = 32 << 20;
    const PATIENCE: Duration = Duration::from_secs(20);

    /// A window whose peer runs on `there`, and so acknowledges nothing unless that runtime is driven.
    struct Rig {
        window: SendWindow,
        pool: Arc<WindowPool>,
        ends: [(quinn::Endpoint, Connection); 2],
    }

    impl Rig {
        fn new(here: &Runtime, there: &Runtime) -> Self {
            let data = tempfile::tempdir().unwrap();
            let config = Config { data: data.path().to_path_buf(), ..Config::default() };
            let ends = connected(&config, here, there);
            let pool = WindowPool::new(POOL);
            let window = SendWindow::new(ends[0].1.clone(), pool.reservation(), 8 << 20);
            Self { window, pool, ends }
        }

        /// Writes until the window is full, and returns how many of `bytes` it took.
        async fn offer(&self, bytes: usize, traffic: Traffic) -> usize {
            let mut stream = self.ends[0].1.open_uni().await.unwrap();
            let mut chunks = [Bytes::from(vec![0; bytes])];
            let writing = self.window.write(&mut stream, &mut chunks, traffic);
            let _ = timeout(Duration::ZERO, writing).await;
            bytes - chunks[0].len()
        }
    }

    #[test]
    fn a_response_is_written_although_deliveries_fill_the_window() {
        let here = runtime();
        let there = runtime();
        let rig = Rig::new(&here, &there);
        here.block_on(async {
            let taken = rig.offer(4 << 20, Traffic::Bulk).await;
            assert!((200 << 10..1 << 20).contains(&taken), "{taken}");
            assert_eq!(rig.offer(64 << 10, Traffic::Bulk).await, 0);
            // As much as the acks to a thousand producers.
            assert_eq!(rig.offer(128 << 10, Traffic::Urgent).await, 128 << 10);
        });
    }

    #[test]
    fn a_window_that_started_in_an_empty_pool_grows_once_memory_is_free() {
        let here = runtime();
        let there = runtime();
        let rig = Rig::new(&here, &there);
        let mut crowd: Vec<_> = (0..200).map(|_| rig.pool.reservation()).collect();
        for other in &mut crowd {
            other.grow_to(u64::MAX);
        }
        here.block_on(async {
            let taken = rig.offer(1 << 20, Traffic::Bulk).await;
            assert!((1..BASE_WINDOW_BYTES as usize).contains(&taken), "{taken}");
            assert!(rig.pool.shortages() > 0);
            assert_eq!(rig.offer(4, Traffic::Urgent).await, 4);
            drop(crowd);
            assert!(rig.offer(1 << 20, Traffic::Bulk).await > 200 << 10);
        });
    }

    #[test]
    fn memory_is_reserved_exactly_until_the_peer_acknowledges() {
        let runtime = runtime();
        let rig = Rig::new(&runtime, &runtime);
        runtime.block_on(async {
            assert_eq!(rig.offer(100_000, Traffic::Bulk).await, 100_000);
            let reserved = rig.pool.reserved() + BASE_WINDOW_BYTES;
            assert!((100_000..101_000).contains(&reserved), "{reserved}");
            let released = async {
                while rig.pool.reserved() > 0 {
                    sleep(Duration::from_millis(1)).await;
                }
            };
            timeout(PATIENCE, released).await.unwrap();
        });
    }

    #[test]
    fn a_writer_that_waits_for_capacity_fails_when_the_connection_closes() {
        let here = runtime();
        let there = runtime();
        let rig = Rig::new(&here, &there);
        here.block_on(async {
            let connection = &rig.ends[0].1;
            let mut stream = connection.open_uni().await.unwrap();
            let mut chunks = [Bytes::from(vec![0; 4 << 20])];
            let writing = rig.window.write(&mut stream, &mut chunks, Traffic::Bulk);
            let closing = async { connection.close(0u32.into(), b"") };
            let (written, ()) = tokio::join!(biased; timeout(PATIENCE, writing), closing);
            assert!(written.unwrap().is_err());
        });
    }
}
