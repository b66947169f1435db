//! Calls of protocol version 2, and settings that the broker adjusts before it logs them.

use bytes::Bytes;
use millpond_client::{
    ErrorCode, Filter, Nack, Offset, Request, StartAt, SubscriptionConfig, SubscriptionPatch,
    SubscriptionRules,
};
use millpond_protocol::call::{
    BulkEdit, CallFrame, CancelJob, Configure, Describe, Described, EditAction, JobList, JobStatus,
    ListJobs, ListRedrives, Method, ReplyFrame, Selection, ShowJob, UnknownTags, Value,
};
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
async fn a_connection_of_version_1_has_no_calls() {
    let (broker, _client) = broker().await;
    let mut raw = Peer::new(&broker).connect(&broker).await;
    let call = CallFrame { id: 1, method: ListRedrives::NUMBER, fields: Bytes::from_static(&[0]) };
    raw.control.control(FrameType::Call, &call).await;
    assert_eq!(raw.control.refusal().await.code, ErrorCode::Malformed);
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

/// Makes a call, and returns the fields of its reply.
async fn call<M: Method>(raw: &mut RawConnection, call: M) -> Bytes {
    let id = 1;
    let method = M::NUMBER;
    let fields = call.encode().into();
    raw.control.control(FrameType::Call, &CallFrame { id, method, fields }).await;
    let reply: ReplyFrame = raw.control.expect(FrameType::Reply).await;
    reply.result.unwrap()
}

#[tokio::test]
async fn a_client_that_has_no_quotes_can_read_a_quoted_filter_and_send_it_back() {
    // Decoded in this way, a filter stays as it was sent.
    fn as_sent<T: Value>(fields: &[u8]) -> T {
        T::decode(fields, UnknownTags::Refuse).unwrap()
    }
    let (broker, client) = broker().await;
    let quoted = Filter::new([r#"team=="Sales, EMEA""#]).unwrap();
    let rules = SubscriptionRules::new().filter(quoted.clone());
    let config = SubscriptionConfig::default();
    let created =
        client.create_subscription_with("orders", "billing", config, StartAt::Earliest, rules);
    created.await.unwrap();
    let mut raw = Peer::new(&broker).connect_as(&broker, 2).await;
    let topic = "orders".to_owned();
    let name = "billing".to_owned();

    let describe = Describe { topic: topic.clone(), subscription: Some(name.clone()) };
    let fields = call(&mut raw, describe).await;
    let described = Described::decode(&fields, UnknownTags::Skip).unwrap();
    assert_eq!(described.subscription_rules.filter.as_ref(), Some(&quoted));
    let subscription_rules =
        as_sent::<millpond_protocol::call::Description>(&fields).subscription_rules;
    let wrapped = subscription_rules.filter.clone().unwrap();
    assert!(wrapped.conditions().eq([r#"mp-quoted!=team=="Sales, EMEA""#]));

    let selection = Selection::all().filter(wrapped.clone());
    let edit = BulkEdit::new(&topic, Some(&name), EditAction::Cancel, selection);
    let started: JobStatus = as_sent(&call(&mut raw, edit).await);
    let job = started.job;
    let shown: JobStatus = as_sent(&call(&mut raw, ShowJob { job }).await);
    let cancelled: JobStatus = as_sent(&call(&mut raw, CancelJob { job }).await);
    let mut listed: JobList = as_sent(&call(&mut raw, ListJobs::default()).await);
    for status in [started, shown, cancelled, listed.jobs.remove(0)] {
        assert_eq!(status.selection.filter, wrapped);
    }
    assert_eq!(client.job_status(job).await.unwrap().selection.filter, quoted);

    let patch = SubscriptionPatch::default();
    let request = Some(Request::SubscriptionUpdate { topic, name, patch });
    call(&mut raw, Configure { request, subscription_rules, ..Configure::default() }).await;
    // The wrapped condition, taken literally, would let this message through.
    publish(&client, &["no team"]).await;
    crate::common::wait_until(&client, |view| view.backlog == 0).await;
    broker.shutdown().await.unwrap();
}
