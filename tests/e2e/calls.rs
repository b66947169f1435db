//! Calls of protocol version 2, and settings that the broker adjusts before it logs them.

use bytes::Bytes;
use millpond_client::{
    ErrorCode, Nack, Offset, Request, StartAt, SubscriptionConfig, SubscriptionPatch,
};
use millpond_protocol::call::{CallFrame, ListRedrives, Method, ReplyFrame};
use millpond_protocol::control::Welcome;
use millpond_protocol::frame::FrameType;

use crate::common::{billing, broker, dead_letters, next, publish, quick_retries, subscribe};
use crate::raw::{Peer, RawConnection, RawStream, hello};

#[tokio::test]
async fn a_preview_changes_nothing_and_execution_recounts() {
    let (broker, client) = broker().await;
    let created =
        client.create_subscription("orders", "billing", quick_retries(1, 3), StartAt::Earliest);
    created.await.unwrap();
    publish(&client, &["a", "b"]).await;
    let seek = Request::SubscriptionSeek {
        topic: "orders".into(),
        name: "billing".into(),
        to: StartAt::Latest,
    };
    assert_eq!(client.preview(seek.clone()).await.unwrap().dropped, 2);
    publish(&client, &["c"]).await;
    assert_eq!(billing(&client).await.backlog, 3);
    let (_, impact) = client.execute(seek).await.unwrap();
    assert_eq!((impact.to, impact.dropped), (Some(Offset(3)), 3));
    assert_eq!(billing(&client).await.backlog, 0);

    let new_token = client.execute(Request::TokenNew { name: "t".into() });
    assert_eq!(new_token.await.unwrap_err().code(), Some(ErrorCode::Malformed));
    assert_eq!(client.tokens().await.unwrap(), []);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
#[rustfmt::skip]
async fn every_change_of_protocol_1_gets_the_kind_of_response_that_is_documented() {
    let (broker, client) = broker().await;
    publish(&client, &["a", "b"]).await;
    let t = || "orders".to_owned();
    let s = || "billing".to_owned();
    let cases = [
        (Request::TopicCreate { name: s(), config: Default::default() }, "Topic("),
        (Request::TopicUpdate { name: t(), patch: Default::default() }, "Topic("),
        (Request::SubscriptionCreate { topic: t(), name: s(), config: Default::default(), start: StartAt::Earliest }, "Subscription("),
        (Request::SubscriptionUpdate { topic: t(), name: s(), patch: Default::default() }, "Subscription("),
        (Request::SubscriptionPause { topic: t(), name: s() }, "Subscription("),
        (Request::SubscriptionResume { topic: t(), name: s() }, "Subscription("),
        (Request::SubscriptionSeek { topic: t(), name: s(), to: StartAt::Earliest }, "Subscription("),
        (Request::DeadRedrive { topic: t(), subscription: s(), filter: Default::default(), rate_per_s: None, target: Default::default() }, "Redrive("),
        (Request::DeadPurge { topic: t(), subscription: s(), filter: Default::default() }, "Purged { count: 0 }"),
        (Request::TopicPurge { name: t() }, "Purged { count: 2 }"),
        (Request::SubscriptionDelete { topic: t(), name: s() }, "Done"),
        (Request::TopicDelete { name: t(), force: false }, "Done"),
        (Request::TokenNew { name: s() }, "Token {"),
        (Request::TokenRevoke { name: s() }, "Done"),
    ];
    for (request, expected) in cases {
        let response = format!("{:?}", client.request(request.clone()).await.unwrap());
        assert!(response.starts_with(expected), "{request:?}: {response}");
    }
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_unknown_method_or_field_is_refused_and_the_connection_stays() {
    let (broker, _client) = broker().await;
    let peer = Peer::new(&broker);
    let connection = peer.dial(&broker).await.unwrap();
    let mut control = RawStream::open(&connection).await;
    control.control(FrameType::Hello, &hello(1, 9)).await;
    let welcome: Welcome = control.expect(FrameType::Welcome).await;
    assert_eq!(welcome.version, 2);
    let mut raw = RawConnection { connection, control };
    let cases: [(u32, &[u8], _); 4] = [
        (999, &[0], Some(ErrorCode::Version)),
        (ListRedrives::NUMBER, &[1, 99, 1, 1], Some(ErrorCode::Version)),
        (ListRedrives::NUMBER, &[1, 1], Some(ErrorCode::Malformed)),
        (ListRedrives::NUMBER, &[0], None),
    ];
    for (id, (method, fields, refusal)) in (1..).zip(cases) {
        let fields = Bytes::from_static(fields);
        raw.control.control(FrameType::Call, &CallFrame { id, method, fields }).await;
        let reply: ReplyFrame = raw.control.expect(FrameType::Reply).await;
        assert_eq!((reply.id, reply.result.err().map(|error| error.code)), (id, refusal));
    }
    raw.ping().await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn more_attempts_than_the_default_deliveries_all_happen() {
    let (broker, client) = broker().await;
    let mut consumer = subscribe(&client, "billing", quick_retries(0, 103)).await;
    publish(&client, &["fails"]).await;
    for _ in 0..103 {
        next(&mut consumer).await.nack(Nack::new("no")).await.unwrap();
    }
    assert_eq!(dead_letters(&client).await[0].failures, 103);
    consumer.close().await;
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn max_deliveries_follows_max_attempts_unless_it_was_chosen() {
    let (broker, client) = broker().await;
    let consumer = client.subscribe("orders", "billing");
    let consumer = consumer.create(quick_retries(1, 300), StartAt::Latest);
    consumer.open().await.unwrap().close().await;
    assert_eq!(billing(&client).await.config.max_deliveries, 400);
    for (attempts, chosen, expected) in [(350, None, 400), (500, None, 600), (900, Some(100), 100)]
    {
        let patch = SubscriptionPatch {
            max_attempts: Some(attempts),
            max_deliveries: chosen,
            ..SubscriptionPatch::default()
        };
        let view = client.update_subscription("orders", "billing", patch).await;
        assert_eq!(view.unwrap().config.max_deliveries, expected);
    }
    let config = SubscriptionConfig { max_deliveries: 7, ..quick_retries(1, 300) };
    let view = client.create_subscription("orders", "audit", config, StartAt::Latest);
    assert_eq!(view.await.unwrap().config.max_deliveries, 7);
    broker.shutdown().await.unwrap();
}
