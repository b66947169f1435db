//! Checks the configuration, the metrics and the findings in the manual against the code.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use millpond_parse::{duration, size};
use millpond_protocol::control::{StatusView, SubscriptionView, TopicView};
use millpond_protocol::{
    ErrorCode, Offset, SubscriptionConfig, SubscriptionId, Timestamp, TopicConfig, TopicId,
};
use millpond_queue::{Counters, SubscriptionCounters};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::observe::metrics::{self, BrokerMetrics};
use crate::status::cluster_state::{MemberHealth, PeerHealth, Replication};
use crate::status::finding::Kind;
use crate::{BrokerBuilder, ConfigError, EmbeddedBroker};

#[test]
fn the_config_reference_lists_every_key_with_its_default() {
    let defaults = values_by_key(&BrokerBuilder::load(None).unwrap());
    let rows = rows("config.md", "## Keys", "## Value formats");
    let documented: BTreeSet<_> = rows.iter().map(|row| &row[0]).collect();
    assert_eq!(documented, defaults.keys().collect());

    for row in &rows {
        let key = &row[0];
        let default = &row[1];
        let documented = match default.as_str() {
            "unset" => Value::Null,
            _ => values_by_key(&load(key, default).unwrap())[key].clone(),
        };
        // A cgroup limit on the test machine can lower this default.
        let is_lowered = key == "memory.budget_bytes" && defaults[key].as_u64() < Some(512 << 20);
        assert!(is_lowered || documented == defaults[key], "{key}");
    }
}

#[test]
fn the_config_reference_has_the_enforced_ranges() {
    let mut checked = 0;
    for row in rows("config.md", "## Keys", "## Value formats") {
        let key = &row[0];
        let range = &row[2];
        let Some((_, max)) = range.split_once(" to ").filter(|_| !range.starts_with("from")) else {
            continue;
        };
        let max = match key.rsplit('_').next() {
            Some("bytes") => size::parse(max).unwrap(),
            Some("ms") => duration::parse_ms(max).unwrap(),
            _ => max.parse().unwrap(),
        };
        let error = load(key, &(max + 1).to_string()).unwrap_err().to_string();
        assert!(error.contains(&format!("must be from {range} ")), "{error}");
        checked += 1;
    }
    assert!(checked >= 13, "only {checked} ranges were recognized");
}

#[tokio::test]
async fn the_metrics_reference_lists_every_metric_with_its_type_and_labels() {
    let mut exported = describe(&scrape_empty_broker().await);
    exported.extend(describe(&metrics_of_a_busy_broker()));
    let documented: BTreeMap<_, _> = rows("metrics.md", "## Broker", "\0")
        .iter()
        .map(|row| (row[0].clone(), (row[1].clone(), row[2].clone())))
        .collect();
    let differences: BTreeSet<_> = exported
        .keys()
        .chain(documented.keys())
        .filter(|name| exported.get(*name) != documented.get(*name))
        .map(|name| (name, exported.get(name), documented.get(name)))
        .collect();
    assert!(differences.is_empty(), "(name, exported, documented): {differences:#?}");
}

#[test]
fn the_manual_lists_every_finding_with_its_severity() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operate/troubleshooting.md");
    let page = std::fs::read_to_string(path).unwrap();
    for kind in Kind::ALL {
        let row = format!("| `{}` | {} |", kind.code(), kind.severity().as_str());
        assert!(page.contains(&row), "{row}");
    }
}

/// Returns the cells, without backticks, of the table rows between two headings that start with a code span.
fn rows(page: &str, from: &str, to: &str) -> Vec<Vec<String>> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference");
    let text = std::fs::read_to_string(directory.join(page)).unwrap();
    let section = text.split_once(from).unwrap().1.split(to).next().unwrap();
    let cells = |row: &str| row.split('|').map(|cell| cell.trim().replace('`', "")).collect();
    section.lines().filter_map(|line| line.strip_prefix("| `")).map(cells).collect()
}

/// Loads a file that sets one key.
fn load(key: &str, value: &str) -> Result<BrokerBuilder, ConfigError> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), format!("{key} = {value}")).unwrap();
    BrokerBuilder::load(Some(file.path()))
}

/// Returns every setting by its dotted key. This goes through JSON because TOML omits unset values.
fn values_by_key(builder: &BrokerBuilder) -> BTreeMap<String, Value> {
    let mut values = BTreeMap::new();
    let mut pending = vec![(String::new(), serde_json::to_value(builder).unwrap())];
    while let Some((key, value)) = pending.pop() {
        if let Value::Object(section) = value {
            pending
                .extend(section.into_iter().map(|(name, value)| (format!("{key}.{name}"), value)));
        } else {
            values.insert(key[1..].to_owned(), value);
        }
    }
    values
}

