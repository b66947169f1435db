//! The flow-control windows of one authenticated connection. All reads and writes of its streams pass through here.
//!
//! While the peer holds more than the base credit, a task shrinks the receive window of a connection that has gone
//! quiet. If the pool is crowded it also reclaims the credit left over: it asks the client for padding
//! ([`millpond_protocol::padding`]), or asks an idle client that cannot pad to reconnect.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use millpond_protocol::padding;
use parking_lot::Mutex;
use quinn::{Connection, RecvStream, SendStream, WriteError};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::receive_window::ReceiveWindow;
use super::send_window::{SendWindow, Traffic};
use crate::config::QuicConfig;
use crate::resources::memory::{MemoryBudget, WindowPool};

/// The send and receive windows of one connection, sized by need within the memory budget.
pub struct Windows {
    connection: Connection,
    send: SendWindow,
    /// Locked across each read, so that quinn and this account see reads and resizes in the same order.
    receive: Mutex<ReceiveWindow>,
    receive_pool: Arc<WindowPool>,
    consumers: AtomicU32,
    /// Whether the task in `monitor` runs. Changed only while `receive` is locked.
    is_monitored: AtomicBool,
    widened: Notify,
    reconnect: Notify,
}

impl Windows {
    /// Takes over the connection's flow control: from now on every write must use these windows.
    #[must_use]
    pub fn new(connection: Connection, memory: MemoryBudget, quic: &QuicConfig) -> Self {
        let send_bytes = u64::from(quic.send_window_bytes);
        let stream_bytes = u64::from(quic.stream_window_bytes);
        let send = memory.send_pool();
        let receive = memory.receive_pool();
        let window = ReceiveWindow::new(receive.reservation(), stream_bytes, Instant::now());
        Self {
            send: SendWindow::new(connection.clone(), send.reservation(), send_bytes),
            connection,
            receive: Mutex::new(window),
            receive_pool: Arc::clone(receive),
            consumers: AtomicU32::new(0),
            is_monitored: AtomicBool::new(false),
            widened: Notify::new(),
            reconnect: Notify::new(),
        }
    }

    /// Counts a publish stream, which raises the limit of the receive window.
    pub fn add_producer(&self) {
        self.receive.lock().publish_streams += 1;
    }

    pub fn remove_producer(&self) {
        self.receive.lock().publish_streams -= 1;
    }

    /// Counts a consumer. A connection that has one is never asked to reconnect.
    pub fn add_consumer(&self) {
        self.consumers.fetch_add(1, Ordering::Relaxed);
    }

    pub fn remove_consumer(&self) {
        self.consumers.fetch_sub(1, Ordering::Relaxed);
    }

    /// Writes all chunks within the send window. If cancelled, a part of them may have been written.
    pub(crate) fn write(
        &self,
        stream: &mut SendStream,
        chunks: &mut [Bytes],
        traffic: Traffic,
    ) -> impl Future<Output = Result<(), WriteError>> {
        self.send.write(stream, chunks, traffic)
    }

    /// Runs one read of a stream, which returns its number of bytes, and accounts for them.
    pub(crate) fn read<E>(
        self: &Arc<Self>,
        mut reading: Pin<&mut impl Future<Output = Result<usize, E>>>,
    ) -> impl Future<Output = Result<usize, E>> {
        poll_fn(move |context| {
            let mut window = self.receive.lock();
            let bytes = ready!(reading.as_mut().poll(context))?;
            self.resize(&mut window, |window| {
                window.on_read(&self.connection, bytes as u64, Instant::now());
            });
            Poll::Ready(Ok(bytes))
        })
    }

    /// Lets the peer send the `missing` bytes of a frame whose memory the caller has reserved.
    pub(crate) fn expect_frame(self: &Arc<Self>, length: usize, missing: usize) {
        self.resize(&mut self.receive.lock(), |window| {
            let length = length as u64;
            let missing = missing as u64;
            window.on_partial_frame(&self.connection, length, missing, Instant::now());
        });
    }

    /// Runs a wait during which the caller does not read its stream. If that stream fills the connection's window
    /// meanwhile, the window grows so that settlements and requests still get through.
    pub(crate) fn while_paused<T>(
        self: &Arc<Self>,
        mut wait: Pin<&mut impl Future<Output = T>>,
    ) -> impl Future<Output = T> {
        let mut unblocking = None;
        poll_fn(move |context| {
            let polled = wait.as_mut().poll(context);
            if polled.is_pending() {
                let unblocking = unblocking.get_or_insert_with(|| Box::pin(self.unblock_peer()));
                let _never_ready = unblocking.as_mut().poll(context);
            }
            polled
        })
    }

    /// Completes when the client should be asked to reconnect, which frees the credit that it holds.
    pub(crate) fn reconnect_wanted(&self) -> impl Future<Output = ()> {
        self.reconnect.notified()
    }

