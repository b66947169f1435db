//! One direction of a link between two members, with a delay, a limited rate and a long queue.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

/// A packet that would wait longer than this for its turn is dropped.
const QUEUE_MAX: Duration = Duration::from_secs(1);

/// The default adds no time.
#[derive(Clone, Copy, Default)]
pub struct Speed {
    pub delay: Duration,
    pub per_byte: Duration,
}

pub struct Link {
    queue: mpsc::UnboundedSender<(Instant, Vec<u8>)>,
    busy_until: Instant,
}

impl Link {
    /// Returns a link that sends from `socket` to `target`, until it is dropped.
    pub fn new(socket: Arc<UdpSocket>, target: SocketAddr) -> Self {
        let (queue, mut queued) = mpsc::unbounded_channel::<(Instant, Vec<u8>)>();
        tokio::spawn(async move {
            while let Some((due, packet)) = queued.recv().await {
                if due > Instant::now() {
                    sleep_until(due).await;
                }
                let _ = socket.send_to(&packet, target).await;
            }
        });
        let busy_until = Instant::now();
        Self { queue, busy_until }
    }

    pub fn send(&mut self, packet: &[u8], speed: Speed) {
        let now = Instant::now();
        if self.busy_until <= now + QUEUE_MAX {
            self.busy_until = self.busy_until.max(now) + speed.per_byte * packet.len() as u32;
            let due = self.busy_until + speed.delay;
            let _ = self.queue.send((due, packet.to_vec()));
        }
    }
}
