//! Exports OpenTelemetry spans for publishes, attempts and dead letters. None of this runs unless an endpoint is set.
//!
//! ```text
//! tasks that deliver ── deliveries ──▶ recorder ── spans ──▶ export ──▶ OTLP receiver
//! queue's journal, appended batches ──▶    └── lookups ──▶ lookup ──┘
//! ```
//!
//! The queue knows no headers. So a message's context is read where its body is at hand anyway, at the publish and at
//! each delivery, and the `recorder` keeps it until the attempt ends. Only a message that dies while it waits has to be
//! read again, by `lookup`.
//!
//! Every buffer is bounded, and a full one drops and counts. No lock is held during I/O, so nothing here can make a
//! publish or a delivery wait or fail.

mod export;
mod lookup;
mod otlp;
mod receiver;
mod recorder;
mod spans;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use millpond_protocol::{
    Delivery, MessageView, Offset, SubscriptionId, Timestamp, TopicId, TraceContext,
};
use parking_lot::Mutex;
use tokio::sync::Notify;

pub(crate) use self::export::Exporter;
pub(crate) use self::receiver::Receiver;
pub(crate) use self::recorder::Recorder;
use crate::bodies::Run;
use crate::config::TracesConfig;
use crate::observe::metrics::{BrokerMetrics, SpanLoss};

/// Maximum number of traced deliveries that wait for the recorder, and of traced attempts in progress. Each takes
/// about 150 bytes and its `tracestate`.
const ATTEMPTS_MAX: usize = 65_536;
/// The increment of the SplitMix64 generator.
const GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

/// The buffers that the threads of a tracing broker share.
pub(crate) struct Tracer {
    deliveries: Mutex<Vec<TracedDelivery>>,
    /// Encoded spans, oldest first.
    spans: Mutex<VecDeque<Vec<u8>>>,
    /// Notified when `spans` has a full batch.
    batch_ready: Notify,
    buffer_spans: usize,
    batch_spans: usize,
    sample_ratio: f64,
    next_id: AtomicU64,
    metrics: Arc<BrokerMetrics>,
}

/// The first of some consecutive messages that are being sent to a consumer.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Sending {
    pub subscription: SubscriptionId,
    pub offset: Offset,
    /// Zero in stream mode, which has no leases.
    pub delivery: Delivery,
    pub attempt: u32,
}

struct TracedDelivery {
    sending: Sending,
    context: TraceContext,
    at_ns: u64,
}

/// Identifies a stored message on every member, and across restarts.
#[derive(Copy, Clone)]
struct Stored {
    topic: TopicId,
    offset: Offset,
    published_at: Timestamp,
}

/// The span under which a message's spans belong.
enum Parent {
    /// The span that the message's headers name.
    Remote(TraceContext),
    /// The message names none, so its publish is the root of a new trace.
    Publish(TraceContext),
}

impl Parent {
    fn into_context(self) -> TraceContext {
        let (Self::Remote(context) | Self::Publish(context)) = self;
        context
    }
}

impl Tracer {
    fn new(config: &TracesConfig, metrics: Arc<BrokerMetrics>) -> Self {
        Self {
            deliveries: Mutex::default(),
            spans: Mutex::default(),
            batch_ready: Notify::new(),
            buffer_spans: config.buffer_spans,
            batch_spans: config.batch_spans.min(config.buffer_spans),
            sample_ratio: config.sample_ratio,
            next_id: AtomicU64::new(getrandom::u64().unwrap_or_else(|_| wall_ns())),
            metrics,
        }
    }

    /// Notes that the first `count` messages of `bodies`, which are stored in `topic`, are about to be sent.
    pub fn sending(&self, first: Sending, topic: TopicId, bodies: &[Run], count: u32) {
        let messages = bodies.iter().flat_map(|run| stored_in(topic, run));
        let mut traced = Vec::new();
        let mut now_ns = None;
        for (offset, (stored, view)) in (first.offset.0..).zip(messages).take(count as usize) {
            if let Some(parent) = self.parent(stored, &view) {
                let offset = Offset(offset);
                traced.push(TracedDelivery {
                    sending: Sending { offset, ..first },
                    context: parent.into_context(),
                    at_ns: *now_ns.get_or_insert_with(wall_ns),
                });
            }
        }
        if !traced.is_empty() {
            let mut deliveries = self.deliveries.lock();
            let room = traced.len().min(ATTEMPTS_MAX - deliveries.len());
            deliveries.extend(traced.drain(..room));
            self.lose(SpanLoss::Overload, traced.len() as u64);
        }
    }

    /// Returns the parent of a message's spans, or `None` if the message is not traced.
    fn parent(&self, stored: Stored, message: &MessageView<'_>) -> Option<Parent> {
        if let Some(context) = TraceContext::from_headers(message.headers().flatten()) {
            return context.is_sampled().then_some(Parent::Remote(context));
        }
        if self.sample_ratio == 0.0 {
            return None;
        }
        // The IDs are a hash of the message's identity, so that every later step finds the same trace without any state.
        let high = mix(mix(stored.published_at.0) ^ u64::from(stored.topic.0));
        let low = mix(high ^ mix(stored.offset.0));
        if low as f64 > self.sample_ratio * u64::MAX as f64 {
            return None;
        }
        let trace_id = (u128::from(mix(low ^ high)) << 64) | u128::from(mix(low));
        TraceContext::new(trace_id.to_be_bytes(), low.to_be_bytes()).map(Parent::Publish)
    }

    /// Buffers a span. `encode` gets a new span ID, and is not called if the buffer is full.
    fn emit(&self, encode: impl FnOnce([u8; 8]) -> Vec<u8>) {
        if self.spans.lock().len() >= self.buffer_spans {
            return self.lose(SpanLoss::BufferFull, 1);
        }
        let id = mix(self.next_id.fetch_add(GAMMA, Ordering::Relaxed)).max(1);
        let span = encode(id.to_be_bytes());
        let mut spans = self.spans.lock();
        if spans.len() >= self.buffer_spans {
            return self.lose(SpanLoss::BufferFull, 1);
        }
        spans.push_back(span);
        if spans.len() == self.batch_spans {
            self.batch_ready.notify_one();
        }
    }

    /// Removes the oldest spans, up to a full batch.
    fn take_batch(&self) -> Vec<Vec<u8>> {
        let mut spans = self.spans.lock();
        let count = spans.len().min(self.batch_spans);
        spans.drain(..count).collect()
    }

    fn lose(&self, loss: SpanLoss, count: u64) {
        if count > 0 {
            self.metrics.traces.dropped(loss, count);
        }
    }
}

/// Iterates over the messages of a run that is stored in `topic`.
fn stored_in(topic: TopicId, run: &Run) -> impl Iterator<Item = (Stored, MessageView<'_>)> {
    let mut rest: &[u8] = &run.messages;
    (run.base.0..run.end().0).map_while(move |offset| {
        let view;
        (view, rest) = MessageView::split(rest).ok()?;
        let stored = Stored { topic, offset: Offset(offset), published_at: run.stamp };
        Some((stored, view))
    })
}

/// Returns the system's time in nanoseconds since 1970. Spans use it, because those of other programs do.
fn wall_ns() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_nanos() as u64)
}

/// Scrambles a number with the output function of SplitMix64.
fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(GAMMA);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
