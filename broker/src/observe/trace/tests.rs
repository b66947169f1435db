//! Tests of what is recorded. `tests/deploy` checks the encoding and the export against a real receiver.

use std::time::Duration;

use bytes::BytesMut;
use millpond_client::{Client, Message, Nack, StartAt, SubscriptionConfig};
use millpond_protocol::Sequence;

use super::*;
use crate::{Broker, Config, EmbeddedBroker};

fn context() -> Option<TraceContext> {
    TraceContext::new(*b"the ID of a test", *b"a parent")
}

fn contains(span: &[u8], text: &str) -> bool {
    span.windows(text.len()).any(|part| part == text.as_bytes())
}

/// Publishes a message with the client's hook, and fails both of its attempts.
async fn fail_twice(client: &Client) {
    client.ensure_topic("t", Default::default()).await.unwrap();
    let config = SubscriptionConfig { max_attempts: 2, ..SubscriptionConfig::default() };
    let subscribing = client.ensure_subscription("t", "s", config, StartAt::Earliest);
    subscribing.await.unwrap();
    let producer = client.producer("t").trace_context(context);
    let producer = producer.open().await.unwrap();
    producer.send(Message::new("x")).await.unwrap();
    let mut subscription = client.subscribe("t", "s").open().await.unwrap();
    for reason in ["first error".to_owned(), "é".repeat(500)] {
        let delivery = subscription.next().await.unwrap().unwrap();
        assert_eq!(delivery.trace_context(), context());
        let nack = Nack::new(reason).delay(Duration::ZERO);
        delivery.nack(nack).await.unwrap();
    }
}

#[tokio::test]
async fn a_rust_clients_trace_has_the_publish_each_attempt_and_the_dead_letter() {
    let directory = tempfile::tempdir().unwrap();
    let unused = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut builder = Broker::builder(Config {
        data: directory.path().to_owned(),
        listen: ([127, 0, 0, 1], 0).into(),
        http: None,
        ..Config::default()
    });
    builder.config_mut().log.segment_bytes = 1 << 20;
    builder.config_mut().disk.reserve_bytes = 1 << 20;
    builder.traces_mut().endpoint = Some(format!("http://{}", unused.local_addr().unwrap()));
    builder.traces_mut().interval_ms = 60_000;
    let broker = builder.start().await.unwrap();
    let client = Client::builder().ca_pem(broker.ca_pem().unwrap());
    fail_twice(&client.connect(&broker.url()).await.unwrap()).await;

    let spans = broker.context().tracer.as_ref().unwrap().take_batch();
    let cut = "é".repeat(128);
    let expected = ["publish t", "first error", &cut, "dead_letter t"];
    assert_eq!(spans.len(), expected.len());
    for (span, text) in spans.iter().zip(expected) {
        let texts = ["the ID of a test", "a parent", text];
        assert!(texts.iter().all(|text| contains(span, text)), "{text}");
        assert!(!contains(span, &"é".repeat(129)));
    }
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn without_an_endpoint_the_context_travels_and_nothing_is_recorded() {
    let embedded = EmbeddedBroker::start().await.unwrap();
    fail_twice(&embedded.client().await.unwrap()).await;
    assert!(embedded.broker().context().tracer.is_none());
    embedded.shutdown().await.unwrap();
}

#[test]
fn a_full_buffer_drops_and_counts() {
    let mut config = TracesConfig::default();
    config.buffer_spans = 2;
    let tracer = Tracer::new(&config, Arc::default());
    (0..5).for_each(|number| tracer.emit(|_| vec![number]));
    assert_eq!(tracer.take_batch(), [[0], [1]]);
    let metrics = tracer.metrics.encode(Vec::new());
    let line = "millpond_spans_dropped_total{reason=\"buffer_full\"} 3\n";
    assert!(metrics.contains(line), "{metrics}");
}

#[test]
fn the_ratio_applies_only_to_messages_without_a_context() {
    let mut config = TracesConfig::default();
    config.sample_ratio = 0.25;
    let tracer = Tracer::new(&config, Arc::default());
    let traced = |message: Message| {
        let mut bytes = BytesMut::new();
        message.encode(Sequence(1), &mut bytes);
        let (view, _) = MessageView::split(&bytes).unwrap();
        let stored = (0..4_000).map(|offset| Stored {
            topic: TopicId(1),
            offset: Offset(offset),
            published_at: Timestamp(1),
        });
        stored.filter_map(|one| tracer.parent(one, &view)).count()
    };
    let with =
        |is_sampled| Message::new("x").trace_context(&context().unwrap().with_sampled(is_sampled));
    assert_eq!((traced(with(true)), traced(with(false))), (4_000, 0));
    assert!((900..1_100).contains(&traced(Message::new("x"))));
}
