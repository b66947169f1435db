//! `receive` on a queue subscription: prints or forwards messages in batches, and settles each one individually.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use millpond_client::{
    Client, Delivery, Error, Nack, Received, SettleReceipt, Subscription, SubscriptionConfig,
};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::sink::{Outgoing, Sink};
use super::{
    BATCH_BYTES, LAST_RESPONSE_WAIT, PREFETCH_MAX, ReceiveArgs, RunLimits, Settlement, Wake,
    on_idle_timeout, root_cause, stopped, with_timeout,
};
use crate::failure::Failure;
use crate::output::{self, Format};

/// Writes messages to `sink` until one of the limits is reached.
pub async fn run(
    args: &ReceiveArgs,
    sink: Sink<'_>,
    client: &Client,
    config: &SubscriptionConfig,
    mut limits: RunLimits,
    format: Format,
) -> Result<(), Failure> {
    let subscribe = client.subscribe(&args.topic, &args.subscription);
    let prefetch = u32::try_from(limits.left).unwrap_or(PREFETCH_MAX).min(PREFETCH_MAX);
    let subscribe = subscribe.prefetch(prefetch).at_most(limits.left);
    let mut subscription = subscribe.open().await?;
    // Opening may take longer than the user's timeout.
    limits.reset_timeout();
    let held = HeldDeliveries::new(config);
    let mut settlements = Settlements {
        kind: args.settlement.settlement(),
        pending: FuturesUnordered::new(),
        lost: LostLeases::new(format),
    };
    let written = write(client, &mut subscription, &held, &mut settlements, limits, sink);
    let result = written.await.map_err(|failure| root_cause(failure, subscription.next()));
    let settled = async {
        while let Some(settled) = settlements.pending.next().await {
            settlements.lost.absorb(settled.map_err(Failure::from))?;
        }
        Ok(())
    };
    let settled = with_timeout(LAST_RESPONSE_WAIT, settled).await.flatten();
    let settled = settled.map_err(|failure| root_cause(failure, subscription.next()));
    // Closing gives back the held and the prefetched messages. A release would count towards their `max_deliveries`.
    subscription.close().await;
    drop(held);
    output::ignore_closed(result).and(settled)
}

type Settled = Result<(), Failure>;

/// The acks or nacks of the messages that have arrived in the sink.
struct Settlements {
    kind: Settlement,
    pending: FuturesUnordered<SettleReceipt>,
    lost: LostLeases,
}

async fn write(
    client: &Client,
    subscription: &mut Subscription,
    held: &HeldDeliveries,
    settlements: &mut Settlements,
    mut limits: RunLimits,
    sink: Sink<'_>,
) -> Result<(), Failure> {
    let Settlements { kind, pending, lost } = settlements;
    let mut result = Ok(());
    while result.is_ok() && !limits.is_count_reached() {
        let next = async {
            tokio::select! {
                biased;
                Some(settled) = pending.next() => Event::Settled(settled.map_err(Failure::from)),
                next = subscription.next(), if pending.len() < SETTLING_MAX => Event::Message(next),
            }
        };
        let first = match limits.wait_for(next).await {
            Wake::Next(Event::Settled(settled)) => {
                lost.absorb(settled)?;
                continue;
            }
            Wake::Next(Event::Message(Some(first))) => first?,
            Wake::Next(Event::Message(None)) => break,
            Wake::Idle => {
                result = on_idle_timeout(client).await;
                break;
            }
            Wake::Stopped(stop) => {
                result = stopped(stop);
                break;
            }
        };
        let wanted = limits.left.min(sink.batch_max() as u64);
        let batch = collect_batch(first, subscription, wanted)?;
        let outgoing: Vec<_> = batch.iter().map(outgoing).collect();
        // A slow reader or target can take long, so the leases must be extended meanwhile.
        held.put(batch);
        let mut results = sink.write(&outgoing, &mut limits).await.into_iter();
        limits.record_received(outgoing.len());
        let mut kept = Vec::new();
        for delivery in held.take() {
            match results.next() {
                Some(Ok(())) => pending.push(match kind {
                    Settlement::Nack => delivery.nack(Nack::new("nacked by millpond receive")),
                    _ => delivery.ack(),
                }),
                failed => {
                    result = result.and(failed.unwrap_or(Ok(())));
                    kept.push(delivery);
                }
            }
        }
        held.put(kept);
    }
    match result {
        Err(Failure::Stopped(stop)) => stopped(stop),
        result => result,
    }
}

/// The deliveries that have not arrived in the sink.
struct HeldDeliveries(Arc<Mutex<Vec<Delivery>>>);

impl HeldDeliveries {
    fn new(config: &SubscriptionConfig) -> Self {
        let deliveries = Arc::default();
        let every = Duration::from_millis(config.processing_timeout_ms.max(3) / 3);
        tokio::spawn(extend(Arc::downgrade(&deliveries), every));
        Self(deliveries)
    }

    fn put(&self, batch: Vec<Delivery>) {
        self.0.lock().extend(batch);
    }

    fn take(&self) -> Vec<Delivery> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// Periodically extends the held leases, so that they do not exceed the processing timeout and count as failures. Runs
/// as its own task, because writing the output can block.
async fn extend(held: Weak<Mutex<Vec<Delivery>>>, every: Duration) {
    loop {
        sleep(every).await;
        let Some(held) = held.upgrade() else {
            return;
        };
        for delivery in &*held.lock() {
            // The response is not needed: settling the delivery later reports a lost lease.
            drop(delivery.extend());
        }
    }
}

/// Counts settlements that failed because the lease was already lost. They do not stop the command; one warning is
/// printed on drop.
pub struct LostLeases {
    count: u64,
    format: Format,
}

impl LostLeases {
    pub const fn new(format: Format) -> Self {
        Self { count: 0, format }
    }

    /// Counts a lost lease and treats it as success. Returns any other result unchanged.
    pub fn absorb(&mut self, settled: Settled) -> Result<(), Failure> {
        match settled {
            Err(Failure::Client(Error::LeaseLost { .. })) => {
                self.count += 1;
                Ok(())
            }
            other => other,
        }
    }
}

impl Drop for LostLeases {
    fn drop(&mut self) {
        if self.count > 0 {
            let text = format!(
                "{} leases were lost before their messages were settled; those messages are \
                 redelivered unless another consumer settled them or a full topic evicted them",
                self.count
            );
            output::warn(self.format, text);
        }
    }
}

enum Event {
    Settled(Settled),
    Message(Option<Result<Delivery, Error>>),
}

/// Returns `first` and the messages that have already arrived, up to `wanted` and [`BATCH_BYTES`].
fn collect_batch(
    first: Delivery,
    subscription: &mut Subscription,
    wanted: u64,
) -> Result<Vec<Delivery>, Error> {
    let mut bytes = first.payload().len();
    let mut batch = vec![first];
    while (batch.len() as u64) < wanted && bytes < BATCH_BYTES {
        let Some(Some(next)) = subscription.next().now_or_never() else {
            break;
        };
        let next = next?;
        bytes += next.payload().len();
        batch.push(next);
    }
    Ok(batch)
}

fn outgoing(delivery: &Delivery) -> Outgoing {
    Outgoing { message: Received::clone(delivery), attempt: delivery.attempt() }
}

/// The maximum number of settlements in flight.
const SETTLING_MAX: usize = 8_192;
