//! Commands against a cluster that was recovered from the log of a member at feature level 1.

use std::path::Path;

use millpond_broker::{Broker, BrokerBuilder, Config};
use serde_json::json;

use crate::common::{Server, port};
use crate::http;

fn recovered(data: &Path) -> BrokerBuilder {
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
    config.api.listen = Some(port::stable_address());
    config.cluster.advertise = Some(listen.to_string());
    config.cluster.peer_listen = Some(peer);
    config.cluster.peer_advertise = Some(peer.to_string());
    let builder = Broker::builder(config);
    builder.clone().recover_cluster().unwrap();
    builder
}

#[test]
fn it_serves_at_level_7_and_only_the_next_level_needs_an_upgrade() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let builder = recovered(&data);
    let listen = builder.config().listen.to_string();
    let api = builder.config().api.listen.unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let broker = runtime.block_on(builder.start()).unwrap();
    // The member refuses commands until it has elected itself.
    let server = Server { listen, data, retry_on: &[3, 5, 6] };
    assert_eq!(server.json("cluster status")["level"], 7);
    let caller = http::send_blocking(http::get(api, "/v1/whoami")).unwrap();
    assert_eq!(caller.json()["api_level"], 7);
    server.good("topic create rated");
    server.good("subscription create rated billing --rate 1/d --expire-after 1d");

    let upgraded = server.json("cluster upgrade --yes");
    assert_eq!(upgraded, json!({"done": true, "level": 8, "previous_level": 7}));
    runtime.block_on(broker.shutdown()).unwrap();
}
