//! `receive` on a queue subscription: prints messages in batches and settles each one individually.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use millpond_client::{
    Client, Delivery, Error, Nack, SettleReceipt, Subscription, SubscriptionConfig,
};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::message::ReceivedMessage;
use super::{
    HELD_MAX, LAST_RESPONSE_WAIT, PREFETCH_MAX, PRINT_BYTES, PRINT_MESSAGES, ReceiveArgs,
    RunLimits, Settlement, Wake, on_idle_timeout, root_cause, stopped, with_timeout,
};
use crate::failure::Failure;
use crate::output::{self, Format};

/// Prints messages until one of the limits is reached.
pub async fn run(
    args: &ReceiveArgs,
    client: &Client,
    config: &SubscriptionConfig,
    mut limits: RunLimits,
    format: Format,
) -> Result<(), Failure> {
    let settlement = args.settlement.settlement();
    let mut subscribe = client.subscribe(&args.topic, &args.subscription);
    let mut max_count = PREFETCH_MAX;
    if settlement == Settlement::Release {
        // Twice the limit, so that the next message always fits until the limit is reached, however large it is.
        subscribe = subscribe.prefetch_bytes(2 * HELD_BYTES_MAX as u64);
        max_count = HELD_MAX;
    }
    let prefetch = u32::try_from(limits.left).unwrap_or(max_count).min(max_count);
    let subscribe = subscribe.prefetch(prefetch).at_most(limits.left);
    let mut subscription = subscribe.open().await?;
    // Opening may take longer than the user's timeout.
    limits.reset_timeout();
    let mut held = HeldDeliveries::new(config);
    let mut settling = FuturesUnordered::new();
    let mut lost = LostLeases::new(format);
    let printed = print(
        settlement,
        client,
        &mut subscription,
        &mut held,
        (&mut settling, &mut lost),
        limits,
        format,
    );
    let result = printed.await.map_err(|failure| root_cause(failure, subscription.next()));
    let settled = async {
        while let Some(settled) = settling.next().await {
            lost.absorb(settled.map_err(Failure::from))?;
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

async fn print(
    settlement: Settlement,
    client: &Client,
    subscription: &mut Subscription,
    held: &mut HeldDeliveries,
    (settling, lost): (&mut FuturesUnordered<SettleReceipt>, &mut LostLeases),
    mut limits: RunLimits,
    format: Format,
) -> Result<(), Failure> {
    let mut result = Ok(());
    let mut printed = 0;
    while !limits.is_count_reached() && !held.is_full() {
        let next = async {
            tokio::select! {
                biased;
                Some(settled) = settling.next() => PrintEvent::Settled(settled.map_err(Failure::from)),
                next = subscription.next(), if settling.len() < SETTLING_MAX => PrintEvent::Message(next),
            }
        };
        let first = match limits.wait_for(next).await {
            Wake::Next(PrintEvent::Settled(settled)) => {
                lost.absorb(settled)?;
                continue;
            }
            Wake::Next(PrintEvent::Message(Some(first))) => first?,
            Wake::Next(PrintEvent::Message(None)) => break,
            Wake::Idle => {
                result = on_idle_timeout(client).await;
                break;
            }
            Wake::Stopped(stop) => {
                result = stopped(stop);
                break;
            }
        };
        let batch = collect_batch(first, subscription, limits.left)?;
        limits.record_received(batch.len());
        let text = text_of(&batch, format);
        // The write can block on a slow reader, so the leases must be extended meanwhile.
        held.put(batch);
        if let Err(failure) = output::bytes(&text) {
            result = Err(failure);
            break;
        }
        if settlement != Settlement::Release {
            let shown = held.take().into_iter();
            printed += shown.len();
            settling.extend(shown.map(|delivery| match settlement {
                Settlement::Nack => delivery.nack(Nack::new("nacked by millpond receive")),
                _ => delivery.ack(),
            }));
        }
    }
    // A pipe does not tell how much of what its reader took was used, so all that remains is to say so.
    if settlement == Settlement::Ack
        && printed > 1
        && !limits.is_count_reached()
        && output::is_closed()
    {
        let text = format!(
            "the output was closed after {printed} messages were written and acknowledged, and its reader may not have \
             used them all; to take only some messages, use --limit"
        );
        output::warn(format, text);
    }
    if result.is_ok() && held.is_full() && !limits.is_count_reached() {
        let text = format!(
            "stopping after {} messages, the maximum that can be held at once; they are released",
            held.count()
        );
        output::warn(format, text);
    }
    result
}

/// Deliveries that are being printed or are waiting to be released. With `--release` they are held until the command
/// ends, so that no message is printed twice.
struct HeldDeliveries {
    deliveries: Arc<Mutex<Vec<Delivery>>>,
    bytes: usize,
    /// The maximum number of deliveries. A subscription never leases more than its `max_in_flight`.
    max_count: usize,
}

impl HeldDeliveries {
    fn new(config: &SubscriptionConfig) -> Self {
        let deliveries = Arc::default();
        let every = Duration::from_millis(config.processing_timeout_ms.max(3) / 3);
        tokio::spawn(extend(Arc::downgrade(&deliveries), every));
        Self { deliveries, bytes: 0, max_count: HELD_MAX.min(config.max_in_flight) as usize }
    }

    fn count(&self) -> usize {
        self.deliveries.lock().len()
    }

    fn is_full(&self) -> bool {
        self.count() >= self.max_count || self.bytes >= HELD_BYTES_MAX
    }

    fn put(&mut self, batch: Vec<Delivery>) {
        self.bytes += batch.iter().map(bytes_of).sum::<usize>();
        self.deliveries.lock().extend(batch);
    }

    fn take(&mut self) -> Vec<Delivery> {
        self.bytes = 0;
        std::mem::take(&mut *self.deliveries.lock())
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

fn bytes_of(delivery: &Delivery) -> usize {
    let headers = delivery.headers();
    let headers: usize = headers.map(|(name, value)| name.len() + value.len()).sum();
    delivery.payload().len() + headers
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

enum PrintEvent {
    Settled(Settled),
    Message(Option<Result<Delivery, Error>>),
}

/// Returns `first` and the messages that have already arrived, up to `wanted` and the batch limits.
fn collect_batch(
    first: Delivery,
    subscription: &mut Subscription,
    wanted: u64,
) -> Result<Vec<Delivery>, Error> {
    let mut bytes = first.payload().len();
    let mut batch = vec![first];
    while (batch.len() as u64) < wanted && batch.len() < PRINT_MESSAGES && bytes < PRINT_BYTES {
        let Some(Some(next)) = subscription.next().now_or_never() else {
            break;
        };
        let next = next?;
        bytes += next.payload().len();
        batch.push(next);
    }
    Ok(batch)
}

fn text_of(batch: &[Delivery], format: Format) -> Vec<u8> {
    let mut out = Vec::new();
    for delivery in batch {
        received(delivery).write_to(format, &mut out);
    }
    out
}

pub fn received(delivery: &Delivery) -> ReceivedMessage<'_> {
    ReceivedMessage {
        offset: delivery.offset().0,
        attempt: delivery.attempt(),
        published_at: delivery.published_at(),
        key: delivery.key(),
        headers: delivery.headers().collect(),
        payload: delivery.payload(),
    }
}

/// The maximum number of settlements in flight.
const SETTLING_MAX: usize = 8_192;
/// `--release` stops once it holds this many bytes of messages.
const HELD_BYTES_MAX: usize = 64 << 20;
