//! The names and attributes of the broker's spans, which `docs/operate/tracing.md` lists for users.

use std::sync::Arc;

use millpond_protocol::control::DeadReason;
use millpond_protocol::{MessageView, Offset, Timestamp, TraceContext};
use millpond_queue::EndedAttempt;

use super::otlp::{Kind, Span};
use super::{Parent, TracedDelivery, Tracer};

/// The names of a topic and of its subscription.
pub type Names = (Arc<str>, Arc<str>);

/// How an attempt ended.
#[derive(Copy, Clone)]
pub enum Ending<'a> {
    /// An ack, from this consumer or from a take.
    Ack(Option<&'a str>),
    /// A failure or a release, at this time.
    Ended(&'a EndedAttempt, Timestamp),
    /// The lease was taken away, for example by a seek or a failover.
    Lost,
}

/// A message that became a dead letter.
pub struct DeadLetter {
    pub names: Names,
    pub offset: Offset,
    pub reason: DeadReason,
    pub failures: u32,
    pub at_ns: u64,
}

impl Tracer {
    /// Emits the span of a publish, which lasts from its admission until it is durable.
    pub(super) fn publish(
        &self,
        parent: &Parent,
        topic: &str,
        offset: Offset,
        message: &MessageView<'_>,
        start_ns: u64,
        end_ns: u64,
    ) {
        self.emit(|id| {
            let (context, id) = match parent {
                Parent::Remote(context) => (context, id),
                Parent::Publish(context) => (context, context.span_id()),
            };
            let mut span = start(context, id, Kind::Producer, "publish", topic, offset);
            let bytes = message.payload().len() as u64;
            span.text("messaging.operation.type", "send")
                .number("messaging.message.body.size", bytes);
            if message.delay_ms() > 0 {
                span.number("millpond.delay_ms", message.full_delay_ms());
            }
            span.finish(start_ns, end_ns)
        });
    }

    /// Emits the span of an attempt, which lasts from its delivery until its lease ends.
    pub(super) fn attempt(
        &self,
        delivery: &TracedDelivery,
        names: &Names,
        ending: Ending<'_>,
        end_ns: u64,
    ) {
        self.emit(|id| {
            let mut span = start_delivery(delivery, id, "attempt", names);
            let (outcome, consumer) = match ending {
                Ending::Ack(consumer) => ("ack", consumer),
                Ending::Ended(ended, at) => (add_end(&mut span, ended, at), Some(&*ended.consumer)),
                Ending::Lost => ("lost", None),
            };
            if let Some(consumer) = consumer.filter(|name| !name.is_empty()) {
                span.text("messaging.client.id", consumer);
            }
            span.text("messaging.operation.type", "process")
                .number("millpond.attempt", delivery.sending.attempt.into())
                .text("millpond.outcome", outcome);
            span.finish(delivery.at_ns, end_ns)
        });
    }

    /// Emits the span of a delivery in stream mode, which has no duration.
    pub(super) fn streamed(&self, delivery: &TracedDelivery, names: &Names) {
        self.emit(|id| {
            let mut span = start_delivery(delivery, id, "deliver", names);
            span.text("messaging.operation.type", "receive");
            span.finish(delivery.at_ns, delivery.at_ns)
        });
    }

    /// Emits the span of a dead letter, which has no duration.
    pub(super) fn dead_letter(&self, context: &TraceContext, letter: &DeadLetter) {
        self.emit(|id| {
            let (topic, subscription) = &letter.names;
            let reason = letter.reason.as_str();
            let operation = "dead_letter";
            let mut span = start(context, id, Kind::Internal, operation, topic, letter.offset);
            span.text(SUBSCRIPTION, subscription)
                .number("millpond.failures", letter.failures.into())
                .text("error.type", reason)
                .fail(reason);
            span.finish(letter.at_ns, letter.at_ns)
        });
    }
}

const SUBSCRIPTION: &str = "messaging.destination.subscription.name";

/// Adds the details of a failure or a release. Returns the name of the outcome.
fn add_end(span: &mut Span, ended: &EndedAttempt, at: Timestamp) -> &'static str {
    if let Some(due) = ended.due {
        span.number("millpond.retry_delay_ms", due.ms_since(at));
    }
    let Some((kind, code)) = ended.failure else {
        return "release";
    };
    span.text("error.type", kind.as_str()).number("millpond.error_code", code.into()).fail(
        match ended.error.as_str() {
            "" => kind.as_str(),
            error => error,
        },
    );
    kind.as_str()
}

fn start_delivery(delivery: &TracedDelivery, id: [u8; 8], operation: &str, names: &Names) -> Span {
    let context = &delivery.context;
    let offset = delivery.sending.offset;
    let mut span = start(context, id, Kind::Consumer, operation, &names.0, offset);
    span.text(SUBSCRIPTION, &names.1);
    span
}

fn start(
    parent: &TraceContext,
    id: [u8; 8],
    kind: Kind,
    operation: &str,
    topic: &str,
    offset: Offset,
) -> Span {
    let mut span = Span::new(parent, id, kind, [operation, topic]);
    span.text("messaging.system", "millpond")
        .text("messaging.operation.name", operation)
        .text("messaging.destination.name", topic)
        .number("millpond.offset", offset.0);
    span
}