/// Returns the type and the label names of each metric that has a sample in the OpenMetrics `text`.
fn describe(text: &str) -> BTreeMap<String, (String, String)> {
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    let describe_one = |(family, kind): (&str, &str)| {
        let (name, series) = match kind {
            "counter" => (format!("{family}_total"), format!("{family}_total")),
            "histogram" | "summary" => (family.to_owned(), format!("{family}_count")),
            _ => (family.to_owned(), family.to_owned()),
        };
        let mut samples = text.lines().filter_map(|line| line.strip_prefix(&series));
        let sample = samples.find(|rest| rest.starts_with(['{', ' ']))?;
        let labels = sample.split(['{', ',']).filter_map(|pair| Some(pair.split_once('=')?.0));
        Some((name, (kind.to_owned(), labels.collect::<Vec<_>>().join(", "))))
    };
    types.filter_map(describe_one).collect()
}

async fn scrape_empty_broker() -> String {
    let embedded =
        EmbeddedBroker::start_with(|config| config.http = Some(([127, 0, 0, 1], 0).into()));
    let embedded = embedded.await.unwrap();
    let address = embedded.broker().http_addr().unwrap();
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    let request = "GET /metrics HTTP/1.0\r\nAccept: application/openmetrics-text\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    embedded.shutdown().await.unwrap();
    response
}

/// Returns the metrics that need topics, subscriptions, traffic or a cluster, and those that a slow scrape would omit.
fn metrics_of_a_busy_broker() -> String {
    let status = status();
    let mut samples = metrics::of_status(&status);
    samples.extend(metrics::of_counters(&Counters::default()));
    samples.extend(metrics::of_log_space(&Default::default()));
    samples.extend(metrics::of_erasure(0, 0));
    samples.extend([metrics::of_topics(1), metrics::of_clock(0)]);
    samples.push(metrics::of_token_expiry(Timestamp(0)));
    samples.push(metrics::of_drops(&status.topics[0], 1));
    samples.push(metrics::of_unclaimed(&status.topics[0], 1));
    let subscription = &status.subscriptions[0];
    samples
        .extend(metrics::of_subscription_counters(subscription, SubscriptionCounters::default()));
    let mut lanes = millpond_protocol::call::LaneCounts::default();
    lanes.keys = Some(1);
    lanes.priorities = vec![1];
    samples.extend(metrics::of_demand(subscription, 1));
    samples.push(metrics::of_problem(subscription, "paused"));
    samples.push(metrics::of_topic_problem(&Default::default()));
    let paused = millpond_protocol::call::TaskProblemKind::Paused;
    samples.push(metrics::of_task_problem(subscription, None, paused));
    let mut task = millpond_protocol::call::TaskStatus::default();
    task.last_success_at = Some(Timestamp(0));
    samples.extend(metrics::of_lanes(subscription, &lanes));
    samples.extend(metrics::of_ledger(subscription, &Default::default()));
    let mut peer =
        PeerHealth { replication: Some(Replication::default()), ..PeerHealth::default() };
    peer.contact.round_trips.push_back(Duration::ZERO);
    samples.extend(metrics::of_agreement(&Default::default(), 0));
    samples.extend(metrics::of_member(&MemberHealth {
        is_serving: true,
        peers: vec![peer],
        ..MemberHealth::default()
    }));

    let metrics = BrokerMetrics::new();
    metrics.refused(ErrorCode::Memory);
    metrics.api.responded("native", 200);
    metrics.observe_credit_wait(ErrorCode::Memory, Duration::ZERO);
    metrics.scrape(samples, &[task])
}

/// Returns a status with one topic and one subscription, in which every optional value is set.
fn status() -> StatusView {
    let topic = TopicView {
        name: "orders".to_owned(),
        id: TopicId(1),
        config: TopicConfig::default(),
        first: Offset(0),
        next: Offset(1),
        bytes: 1,
        delayed: 0,
        subscriptions: 1,
        created_at: Timestamp(0),
        dead_letters: Some(1),
        oldest_dead_at: Some(Timestamp(0)),
    };
    let subscription = SubscriptionView {
        topic: "orders".to_owned(),
        name: "billing".to_owned(),
        id: SubscriptionId(1),
        config: SubscriptionConfig::default(),
        dead_letter: "orders.billing.dead".to_owned(),
        paused: true,
        floor: Offset(0),
        backlog: 1,
        ready: 1,
        in_flight: 0,
        scheduled: 0,
        dead: 0,
        consumers: 0,
        oldest_ready_ms: Some(0),
        next_due: Some(Timestamp(0)),
        pinned_bytes: 1,
        stalled: Some("paused".to_owned()),
    };
    StatusView {
        broker_version: String::new(),
        store_id: [0; 16],
        recovery_epoch: 1,
        ready: true,
        remarks: Vec::new(),
        now: Timestamp(0),
        uptime_ms: 0,
        topics: vec![topic],
        subscriptions: vec![subscription],
        connections: 0,
        log_bytes: 0,
        segments: 1,
        appended: 1,
        durable: 1,
        memory_used: 0,
        memory_budget: 0,
        disk_free: 0,
        disk_total: 0,
    }
}
