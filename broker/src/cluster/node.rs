//! The state that a member's tasks share.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ServerState, SnapshotPolicy};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::install::Offers;
use super::invitation::Invitations;
use super::peer::copy::{Rate, Receiver};
use super::peer::credentials::Authority;
use super::raft::{Context, LogStore, Metrics, Network, Raft, StateMachine};
use super::reports::Reports;
use super::seeds::ClusterSecret;
use super::tunnel;
use crate::cluster_state::{MemberHealth, Routing};
use crate::config::ClusterConfig;
use crate::health::Health;
use crate::shard::member::MemberId;

/// A member that has not responded for this many election timeouts counts as down.
const SILENT_TIMEOUTS: u32 = 2;

/// The version that this member reports to the leader.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// One member of a cluster.
pub struct Node {
    pub raft: Raft,
    pub context: Arc<Context>,
    pub data: PathBuf,
    pub authority: Authority,
    /// The secret with which a broker may join without an invitation.
    pub secret: Option<ClusterSecret>,
    pub election_timeout: Duration,
    pub catch_up_bytes: u64,
    pub level_max: u32,
    pub routing: watch::Sender<Routing>,
    pub health: watch::Sender<MemberHealth>,
    pub reports: Reports,
    /// The member to which leadership is to be handed over. The leadership task takes it.
    pub successor: watch::Sender<Option<MemberId>>,
    pub invitations: Mutex<Invitations>,
    /// Held while the membership is being changed. Raft allows one change at a time.
    pub changing_members: tokio::sync::Mutex<()>,
    /// When this member, as the leader, last allowed another to stop for a repair.
    pub repair_permitted_at: Mutex<Option<Instant>>,
    /// The copies of its log that the leader offers, and their receiver.
    pub offers: Offers,
    pub copies: Receiver,
    /// Limits the copies that this member sends.
    pub copy_rate: Arc<Rate>,
    pub tunnels: tunnel::Incoming,
}

impl Node {
    pub async fn start(
        data: &Path,
        config: &ClusterConfig,
        (authority, secret): (Authority, Option<ClusterSecret>),
        copies: Receiver,
        context: Arc<Context>,
        health: Health,
    ) -> io::Result<Arc<Self>> {
        let raft_config = openraft::Config {
            enable_elect: context.forgotten.lock().is_none(),
            ..raft_config(config.election_timeout_ms)?
        };
        let copy_rate = Arc::new(Rate::new(config.copy_rate_bytes));
        let raft = Raft::new(
            context.id,
            Arc::new(raft_config),
            Network(context.clone(), copy_rate.clone()),
            LogStore(context.clone()),
            StateMachine::new(context.clone()),
        );
        Ok(Arc::new(Self {
            raft: Box::pin(raft).await.map_err(io::Error::other)?,
            context,
            data: data.to_owned(),
            authority,
            secret,
            election_timeout: Duration::from_millis(config.election_timeout_ms),
            catch_up_bytes: config.catch_up_bytes,
            level_max: config.level_max,
            routing: watch::Sender::default(),
            health: watch::Sender::default(),
            reports: Reports::new(health),
            successor: watch::Sender::new(None),
            invitations: Mutex::default(),
            changing_members: tokio::sync::Mutex::default(),
            repair_permitted_at: Mutex::default(),
            offers: Offers::default(),
            copies,
            copy_rate,
            tunnels: tunnel::Incoming::new(),
        }))
    }

    /// Returns Raft's current state.
    pub fn metrics(&self) -> Metrics {
        self.raft.metrics().borrow_watched().clone()
    }

    /// Returns the term in which Raft considers this member the leader. It may not be serving yet, or any more.
    pub fn leading_term(&self) -> Option<u64> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        (metrics.state == ServerState::Leader).then(|| metrics.vote.leader_id().term)
    }

    /// Returns how long a member may be silent before it counts as down.
    pub fn silence_max(&self) -> Duration {
        self.election_timeout * SILENT_TIMEOUTS
    }

    /// Returns whether `member` is this one, or has recently responded to it. Only a leader contacts all members.
    pub fn is_alive(&self, member: MemberId) -> bool {
        let silence = self.context.peer(member).silence();
        member == self.context.id || silence.is_some_and(|silence| silence < self.silence_max())
    }
}

fn raft_config(election_timeout_ms: u64) -> io::Result<openraft::Config> {
    let config = openraft::Config {
        heartbeat_interval: election_timeout_ms / 5,
        // A follower waits for the leader's lease, which lasts the maximum, and then for a random time in this range.
        election_timeout_min: election_timeout_ms / 2,
        election_timeout_max: election_timeout_ms,
        // A member that returns from a partition must not depose a working leader.
        enable_pre_vote: Some(true),
        // A leader that can send but not receive pauses its heartbeats, so that the others elect a new one.
        quorum_loss_probe_interval: Some(2 * election_timeout_ms),
        enable_leader_restore: Some(false),
        // The leader syncs at the same time as its followers.
        broadcast_submitted_on_append: Some(true),
        // A follower with an old copy of its log stops itself (see `server`). The leader must not panic over it.
        allow_log_reversion: Some(true),
        // The shard takes the snapshots, and `monitor` decides how far to purge.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        backoff: Some("20ms 40ms 80ms 160ms 250ms 250ms 250ms".to_owned()),
        ..openraft::Config::default()
    };
    config.validate().map_err(io::Error::other)
}
