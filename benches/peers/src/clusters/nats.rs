//! Three NATS servers, with three replicas of both the stream and the consumer.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use async_nats::jetstream;
use async_nats::jetstream::stream::{ClusterInfo, PeerInfo};
use serde_json::Value;

use super::{Cluster, NODES, http_get, node_dir};
use crate::child::{Child, eventually, free_port};
use crate::peer::{Durability, Peer};
use crate::servers::nats::{
    Publisher, Receiver, STREAM, connect, consumer_config, start_node, stream_config,
};
use crate::servers::nats_batch::{Batched, NatsStream};

pub struct NatsCluster {
    nodes: Vec<Node>,
    admin: jetstream::Context,
}

struct Node {
    name: String,
    port: u16,
    child: Child,
}

impl Peer for NatsCluster {
    type Producer = Publisher;
    type Consumer = Receiver;

    async fn start(durability: Durability, dir: &Path) -> Result<Self> {
        let routes = (0..NODES).map(|_| Ok(format!("127.0.0.1:{}", free_port()?)));
        let routes = routes.collect::<Result<Vec<_>>>()?;
        let urls: Vec<_> = routes.iter().map(|route| format!("nats://{route}")).collect();
        let mut nodes = Vec::new();
        let mut monitors = Vec::new();
        for (number, route) in routes.iter().enumerate() {
            let name = format!("node{number}");
            let port = free_port()?;
            let http = free_port()?;
            let settings = format!(
                "server_name: {name}\nhttp: \"127.0.0.1:{http}\"\n\
                 cluster {{ name: peers, listen: {route:?}, routes: {urls:?} }}\n"
            );
            let child = start_node(durability, &node_dir(dir, number)?, port, &settings).await?;
            nodes.push(Node { name, port, child });
            monitors.push(http);
        }
        for http in monitors {
            eventually(async || check_node(http, durability).await).await?;
        }
        let admin = connect(nodes[0].port).await?;
        Ok(Self { nodes, admin })
    }

    fn pids(&self) -> Vec<u32> {
        self.nodes.iter().map(|node| node.child.pid).collect()
    }

    async fn producer(&self) -> Result<Publisher> {
        Publisher::open(self.stream_port().await?).await
    }

    /// Connects to the consumer's leader, which makes the deliveries. It need not be the stream's leader.
    async fn consumer(&self, prefetch: u32) -> Result<Receiver> {
        let config = consumer_config(NODES);
        let create =
            async || Ok(self.admin.create_consumer_on_stream(config.clone(), STREAM).await?);
        let mut consumer = eventually(create).await?;
        let port =
            eventually(async || self.leader_port(consumer.info().await?.cluster.as_ref())).await?;
        Receiver::open(port, prefetch).await
    }

    async fn stop(self) -> Result<()> {
        for node in self.nodes {
            node.child.kill().await?;
        }
        Ok(())
    }
}

impl Cluster for NatsCluster {
    async fn create_queue(&mut self) -> Result<()> {
        eventually(async || Ok(self.admin.create_stream(stream_config(NODES)).await?)).await?;
        eventually(async || self.stream_leader().await).await?;
        Ok(())
    }

    async fn delete_queue(&self) -> Result<()> {
        self.admin.delete_stream(STREAM).await?;
        Ok(())
    }
}

impl NatsStream for NatsCluster {
    async fn stream_port(&self) -> Result<u16> {
        eventually(async || self.stream_leader().await).await
    }
}

impl Cluster for Batched<NatsCluster> {
    async fn create_queue(&mut self) -> Result<()> {
        self.0.create_queue().await
    }

    async fn delete_queue(&self) -> Result<()> {
        self.0.delete_queue().await
    }
}

impl NatsCluster {
    async fn stream_leader(&self) -> Result<u16> {
        let stream = self.admin.get_stream(STREAM).await?;
        self.leader_port(stream.cached_info().cluster.as_ref())
    }

    /// Returns the client port of a Raft group's leader. Fails unless both other nodes are current replicas.
    fn leader_port(&self, group: Option<&ClusterInfo>) -> Result<u16> {
        let group = group.context("the server reports no replicas")?;
        let is_current = |replica: &PeerInfo| replica.current && !replica.offline;
        ensure!(
            group.replicas.len() == NODES - 1 && group.replicas.iter().all(is_current),
            "the replicas are not in place: {group:?}"
        );
        let mut nodes = self.nodes.iter();
        let leader = nodes.find(|node| group.leader.as_ref() == Some(&node.name));
        Ok(leader.context("the replicas have no leader")?.port)
    }
}

/// Checks that a node follows a JetStream leader, and that it syncs every write exactly if it should.
async fn check_node(http: u16, durability: Durability) -> Result<()> {
    http_get(http, "/healthz").await?;
    let state: Value = serde_json::from_str(&http_get(http, "/jsz").await?)?;
    let config = &state["config"];
    ensure!(
        (config["sync_always"] == true) == (durability == Durability::Strict),
        "the server did not apply sync_interval: {config}"
    );
    Ok(())
}
