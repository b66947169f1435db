//! Commands against a cluster whose feature level has not been raised.

use std::path::Path;

use millpond_broker::{Broker, BrokerBuilder, Config};
use serde_json::json;

use crate::common::{Server, port};
use crate::http;

/// Prepares a cluster of one member at level 1. A new cluster has the newest level, so this one continues an old log.
fn at_first_level(data: &Path) -> BrokerBuilder {
    let old = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/damage/stores/format-5-member");
    let log = data.join("log");
    std::fs::create_dir_all(&log).unwrap();
    for file in std::fs::read_dir(old).unwrap().flatten() {
        std::fs::copy(file.path(), log.join(file.file_name())).unwrap();
    }
    let listen = port::stable_address();
    let peer = port::stable_address();
    let mut config = Config { data: data.to_owned(), listen, http: None, ..Config::default() };
    config.shutdown_grace_ms = 0;
    config.log.segment_bytes = 1 << 20;
    config.log.snapshot_every_bytes = 1 << 20;
    config.disk.reserve_bytes = 1 << 20;
    config.disk.soft_bytes = config.disk.hard_bytes;
    config.api.listen = None;
    config.cluster.advertise = Some(listen.to_string());
    config.cluster.peer_listen = Some(peer);
    config.cluster.peer_advertise = Some(peer.to_string());
    config.cluster.level_max = 1;
    let builder = Broker::builder(config);
    builder.clone().recover_cluster().unwrap();
    builder
}

#[test]
fn a_rate_per_day_is_rounded_with_a_warning_and_applies_once() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let builder = at_first_level(&data);
    let listen = builder.config().listen.to_string();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let broker = runtime.block_on(builder.start()).unwrap();
    // The member refuses commands until it has elected itself.
    let server = Server { listen, data, retry_on: &[3, 5, 6] };
    server.wait_for("cluster status", |status| status["level"] == 1);

    let file = directory.path().join("topics.toml");
    std::fs::write(&file, "[topics.rated.subscriptions.shipping]\nrate = \"1/7s\"\n").unwrap();
    let apply = format!("apply --file {}", file.display());
    for line in [
        apply.as_str(),
        "subscription create rated billing --rate 1/7s",
        "subscription update rated billing --rate 1/7s",
    ] {
        let run = server.good(line);
        assert!(run.err.contains("rounded down to 514/h"), "{line}: {run:?}");
    }
    // This fails if the settings differ, and warns of nothing because it changes nothing.
    server.good("subscription create rated billing --rate 1/7s --if-not-exists");
    assert_eq!(server.json(&format!("{apply} --dry-run"))["changes"], json!([]));
    runtime.block_on(broker.shutdown()).unwrap();
}

#[test]
fn the_api_level_rises_only_with_the_feature_level() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let mut config = at_first_level(&data).config().clone();
    let api = port::stable_address();
    config.api.listen = Some(api);
    let api_level = || {
        let response = http::send_blocking(http::get(api, "/v1/whoami")).unwrap();
        response.json()["api_level"].clone()
    };
    let server = Server { listen: config.listen.to_string(), data, retry_on: &[3, 5, 6] };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    // Level 8 adds no field to any request.
    for (level, before, after) in [(6, 5, 6), (7, 6, 7), (8, 7, 7)] {
        config.cluster.level_max = level;
        let broker = runtime.block_on(Broker::builder(config.clone()).start()).unwrap();
        server.wait_for("cluster status", |status| status["members"][0]["level_max"] == level);
        assert_eq!(api_level(), before);
        server.good("cluster upgrade --yes");
        assert_eq!(api_level(), after);
        runtime.block_on(broker.shutdown()).unwrap();
    }
}
