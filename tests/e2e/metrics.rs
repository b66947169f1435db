//! The formats of `/metrics`, and its per-subscription, build and process series.

use std::net::SocketAddr;

use millpond_client::{Nack, Offset, StartAt, SubscriptionConfig, SubscriptionMode};
use tokio::time::timeout;

use crate::common::{TIMEOUT, next, publish, quick_retries, subscribe, wall_us};
use crate::health::broker;
use crate::http;

/// Returns the whole response, including its headers.
async fn scrape(at: SocketAddr, accept: &str) -> String {
    let request = http::get(at, "/metrics").header("Accept", accept);
    http::send(request.timeout(TIMEOUT)).await.unwrap().to_string()
}

fn value(text: &str, series: &str) -> Option<f64> {
    let found = text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
    found.map(|number| number.parse().unwrap())
}

/// Returns a subscription's deliveries, acks, failures and dead letters.
async fn counts(http: SocketAddr, subscription: &str) -> [Option<f64>; 4] {
    let text = scrape(http, "*/*").await;
    let labels = format!("{{topic=\"orders\",subscription=\"{subscription}\"}}");
    ["delivered", "acked", "failed", "dead"]
        .map(|name| value(&text, &format!("millpond_subscription_{name}_total{labels}")))
}

#[tokio::test]
async fn the_format_follows_the_accept_header() {
    let (broker, _client, http) = broker().await;
    let text = scrape(http, "*/*").await;
    assert!(text.contains("content-type: text/plain; version=0.0.4"), "{text}");
    assert!(text.contains("# TYPE millpond_published_total counter\n"), "{text}");
    let counters =
        text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter"));
    for name in counters {
        assert!(name.ends_with("_total") && text.contains(&format!("# HELP {name} ")), "{name}");
    }
    assert!(!text.contains("# EOF"), "{text}");

    let text = scrape(http, "application/openmetrics-text; version=1.0.0").await;
    assert!(text.contains("content-type: application/openmetrics-text"), "{text}");
    assert!(text.contains("# TYPE millpond_published counter\n"), "{text}");
    assert!(text.ends_with("# EOF\n"), "{text}");
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn each_subscription_has_its_own_counters_until_it_is_deleted() {
    let (broker, client, http) = broker().await;
    let mut billing = subscribe(&client, "billing", quick_retries(5, 3)).await;
    publish(&client, &["a", "b", "dead"]).await;
    for _ in 0..2 {
        next(&mut billing).await.ack().await.unwrap();
    }
    for _ in 0..3 {
        next(&mut billing).await.nack(Nack::new("no")).await.unwrap();
    }
    assert_eq!(counts(http, "billing").await, [5.0, 2.0, 3.0, 1.0].map(Some));
    let text = scrape(http, "*/*").await;
    let labels = r#"topic="orders",subscription="billing""#;
    let entered = format!("millpond_subscription_ledger_entered_total{{{labels}}}");
    assert_eq!(value(&text, &entered), Some(3.0));
    for (cause, count) in [("acked", 2.0), ("dead_lettered", 1.0), ("dropped", 0.0)] {
        let name = "millpond_subscription_ledger_finished_total";
        let series = format!("{name}{{{labels},cause=\"{cause}\"}}");
        assert_eq!(value(&text, &series), Some(count), "{cause}");
    }

    let stream =
        SubscriptionConfig { mode: SubscriptionMode::Stream, ..SubscriptionConfig::default() };
    let created = client.create_subscription("orders", "ledger", stream, StartAt::Latest);
    created.await.unwrap();
    assert_eq!(counts(http, "ledger").await, [Some(0.0); 4]);
    let mut ledger = client.subscribe("orders", "ledger").open_stream().await.unwrap();
    publish(&client, &["c", "d", "e"]).await;
    for _ in 0..3 {
        timeout(TIMEOUT, ledger.next()).await.unwrap().unwrap().unwrap();
    }
    ledger.commit(Offset(5)).await.unwrap();
    assert_eq!(counts(http, "ledger").await, [3.0, 2.0, 0.0, 0.0].map(Some));

    client.delete_subscription("orders", "ledger").await.unwrap();
    assert_eq!(counts(http, "ledger").await, [None; 4]);

    // Replaying the log must not count the same events again.
    drop(billing);
    let broker = broker.restart().await.unwrap();
    let http = broker.broker().http_addr().unwrap();
    assert_eq!(counts(http, "billing").await[1], Some(0.0));
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn build_and_process_metrics_are_plausible() {
    let (broker, _client, http) = broker().await;
    let text = scrape(http, "text/plain").await;
    let build = format!("millpond_build_info{{version=\"{}\"}}", env!("CARGO_PKG_VERSION"));
    assert_eq!(value(&text, &build), Some(1.0), "{text}");
    let process = |name| value(&text, &format!("process_{name}")).unwrap();
    assert!(process("cpu_seconds_total") > 0.0);
    assert!((1e6..process("virtual_memory_bytes")).contains(&process("resident_memory_bytes")));
    assert!((3.0..=process("max_fds")).contains(&process("open_fds")));
    let age = wall_us() as f64 / 1e6 - process("start_time_seconds");
    assert!((-2.0..3_600.0).contains(&age), "{age}");
    broker.shutdown().await.unwrap();
}
