//! Replication: makes a broker one member of a Raft group. A single broker never uses this module.
//!
//! The shard's log is the Raft log, and one commit group is one entry. Only the leader serves clients.
//!
//! ```text
//! shard: propose ─▶ leadership ─▶ openraft ─▶ log store ─┬▶ shard: write, sync ───────────┐
//!                                                        └▶ peers: their write and sync ──┤
//! shard: apply, respond ◀── state machine ◀── openraft ◀── a majority has synced ◀────────┘
//! ```
//!
//! | module | job |
//! |---|---|
//! | `setup` | founds, joins and recovers a cluster, before the broker starts |
//! | `seeds` | finds the brokers with which to form a cluster, and admits those that know its secret |
//! | `election` | decides when this member campaigns, and when it lets another member do so |
//! | `leadership` | begins and ends leader epochs, and passes the shard's proposals to Raft |
//! | `latency` | measures how fast each member commits or could commit, so that a slow one does not lead |
//! | `membership` | invites, promotes and removes members |
//! | `monitor` | publishes routing and health, and purges the log |
//! | `observer` | collects the facts about this member's health |
//! | `reports` | makes this member's health report, and keeps those of the others |
//! | `progress` | remembers how far each member's log reaches, to recognize an old copy of one |
//! | `install` | receives and installs the leader's copies of its log |
//! | `lineage` | remembers the terms of committed entries, to recognize another history |
//! | `guard` | keeps old copies and clones out, and stops a member whose history differs from a majority's |
//! | `witnesses` | weighs the word of a single member that expects more of this one's log |
//! | `clones` | remembers the brokers that call in another member's name |
//! | `survey` | exchanges progress, lineages, clocks and health reports between all members |
//! | `time` | derives the cluster's time from the clocks of a majority |
//! | `former` | stops the members of the cluster from before a recovery |
//! | `repair` | replaces a corrupt log with a copy from another member |
//! | `announcement` | has a repaired member call those that its shorter log does not name, which reveals a clone |
//! | `scrub` | looks for corruption in the background |
//! | `divergence` | compares the members' state, and has the odd one repaired |
//! | `upgrade` | raises the feature level after a rolling upgrade |
//! | `server` | handles the requests of other members |
//! | `tunnel` | carries API requests from a follower to the leader |
//! | `admission` | limits the connections that have shown no certificate |
//! | `addresses` | keeps the other members' addresses known, whatever the name servers do |
//! | `silence` | measures a lack of progress |
//! | `node` | the state that these tasks share |
//! | `raft` | adapts the shard and the peer transport to openraft's traits |
//! | `peer` | the QUIC transport between members, and its messages |
//!
//! Only this module names openraft, and none of its types reaches the disk or the network.

mod addresses;
mod admission;
mod announcement;
mod clones;
mod divergence;
mod election;
pub mod former;
mod guard;
mod install;
mod invitation;
mod latency;
mod leadership;
mod lineage;
mod membership;
mod monitor;
mod node;
mod observer;
mod peer;
mod progress;
mod raft;
pub mod repair;
mod reports;
mod scrub;
pub mod seeds;
mod server;
pub mod setup;
mod silence;
mod survey;
#[cfg(test)]
mod tests;
pub mod time;
mod tunnel;
mod upgrade;
mod witnesses;

use std::io;
use std::net::UdpSocket;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use millpond_wal::storage::DirStorage;
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::node::Node;
pub use self::peer::copy::Receiver as CopyReceiver;
use self::peer::credentials::Authority;
use self::peer::transport::{Socket, Transport};
pub use self::raft::Recovered;
use crate::cluster_state::MemberHealth;
use crate::config::ClusterConfig;
use crate::health::Health;
use crate::runner::replica::SharedStatus;
use crate::runner::thread::ShardHandle;
use crate::service::cluster::Cluster;
use crate::service::push::Pushing;

