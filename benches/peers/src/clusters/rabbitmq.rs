//! Three RabbitMQ nodes with a quorum queue, which confirms a publish once a majority has synced it.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use lapin::Connection;
use lapin::types::AMQPValue;
use serde::Deserialize;

use super::{Cluster, NODES, node_dir};
use crate::child::{Child, eventually, free_port};
use crate::peer::{Durability, Peer};
use crate::servers::rabbitmq::{
    Epmd, Publisher, Receiver, connect, create_queue, delete_queue, node_name, quorum_arguments,
    start_node,
};

pub struct RabbitMqCluster {
    admin: Connection,
    children: Vec<Child>,
    ports: Vec<u16>,
    /// The client port of the queue's leader.
    leader: Option<u16>,
    home: PathBuf,
    /// Declared after `children`, so that it is stopped after the nodes.
    epmd: Epmd,
}

/// One row of `rabbitmqctl list_queues`. Only a replicated queue has these columns.
#[derive(Debug, Deserialize)]
struct Replicas {
    leader: String,
    online: Vec<String>,
}

impl Peer for RabbitMqCluster {
    type Producer = Publisher;
    type Consumer = Receiver;

    async fn start(_durability: Durability, dir: &Path) -> Result<Self> {
        let epmd = Epmd::new()?;
        let ports = (0..NODES).map(|_| free_port()).collect::<Result<Vec<_>>>()?;
        let mut discovery =
            "cluster_formation.peer_discovery_backend = classic_config\n".to_owned();
        for (number, &port) in (1..).zip(&ports) {
            let name = node_name(port);
            discovery += &format!("cluster_formation.classic_config.nodes.{number} = {name}\n");
        }
        let start = async |number: usize, settings: &str| {
            start_node(&epmd, dir, &node_dir(dir, number)?, ports[number], settings).await
        };
        // The first node starts alone, so that it creates the cookie and does not wait for the others.
        let mut children = vec![start(0, "").await?];
        let admin = connect(ports[0]).await?;
        children.extend(try_join_all((1..NODES).map(|number| start(number, &discovery))).await?);
        Ok(Self { admin, children, ports, leader: None, home: dir.to_owned(), epmd })
    }

    fn pids(&self) -> Vec<u32> {
        self.children.iter().map(|child| child.pid).collect()
    }

    async fn producer(&self) -> Result<Publisher> {
        Publisher::open(self.leader.context("there is no queue")?).await
    }

    async fn consumer(&self, prefetch: u32) -> Result<Receiver> {
        Receiver::open(self.leader.context("there is no queue")?, prefetch).await
    }

    async fn stop(self) -> Result<()> {
        self.admin.close(200, "done".into()).await?;
        try_join_all(self.children.into_iter().map(Child::stop)).await?;
        Ok(())
    }
}

impl Cluster for RabbitMqCluster {
    async fn create_queue(&mut self) -> Result<()> {
        let mut arguments = quorum_arguments();
        let size = AMQPValue::LongInt(NODES as i32);
        arguments.insert("x-quorum-initial-group-size".into(), size);
        create_queue(&self.admin, arguments).await?;
        self.leader = Some(eventually(async || self.leader_port().await).await?);
        Ok(())
    }

    async fn delete_queue(&self) -> Result<()> {
        delete_queue(&self.admin).await
    }
}

impl RabbitMqCluster {
    /// Returns the client port of the queue's leader. Fails unless a replica is online on every node.
    async fn leader_port(&self) -> Result<u16> {
        let mut command = self.epmd.command("rabbitmqctl", &self.home);
        command.args(["--node", &node_name(self.ports[0])]).args([
            "list_queues",
            "leader",
            "online",
            "--formatter",
            "json",
        ]);
        let output = command.kill_on_drop(true).output().await?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "rabbitmqctl failed: {error}");
        let [queue]: [Replicas; 1] =
            serde_json::from_slice(&output.stdout).context("rabbitmqctl lists no quorum queue")?;
        ensure!(queue.online.len() == NODES, "the replicas are not in place: {queue:?}");
        let mut ports = self.ports.iter().copied();
        let leader = ports.find(|&port| node_name(port) == queue.leader);
        leader.context("the replicas have no leader")
    }
}
