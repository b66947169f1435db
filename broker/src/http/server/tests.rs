//! Tests of the listener in a running broker. `tests/clients` has those that need real clients or processes.

use std::net::SocketAddr;

use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::{Broker, BrokerBuilder, Config};

fn builder(directory: &TempDir, api: SocketAddr) -> BrokerBuilder {
    let mut config = Config {
        data: directory.path().to_owned(),
        listen: ([127, 0, 0, 1], 0).into(),
        http: None,
        ..Config::default()
    };
    config.log.segment_bytes = 1 << 20;
    config.disk.reserve_bytes = 1 << 20;
    config.disk.soft_bytes = config.disk.hard_bytes;
    let mut builder = Broker::builder(config);
    builder.api_mut().listen = Some(api);
    builder
}

#[tokio::test]
async fn pipelined_requests_are_handled_in_order_on_one_connection() {
    let directory = TempDir::new().unwrap();
    let builder = builder(&directory, ([127, 0, 0, 1], 0).into());
    let broker = builder.start().await.unwrap();
    let mut stream = TcpStream::connect(broker.api_addr().unwrap()).await.unwrap();
    for (line, body, connection) in [
        ("PUT /v1/topics/a", "", "keep-alive"),
        ("PUT /v1/topics/a/subscriptions/b", "", "keep-alive"),
        ("GET /v1/topics/missing", "", "keep-alive"),
        ("POST /v1/topics/a/messages", "hello", "keep-alive"),
        ("POST /v1/topics/a/subscriptions/b/take", "", "close"),
    ] {
        let length = body.len();
        let request = format!(
            "{line} HTTP/1.1\r\nhost: localhost\r\nconnection: {connection}\r\ncontent-length: {length}\r\n\r\n{body}"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
    }
    let mut responses = String::new();
    stream.read_to_string(&mut responses).await.unwrap();
    let statuses = responses.split("HTTP/1.1 ").skip(1).map(|rest| &rest[..3]);
    assert_eq!(statuses.collect::<Vec<_>>(), ["201", "201", "404", "200", "200"]);
    assert!(responses.contains(r#""payload":"hello""#), "{responses}");
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_taken_port_stops_the_broker_unless_the_listener_is_optional() {
    let directory = TempDir::new().unwrap();
    let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut builder = builder(&directory, other.local_addr().unwrap());
    let error = builder.clone().start().await.err().unwrap().to_string();
    assert!(error.contains("already in use"), "{error}");

    builder.api_mut().is_optional = true;
    let broker = builder.start().await.unwrap();
    assert_eq!(broker.api_url(), None);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_taken_metrics_port_stops_the_broker_unless_that_listener_is_optional() {
    let directory = TempDir::new().unwrap();
    let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut builder = builder(&directory, ([127, 0, 0, 1], 0).into());
    builder.config_mut().http = other.local_addr().ok();
    let error = builder.clone().start().await.err().unwrap().to_string();
    assert!(error.contains("already in use"), "{error}");

    builder.config_mut().is_http_optional = true;
    let broker = builder.start().await.unwrap();
    assert_eq!(broker.http_addr(), None);
    broker.shutdown().await.unwrap();
}
