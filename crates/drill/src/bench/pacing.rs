//! Sends messages at a fixed rate (an open-loop load).
//!
//! The sender keeps its schedule and never waits for the broker. So a slow response cannot hide itself by delaying later
//! messages (coordinated omission). A stall of the whole machine is not hidden either: messages that fall due during it
//! count from their due time.

use std::time::{Duration, Instant};

use millpond_client::{Error, Message, Producer};

/// The size of the timestamp with which a paced payload starts.
pub const TIMESTAMP_BYTES: usize = size_of::<u64>();

/// A fixed rate of messages.
#[derive(Copy, Clone, Debug)]
pub struct Pace {
    /// The time between two messages. It must not be zero.
    pub interval: Duration,
}

impl Pace {
    /// Calls `send` `count` times, once per interval. The argument is the time from which that message's latency counts,
    /// relative to `origin`. Blocks.
    pub fn run<E>(
        self,
        origin: Instant,
        count: u64,
        mut send: impl FnMut(Duration) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut due = Duration::ZERO;
        for _ in 0..count {
            std::thread::sleep(due.saturating_sub(origin.elapsed()));
            send(self.latency_start(due, origin.elapsed()))?;
            due += self.interval;
        }
        Ok(())
    }

    /// Publishes each message when it is due, without waiting for its ack. The payload starts with the time from which
    /// its latency counts, so it has at least [`TIMESTAMP_BYTES`]. Blocks.
    pub fn publish(
        self,
        producer: &mut Producer,
        origin: Instant,
        count: u64,
        bytes: usize,
    ) -> Result<(), Error> {
        self.run(origin, count, |since| {
            let mut payload = vec![0x5a; bytes.max(TIMESTAMP_BYTES)];
            payload[..TIMESTAMP_BYTES].copy_from_slice(&(since.as_nanos() as u64).to_le_bytes());
            producer.try_send(Message::new(payload)).map(drop)
        })
    }

    /// Returns the number of messages that are due within `time`.
    pub fn messages_in(self, time: Duration) -> u64 {
        (time.as_nanos() / self.interval.as_nanos()) as u64
    }

    /// Returns the time from which a message's latency counts.
    ///
    /// A timer always fires slightly late, and that is not the server's fault, so latency normally counts from the
    /// wake-up. A wake-up more than one interval late means that the machine stalled, and latency then counts from the
    /// due time. `benches/peers/src/load/mod.rs` uses the same rule.
    fn latency_start(self, due: Duration, woke: Duration) -> Duration {
        if woke > due + self.interval { due } else { woke }
    }
}

/// Reads the time, relative to the origin, from which a message's latency counts.
pub fn timestamp(payload: &[u8]) -> Option<Duration> {
    Some(Duration::from_nanos(u64::from_le_bytes(*payload.first_chunk()?)))
}
