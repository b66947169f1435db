//! Connections through a relay that stops forwarding, as a stale NAT entry or a network cut does.

use std::net::SocketAddr;
use std::time::Duration;

use millpond_drill::network::Relays;
use tokio::time::{sleep, timeout};

use crate::common::*;

/// Drops the packets from and to the source ports seen so far. A new port gets through.
fn cut_known_ports(relays: &Relays, broker: SocketAddr) {
    for client in relays.senders() {
        relays.cut(client, broker);
        relays.cut(broker, client);
    }
}

#[tokio::test]
async fn a_client_whose_source_port_is_black_holed_comes_back_from_another() {
    let (broker, _) = broker_with(|config| {
        config.quic.idle_timeout_ms = 1_500;
        config.quic.keep_alive_ms = 200;
    })
    .await;
    let relays = Relays::new(0);
    let target = broker.broker().listen_addr();
    let relay = relays.add(target).unwrap();
    let builder = builder(&broker).request_timeout(TIMEOUT);
    let client = builder.connect(&relay.to_string()).await.unwrap();
    cut_known_ports(&relays, target);
    timeout(TIMEOUT, client.ping()).await.unwrap().unwrap();
    drop(client);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_long_idle_timeout_carries_a_connection_through_a_cut() {
    let (broker, _) = broker_with(|config| config.quic.idle_timeout_ms = 60_000).await;
    let relays = Relays::new(0);
    let target = broker.broker().listen_addr();
    let relay = relays.add(target).unwrap();
    let builder = builder(&broker).request_timeout(Duration::from_secs(60));
    let client = builder.connect(&relay.to_string()).await.unwrap();
    cut_known_ports(&relays, target);
    // A request that changes something fails as ambiguous if its connection is lost.
    let create = client.create_topic("during-the-cut", Default::default());
    let heal = async {
        sleep(Duration::from_millis(6_500)).await;
        relays.heal();
    };
    tokio::join!(create, heal).0.unwrap();
    drop(client);
    broker.shutdown().await.unwrap();
}
