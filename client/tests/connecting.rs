//! Tests connecting, control requests and their error messages against a scripted broker.

use std::time::Duration;

use crate::fake::{FakeBroker, WIDE, with_timeout};
use millpond_client::{
    Client, ClientBuilder, DeadFilter, Delivery, Error, ErrorClass, ErrorCode, Job, Offset,
    Receipt, Request, Response, SettleReceipt, StreamSubscription, Subscription, TopicConfig,
    WireError,
};
use millpond_protocol::control::Welcome;
use millpond_protocol::frame::FrameType;
use rcgen::date_time_ymd;

#[tokio::test]
async fn the_hello_carries_the_token_and_the_name() {
    let broker = FakeBroker::start();
    let url = broker.url();
    let builder = broker.client().token("secret").name("billing");
    let connecting = tokio::spawn(async move { builder.connect(&url).await });
    let (_connection, hello, mut control) = broker.hello().await;
    assert_eq!(hello.token.as_deref(), Some("secret"));
    assert_eq!(hello.client_name, "billing");
    let refusal = WireError::new(ErrorCode::Unauthorized, "the token is not known");
    control.write(FrameType::Error, &refusal).await;
    let error = with_timeout(connecting).await.unwrap().err().unwrap();
    assert_eq!(error.code(), Some(ErrorCode::Unauthorized));
    assert_eq!(error.to_string(), "the token is not known");
}

#[tokio::test]
async fn a_connection_refused_for_lack_of_memory_gives_advice() {
    let broker = FakeBroker::start();
    let builder = broker.client();
    let url = broker.url();
    let connecting = tokio::spawn(async move { builder.connect(&url).await });
    let (_connection, _, mut control) = broker.hello().await;
    let refusal = WireError::new(ErrorCode::Memory, "close some connections");
    control.write(FrameType::Error, &refusal).await;
    let error = with_timeout(connecting).await.unwrap().err().unwrap();
    assert_eq!(error.to_string(), refusal.message);
    assert_eq!(error.code(), Some(refusal.code));
    assert!(error.is_retriable());
}

#[tokio::test]
async fn a_hello_that_is_too_long_is_the_clients_fault() {
    let broker = FakeBroker::start();
    let url = broker.url();
    let connecting = broker.client().name("n".repeat(5_000)).connect(&url);
    let error = tokio::select! {
        result = with_timeout(connecting) => result.err().unwrap(),
        _ = broker.hello() => panic!("the hello must not be sent"),
    };
    assert_eq!(error.code(), Some(ErrorCode::TooLarge));
    assert_eq!(error.class(), ErrorClass::RequestFatal);
}

#[tokio::test]
async fn a_client_that_has_connected_says_so_at_once() {
    let broker = FakeBroker::start();
    let (client, _connection) = broker.connected().await;
    assert!(client.is_connected() && client.welcome().is_some());
}

#[tokio::test]
async fn a_certificate_of_another_ca_is_explained() {
    let broker = FakeBroker::start();
    let stranger = FakeBroker::start();
    let error = certificate_error(&broker, stranger.client()).await;
    assert!(error.contains("not signed by the CA that was given"), "{error}");
}

#[tokio::test]
async fn a_certificate_with_another_name_or_time_is_explained() {
    let name = FakeBroker::with_certificate(|shown| shown.subject_alt_names.clear());
    let past = FakeBroker::with_certificate(|shown| shown.not_after = date_time_ymd(2001, 1, 1));
    let future = FakeBroker::with_certificate(|shown| shown.not_before = date_time_ymd(4000, 1, 1));
    for (broker, said) in [
        (name, "is not valid for \"localhost\""),
        (past, "has expired"),
        (future, "is not valid yet"),
    ] {
        let error = certificate_error(&broker, broker.client()).await;
        assert!(error.contains(said), "{error}");
    }
}

/// Returns the error with which a client rejects the broker's certificate.
async fn certificate_error(broker: &FakeBroker, builder: ClientBuilder) -> String {
    let url = broker.url();
    let error = tokio::select! {
        result = builder.connect(&url) => result.expect_err("the certificate must be rejected"),
        _ = broker.hello() => panic!("the handshake must fail"),
    };
    error.to_string()
}

/// The broker may switch to a certificate from another CA while its clients keep running.
#[tokio::test]
async fn a_ca_file_that_was_replaced_is_read_again() {
    let broker = FakeBroker::start();
    let ca = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(ca.path(), &broker.ca_pem).unwrap();
    let builder = Client::builder().ca_file(ca.path());
    let (_client, connection) = broker.connected_as(builder).await;
    drop(connection);
    let broker = broker.stop().await.renewed().start_again().await;
    std::fs::write(ca.path(), &broker.ca_pem).unwrap();
    broker.accept().await;
}