/// How long a leader that shuts down waits for a successor, as a multiple of the election timeout.
const HAND_OVER_TIMEOUTS: u32 = 4;
/// How long a stopping member waits for Raft, which may be blocked on a full or hung disk.
const STOP_WAIT: Duration = Duration::from_secs(1);

type Store = DirStorage;

/// A running cluster member.
pub struct Member {
    node: Arc<Node>,
    tasks: JoinSet<()>,
}

/// The parts of a broker that a member works with.
pub struct MemberParts<S = UdpSocket> {
    pub recovered: Recovered,
    pub copies: CopyReceiver,
    pub shard: ShardHandle<Store>,
    pub status: SharedStatus,
    pub socket: S,
    pub secret: Option<seeds::ClusterSecret>,
    pub health: Health,
}

impl Member {
    /// Starts taking part in the cluster. It does not wait for a leader.
    pub async fn start(
        data: &Path,
        config: &ClusterConfig,
        parts: MemberParts<impl Socket>,
    ) -> io::Result<Self> {
        guard::check_startup(data)?;
        let authority = Authority::load(data)?;
        let transport = Transport::new(parts.socket, &authority, parts.recovered.state.id)?;
        transport.names.restore(addresses::load(data));
        let context = raft::Context::new(parts.recovered, parts.shard, parts.status, transport);
        progress::load(data, &context);
        divergence::load(data, &context)?;
        let node = Node::start(
            data,
            config,
            (authority, parts.secret),
            parts.copies,
            context,
            parts.health,
        )
        .await?;
        let mut tasks = JoinSet::new();
        tasks.spawn(server::run(node.clone()));
        tasks.spawn(addresses::keep_known(node.clone()));
        tasks.spawn(election::run(node.clone()));
        tasks.spawn(leadership::run(node.clone()));
        tasks.spawn(membership::promote_learners(node.clone()));
        tasks.spawn(monitor::publish_state(node.clone()));
        tasks.spawn(monitor::reclaim_space(node.clone()));
        tasks.spawn(progress::save_regularly(node.clone()));
        tasks.spawn(install::run(node.clone()));
        tasks.spawn(survey::run(node.clone()));
        tasks.spawn(announcement::run(node.clone()));
        tasks.spawn(time::maintain(node.clone()));
        tasks.spawn(former::stop_returning_members(node.clone()));
        tasks.spawn(scrub::run(node.clone()));
        tasks.spawn(divergence::run(node.clone()));
        tasks.spawn(repair::stop_when_allowed(node.clone()));
        Ok(Self { node, tasks })
    }

    /// Returns the service layer's handle to this member.
    pub fn cluster(&self) -> Cluster {
        Cluster::member(self.node.routing.subscribe(), self.node.clone())
    }

    pub fn health(&self) -> watch::Receiver<MemberHealth> {
        self.node.health.subscribe()
    }

    /// Returns the amount by which the members' median wall clock is ahead of this machine's.
    pub fn wall_offset_us(&self) -> watch::Receiver<i64> {
        self.node.time.wall_offset_us.subscribe()
    }

    /// Returns the address of the peer socket.
    pub fn peer_addr(&self) -> Option<std::net::SocketAddr> {
        self.node.context.transport.local_addr().ok()
    }

    /// Makes a requested handover wait for the running push requests.
    pub fn set_pushing(&self, pushing: Arc<Pushing>) {
        self.node.pushing.get_or_init(|| pushing);
    }

    /// Stops campaigning and, if this member leads and another can, hands over to it.
    pub async fn hand_over(&self) {
        let limit = self.node.election_timeout * HAND_OVER_TIMEOUTS;
        leadership::resign(&self.node, self.node.extend(limit)).await;
    }

    /// Stops replicating and closes the peer endpoint.
    pub async fn stop(mut self) {
        self.tasks.shutdown().await;
        let _ = tokio::time::timeout(STOP_WAIT, progress::save(&self.node)).await;
        let _ = tokio::time::timeout(STOP_WAIT, self.node.raft.shutdown()).await;
        self.node.context.transport.close().await;
    }
}
