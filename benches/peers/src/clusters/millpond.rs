//! Three brokers that a `millpond` executable runs, with its default settings.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use millpond_client::{Client, ClusterView, MemberView};
use millpond_drill::local::{BrokerFlags, Signal};

use super::{Cluster, NODES, http_get, node_dir};
use crate::child::{Child, eventually};
use crate::peer::{Durability, Peer};
use crate::servers::millpond::{Publisher, Receiver, TOPIC, command, create_queue};

pub struct MillpondCluster {
    pub members: Vec<Member>,
    /// A client for administration, separate from those that are measured.
    pub admin: Client,
}

impl Peer for MillpondCluster {
    type Producer = Publisher;
    type Consumer = Receiver;

    async fn start(_durability: Durability, dir: &Path) -> Result<Self> {
        let members = (0..NODES).map(|number| Member::new(node_dir(dir, number)?));
        let mut members = members.collect::<Result<Vec<_>>>()?;
        members[0].found().await?;
        members[0].start(None).await?;
        let admin = eventually(async || connect(&members[..1]).await).await?;
        for member in &mut members[1..] {
            let invitation = eventually(async || Ok(admin.invite_member().await?)).await?;
            member.start(Some(&invitation.token)).await?;
            // Members join one at a time.
            eventually(async || http_get(member.http, "/ready").await).await?;
        }
        Ok(Self { members, admin })
    }

    fn pids(&self) -> Vec<u32> {
        self.members.iter().filter_map(Member::pid).collect()
    }

    async fn producer(&self) -> Result<Publisher> {
        Publisher::open(connect(&self.members).await?).await
    }

    async fn consumer(&self, prefetch: u32) -> Result<Receiver> {
        Receiver::open(connect(&self.members).await?, prefetch).await
    }

    async fn stop(mut self) -> Result<()> {
        self.admin.close().await?;
        for member in &mut self.members {
            member.kill().await?;
        }
        Ok(())
    }
}

impl Cluster for MillpondCluster {
    async fn create_queue(&mut self) -> Result<()> {
        self.wait_until_caught_up().await?;
        eventually(async || create_queue(&self.admin).await).await
    }

    async fn delete_queue(&self) -> Result<()> {
        Ok(self.admin.delete_topic(TOPIC, true).await?)
    }
}

impl MillpondCluster {
    /// Waits until all members vote, are ready and have the leader's whole log. Returns the leader's index.
    pub async fn wait_until_caught_up(&self) -> Result<usize> {
        eventually(async || {
            let status = self.admin.cluster_status().await?;
            ensure!(is_caught_up(&status), "the members have not caught up: {status:?}");
            for member in &self.members {
                http_get(member.http, "/ready").await?;
            }
            let mut members = self.members.iter();
            let leader = members.position(|member| member.flags.address == status.leader);
            leader.context("the leader is not a member")
        })
        .await
    }
}

fn is_caught_up(status: &ClusterView) -> bool {
    let is_current = |member: &MemberView| member.role != "learner" && member.lag == 0;
    status.members.len() == NODES && status.members.iter().all(is_current)
}

/// Connects to the leader, which is the only member that serves clients. `members` starts with the founder.
async fn connect(members: &[Member]) -> Result<Client> {
    let addresses: Vec<_> = members.iter().map(|member| &*member.flags.address).collect();
    let builder = Client::builder().ca_file(members[0].flags.ca_path());
    Ok(builder.connect(&addresses.join(",")).await?)
}

/// A member's directory and addresses, and its broker while that runs.
pub struct Member {
    pub flags: BrokerFlags,
    http: u16,
    dir: PathBuf,
    child: Option<Child>,
}

impl Member {
    fn new(dir: PathBuf) -> Result<Self> {
        let flags = BrokerFlags::member(dir.join("data"), PathBuf::new());
        Ok(Self { http: flags.http.parse::<SocketAddr>()?.port(), flags, dir, child: None })
    }

    pub async fn start(&mut self, join_token: Option<&str>) -> Result<()> {
        let mut command = command(self.flags.serve_arguments())?;
        command.envs(join_token.map(|token| ("MILLPOND_JOIN", token)));
        self.child = Some(Child::start(command, &self.dir, self.http).await?);
        Ok(())
    }

    /// Sends SIGKILL if the broker runs, and waits until it has exited.
    pub async fn kill(&mut self) -> Result<()> {
        match self.child.take() {
            Some(child) => child.kill().await,
            None => Ok(()),
        }
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        let child = self.child.as_ref().context("the broker is not running")?;
        child.signal(signal)
    }

    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(|child| child.pid)
    }

    /// Reads the broker's memory budget from its metrics.
    pub async fn budget_bytes(&self) -> Result<f64> {
        let metrics = http_get(self.http, "/metrics").await?;
        let mut lines = metrics.lines();
        let budget = lines.find_map(|line| line.strip_prefix("millpond_memory_budget_bytes "));
        Ok(budget.context("the metrics have no memory budget")?.parse()?)
    }

    async fn found(&self) -> Result<()> {
        let mut command = command(self.flags.init_arguments(&self.flags.peer))?;
        let output = command.kill_on_drop(true).output().await?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "cluster init failed: {error}");
        Ok(())
    }
}