#[tokio::test]
async fn debug_output_has_names_but_not_the_token() {
    fn is_debug<T: std::fmt::Debug>() {}
    is_debug::<(Delivery, Job, Receipt, SettleReceipt)>();
    is_debug::<(Subscription, StreamSubscription)>();

    let broker = FakeBroker::start();
    let builder = broker.client().token("mp_secret");
    assert!(!format!("{builder:?}").contains("secret"));
    let (client, connection) = broker.connected_as(builder).await;
    assert_eq!(format!("{client:?}"), r#"Client { name: "test", .. }"#);
    let opening = client.producer("orders").open();
    let (producer, _stream) = tokio::join!(opening, connection.producer(0, WIDE));
    let shown = format!("{:?}", producer.unwrap());
    assert_eq!(shown, r#"Producer { topic: "orders", .. }"#);
}

#[tokio::test]
async fn an_unreachable_broker_is_reported_within_the_timeout() {
    let broker = FakeBroker::start();
    let builder = broker.client();
    let url = broker.url();
    drop(broker.stop().await);
    let limit = Duration::from_millis(200);
    let error = with_timeout(builder.connect_timeout(limit).connect(&url)).await;
    let error = error.err().unwrap();
    assert!(matches!(error, Error::Connect(_)), "{error:?}");
    assert!(error.to_string().contains("is the broker running"), "{error}");
}

#[tokio::test]
async fn responses_are_matched_to_requests_in_any_order() {
    let broker = FakeBroker::start();
    let (client, mut connection) = broker.connected().await;
    let start_request = |name: &'static str| {
        let client = client.clone();
        tokio::spawn(async move { client.new_token(name).await })
    };
    let first = start_request("a");
    let second = start_request("b");
    let one = connection.request().await;
    let two = connection.request().await;
    for (id, request) in [two, one] {
        let Request::TokenNew { name } = request else { panic!("{request:?}") };
        let token = format!("token of {name}");
        let response = Response::Token { name, token };
        connection.respond(id, Ok(response)).await;
    }
    assert_eq!(with_timeout(first).await.unwrap(), Ok("token of a".to_owned()));
    assert_eq!(with_timeout(second).await.unwrap(), Ok("token of b".to_owned()));
}

/// Otherwise the two sides could deadlock, each waiting for the other to read.
#[tokio::test]
async fn responses_are_read_while_a_large_request_is_being_written() {
    let broker = FakeBroker::start();
    let (client, mut connection) = broker.connected().await;
    let start_request = || {
        let client = client.clone();
        let offsets = (1 << 40..).take(200_000).map(Offset).collect();
        let filter = DeadFilter { offsets, ..DeadFilter::default() };
        tokio::spawn(async move { client.purge_dead_letters("t", "s", filter).await })
    };
    let requested = [start_request(), start_request(), start_request()];
    let (first, _) = connection.request().await;
    // Write more than the client's receive window before reading any more of its request.
    let nobodys = Response::Token { name: "n".repeat(1 << 20), token: String::new() };
    with_timeout(async {
        for _ in 0..8 {
            connection.respond(u64::MAX, Ok(nobodys.clone())).await;
        }
    })
    .await;
    let mut ids = vec![first];
    for _ in 1..requested.len() {
        ids.push(connection.request().await.0);
    }
    for id in ids {
        connection.respond(id, Ok(Response::Purged { count: 1 })).await;
    }
    for broker_response in requested {
        assert_eq!(with_timeout(broker_response).await.unwrap(), Ok(1));
    }
}

#[tokio::test]
async fn only_idempotent_requests_are_retried_after_a_lost_response() {
    let broker = FakeBroker::start();
    let (client, mut connection) = broker.connected().await;
    let asking = {
        let client = client.clone();
        tokio::spawn(async move { client.tokens().await })
    };
    let creating = {
        let client = client.clone();
        tokio::spawn(async move { client.create_topic("t", TopicConfig::default()).await })
    };
    connection.request().await;
    connection.request().await;
    connection.disconnect();
    let mut connection = broker.accept().await;
    let (id, again) = connection.request().await;
    assert_eq!(again, Request::TokenList);
    connection.respond(id, Ok(Response::Tokens(vec![]))).await;
    assert_eq!(with_timeout(asking).await.unwrap(), Ok(vec![]));
    let error = with_timeout(creating).await.unwrap().unwrap_err();
    assert_eq!(error, Error::Ambiguous);
}

#[tokio::test]
async fn a_busy_broker_is_asked_again() {
    let broker = FakeBroker::start();
    let (client, mut connection) = broker.connected().await;
    let asking = tokio::spawn(async move { client.ping().await });
    let (id, _) = connection.request().await;
    let busy = WireError::new(ErrorCode::Busy, "busy").retry_after(1);
    connection.respond(id, Err(busy)).await;
    let (id, _) = connection.request().await;
    connection.respond(id, Ok(Response::Done)).await;
    assert_eq!(with_timeout(asking).await.unwrap(), Ok(()));
}

#[tokio::test]
async fn the_circuit_opens_after_too_many_timeouts() {
    let broker = FakeBroker::start();
    let builder = broker
        .client()
        .request_timeout(Duration::from_millis(30))
        .circuit_breaker(2, Duration::from_secs(60));
    let (client, _connection) = broker.connected_as(builder).await;
    for _ in 0..2 {
        let error = client.ping().await.unwrap_err();
        assert!(matches!(error, Error::Timeout { .. }), "{error:?}");
    }
    let error = client.ping().await.unwrap_err();
    assert!(matches!(error, Error::CircuitOpen { .. }), "{error:?}");
    assert_eq!(error.class(), ErrorClass::Retriable);
}

#[tokio::test]
async fn the_circuit_closes_when_a_producer_or_consumer_is_opened() {
    let broker = FakeBroker::start();
    let builder = broker
        .client()
        .request_timeout(Duration::from_millis(500))
        .circuit_breaker(1, Duration::from_millis(500));
    let (client, connection) = broker.connected_as(builder).await;
    client.ping().await.unwrap_err();
    let error = client.producer("t").open().await.err().unwrap();
    assert!(matches!(error, Error::CircuitOpen { .. }), "{error:?}");
    tokio::time::sleep(Duration::from_millis(600)).await;
    let (first, (_, mut stream)) =
        tokio::join!(client.producer("t").open(), connection.producer(0, WIDE));
    let (second, _) = tokio::join!(client.producer("t").open(), stream.next_producer(0, WIDE));
    assert!(first.is_ok() && second.is_ok());
}

#[tokio::test]
async fn the_circuit_closes_when_the_broker_is_back() {
    let broker = FakeBroker::start();
    let builder = broker.client().circuit_breaker(1, Duration::from_secs(60));
    let (client, connection) = broker.connected_as(builder).await;
    connection.disconnect();
    let stopped = broker.stop().await;
    with_timeout(async {
        while !matches!(client.producer("t").open().await, Err(Error::CircuitOpen { .. })) {}
    })
    .await;
    let broker = stopped.start_again().await;
    let mut connection = broker.accept().await;
    let pinging = with_timeout(async {
        while !client.is_connected() {
            tokio::task::yield_now().await;
        }
        client.ping().await
    });
    let responding = async {
        let (id, _) = connection.request().await;
        connection.respond(id, Ok(Response::Done)).await;
    };
    let (pinged, ()) = tokio::join!(pinging, responding);
    assert_eq!(pinged, Ok(()));
}

#[tokio::test]
async fn closing_the_client_tells_the_broker() {
    let broker = FakeBroker::start();
    let (client, connection) = broker.connected().await;
    let other = client.clone();
    with_timeout(client.close()).await.unwrap();
    let reason = with_timeout(connection.connection.closed()).await;
    assert!(matches!(reason, quinn::ConnectionError::ApplicationClosed(_)), "{reason:?}");
    assert_eq!(other.ping().await, Err(Error::Closed));
}

#[tokio::test]
async fn a_broker_before_0_7_is_refused_with_the_advice_to_upgrade_it() {
    for (version, release) in [(1, "0.1.0"), (2, "0.6.0")] {
        let broker = FakeBroker::start();
        let accepting = async {
            let (connection, _, mut control) = broker.hello().await;
            let broker_version = release.to_owned();
            let welcome = Welcome { version, store_id: [7; 16], recovery_epoch: 1, broker_version };
            control.write(FrameType::Welcome, &welcome).await;
            (connection, control)
        };
        let url = broker.url();
        let connecting = Box::pin(broker.client().connect(&url));
        let (connected, _connection) = tokio::join!(connecting, accepting);
        let expected = format!(
            "the broker has version {release}, but this client needs 0.7.0 or later; upgrade the broker"
        );
        assert_eq!(connected.unwrap_err(), Error::Version(expected));
    }
}
