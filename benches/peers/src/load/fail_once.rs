//! The workload in which every message fails once, waits for a jittered delay, and then succeeds.
//!
//! Publishing, failing and succeeding all run at once, as fast as the server allows. After the warm-up they are in
//! balance, so the rate of successes pays for all three.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tokio::sync::Semaphore;

use super::{InFlight, PREFETCH};
use crate::measure::{Meter, Sample};
use crate::peer::{Consumer, Peer, Producer};

/// Counts the successes for three times `time`. Returns `None` if the server has no delayed redelivery.
pub async fn measure<P: Peer>(peer: &P, time: Duration) -> Result<Option<Sample>> {
    let producer = peer.producer().await?;
    let mut worker = Worker {
        consumer: peer.consumer(PREFETCH).await?,
        room: &Semaphore::new(UNDELIVERED_MAX),
        retries_due: Vec::new(),
        settled: InFlight::of_acks(),
    };
    let publishing = publish(producer, worker.room);
    let working = async {
        if worker.work(peer, WARM_UP).await?.is_none() {
            return Ok(None);
        }
        let meter = worker.work(peer, time * 3).await?;
        meter.map(Meter::stop).transpose()
    };
    tokio::select! {
        failed = publishing => failed.map(|()| None),
        sample = working => sample,
    }
}

/// Publishes numbered messages whenever there is `room`, until that fails.
async fn publish(mut producer: impl Producer, room: &Semaphore) -> Result<()> {
    let mut in_flight = InFlight::of_publishes();
    for nth in 0_u32.. {
        room.acquire().await?.forget();
        let mut payload = vec![0x5a; MESSAGE_BYTES];
        payload[..4].copy_from_slice(&nth.to_le_bytes());
        in_flight.push(producer.send(payload.into()).await?).await?;
    }
    unreachable!("the range has no end")
}

struct Worker<'a, C> {
    consumer: C,
    /// Gains a permit with each first delivery.
    room: &'a Semaphore,
    /// For each message that has failed, when its retry is due.
    retries_due: Vec<Option<Instant>>,
    settled: InFlight,
}

impl<C: Consumer> Worker<'_, C> {
    /// Fails first deliveries and acks retries for `time`. The latencies are the lateness of the retries.
    async fn work(&mut self, peer: &impl Peer, time: Duration) -> Result<Option<Meter>> {
        let mut meter = Meter::start(peer.pids())?;
        let end = Instant::now() + time;
        while Instant::now() < end {
            let delivery = self.consumer.next().await?;
            let nth = C::payload(&delivery).first_chunk().copied();
            let nth = u32::from_le_bytes(nth.context("a payload has no sequence number")?) as usize;
            if self.retries_due.len() <= nth {
                self.retries_due.resize(nth + 1, None);
            }
            let response = if let Some(due) = self.retries_due[nth] {
                meter.record(due.elapsed());
                meter.count();
                self.consumer.ack(delivery).await?
            } else {
                let jitter_ms =
                    BuildHasherDefault::<DefaultHasher>::default().hash_one(nth) % 1_000;
                let wait = DELAY_MIN + Duration::from_millis(jitter_ms);
                self.retries_due[nth] = Some(Instant::now() + wait);
                self.room.add_permits(1);
                match self.consumer.retry(delivery, wait).await? {
                    Some(response) => response,
                    None => return Ok(None),
                }
            };
            self.settled.push(response).await?;
        }
        Ok(Some(meter))
    }
}

const MESSAGE_BYTES: usize = 100;
/// A retry waits for this and up to a second more. beanstalkd counts whole seconds, so it has no jitter.
const DELAY_MIN: Duration = Duration::from_secs(1);
/// Twice the longest delay.
const WARM_UP: Duration = Duration::from_secs(4);
/// The producer stays at most this many messages ahead of the first deliveries.
const UNDELIVERED_MAX: usize = 4 * PREFETCH as usize;