    /// Grows the window whenever the peer reports that it is blocked. Never completes.
    async fn unblock_peer(self: &Arc<Self>) {
        let _paused = Paused::new(self);
        // A report from before the pause may still hold, so the first check counts all of them.
        let mut seen = 0;
        let mut interval = PAUSE_CHECK_MIN;
        loop {
            sleep(interval).await;
            let reports = self.connection.stats().frame_rx.data_blocked;
            if reports == std::mem::replace(&mut seen, reports) {
                interval = (2 * interval).min(PAUSE_CHECK_MAX);
                continue;
            }
            let mut has_grown = false;
            self.resize(&mut self.receive.lock(), |window| {
                has_grown = window.on_blocked_by_paused_stream(&self.connection);
            });
            interval = if has_grown {
                PAUSE_CHECK_MIN
            } else {
                // The peer will not repeat its report, and the pool may have memory later.
                seen = 0;
                PAUSE_CHECK_MAX
            };
        }
    }

    /// Applies a change, and makes sure that a window above the minimum is monitored.
    fn resize(
        self: &Arc<Self>,
        window: &mut ReceiveWindow,
        change: impl FnOnce(&mut ReceiveWindow),
    ) {
        let was_widened = window.is_widened();
        change(window);
        if !window.is_minimal() && !self.is_monitored.load(Ordering::Relaxed) {
            self.is_monitored.store(true, Ordering::Relaxed);
            let windows = Arc::clone(self);
            tokio::spawn(async move {
                tokio::select! {
                    () = windows.monitor() => {}
                    _ = windows.connection.closed() => {}
                }
            });
        } else if window.is_widened() && !was_widened {
            self.widened.notify_one();
        }
    }

    /// Shrinks the window and reclaims unused credit, until the connection is back at its base window.
    async fn monitor(&self) {
        loop {
            sleep(MONITOR_INTERVAL).await;
            let (has_surplus, is_widened) = {
                let mut window = self.receive.lock();
                window.advance(&self.connection, Instant::now());
                if window.is_minimal() {
                    self.is_monitored.store(false, Ordering::Relaxed);
                    return;
                }
                (window.surplus().is_some(), window.is_widened())
            };
            if has_surplus && self.receive_pool.is_crowded() {
                Box::pin(self.reclaim()).await;
            } else if has_surplus && !is_widened {
                // The credit is not needed elsewhere, and lets the peer start its next burst at full speed.
                tokio::select! {
                    () = self.receive_pool.crowded() => {}
                    () = self.widened.notified() => {}
                }
            }
        }
    }

    /// Gets the peer to use up or give up its surplus credit. Holds a slot only briefly, so that a slow or
    /// uncooperative peer cannot hold up the others.
    async fn reclaim(&self) {
        let opened = timeout(RECLAIM_WAIT, self.connection.open_bi()).await;
        let slot = self.receive_pool.reclaim_slot().await;
        let (surplus, is_idle) = {
            let mut window = self.receive.lock();
            window.advance(&self.connection, Instant::now());
            let surplus = window.surplus().filter(|_| self.receive_pool.is_crowded());
            (surplus, window.recently_read() == 0)
        };
        let mut returning = pin!(async {
            match opened {
                Ok(Ok((send, recv))) => {
                    self.request_padding(send, recv, surplus.unwrap_or(0)).await;
                }
                Err(_) if surplus.is_some() && is_idle && !self.has_consumers() => {
                    self.reconnect.notify_one();
                    self.connection.closed().await;
                }
                _ => {}
            }
        });
        if timeout(RECLAIM_WAIT, &mut returning).await.is_err() {
            drop(slot);
            returning.await;
        }
    }

    /// Asks for `bytes` of padding and discards it. Only bytes that arrive release memory; the peer is not trusted.
    async fn request_padding(&self, mut send: SendStream, mut recv: RecvStream, bytes: u64) {
        let request = padding::encode_request(bytes);
        if send.write_all(&request).await.is_err() || send.finish().is_err() {
            return;
        }
        let mut received = 0;
        while received <= bytes {
            let chunk = poll_fn(|context| {
                let mut window = self.receive.lock();
                let chunk = ready!(pin!(recv.read_chunk(usize::MAX, true)).poll(context));
                let length = chunk.ok().flatten().map(|chunk| chunk.bytes.len() as u64);
                window.use_credit(length.unwrap_or(0));
                Poll::Ready(length)
            });
            match chunk.await {
                Some(length) => received += length,
                None => return,
            }
        }
    }

    fn has_consumers(&self) -> bool {
        self.consumers.load(Ordering::Relaxed) > 0
    }
}

/// Counts a stream as paused until dropped.
struct Paused<'a>(&'a Windows);

impl<'a> Paused<'a> {
    fn new(windows: &'a Windows) -> Self {
        windows.receive.lock().paused_streams += 1;
        Self(windows)
    }
}

impl Drop for Paused<'_> {
    fn drop(&mut self) {
        self.0.receive.lock().paused_streams -= 1;
    }
}

/// How often a connection with more than the base credit is checked for having gone quiet.
const MONITOR_INTERVAL: Duration = Duration::from_millis(100);
/// How long a client has to allow the padding stream, and how long one reclaim keeps its slot.
const RECLAIM_WAIT: Duration = Duration::from_secs(1);
/// How often a paused stream checks whether the peer is blocked: at first, and after backing off.
const PAUSE_CHECK_MIN: Duration = Duration::from_millis(25);
const PAUSE_CHECK_MAX: Duration = Duration::from_millis(400);
