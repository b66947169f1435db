//! The state of a cluster member, as the layers below `cluster` see it.

pub mod agreement;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use millpond_protocol::Timestamp;
use millpond_protocol::call::Members;
use millpond_queue::Identity;
use serde::{Deserialize, Serialize};

use self::agreement::{Digests, Fingerprints};
use crate::status::finding::{Finding, is_critical};
use crate::status::packet_loss::PacketLoss;

/// Work that has made no progress for this long is stalled.
pub const STALL_MIN: Duration = Duration::from_secs(5);
/// How long an election counts as recent.
pub const ELECTIONS_WINDOW: Duration = Duration::from_secs(15 * 60);
/// This many exchanges of reports with the same outcome are no accident.
const STREAK_MIN: u32 = 3;

/// The lowest feature level at which this version serves. Every release that can be a member beside it supports that level.
pub const LEVEL_MIN: u32 = millpond_queue::Level::Holds.number();
/// The highest feature level that this version supports. See `cluster/forming/upgrade.rs`.
pub const LEVEL_MAX: u32 = millpond_queue::Level::NEWEST.number();

/// Tells the client APIs whether to serve, and where to send clients otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Routing {
    /// Set during a leader epoch. Every connection must be closed when this changes.
    pub serving: Option<Serving>,
    pub members: Members,
    /// Rises about once a second while a slow commit is advancing.
    pub slow_commit_steps: u64,
}

/// Identifies one unbroken period of serving: a single broker's run, or a leader epoch.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Serving {
    pub store_id: [u8; 16],
    /// The identity with which it began. `None` only if it is read-only, on a log from before feature level 4.
    pub identity: Option<Identity>,
    pub recovery_epoch: u32,
    /// A moment before the first client of this period was served.
    pub began: Instant,
}

/// The part that a member plays in its cluster.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
    /// Receives the log, but neither votes nor counts towards a majority.
    #[default]
    Learner,
}

impl Role {
    pub const ALL: [Self; 3] = [Self::Leader, Self::Follower, Self::Learner];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Learner => "learner",
        }
    }
}

/// The facts behind a member's findings and metrics.
#[derive(Clone, Debug, Default)]
pub struct MemberHealth {
    /// The member's client address. Empty until the first observation.
    pub address: String,
    /// The client address of the leader that it is in contact with, which may be itself.
    pub leader: Option<String>,
    pub role: Role,
    pub is_serving: bool,
    /// It is new or has been repaired, and has yet to catch up.
    pub is_rejoining: bool,
    pub is_corrupt: bool,
    /// Set if, as the leader, it runs on a time that too few clocks support.
    pub time_warning: Option<String>,
    pub voters: usize,
    pub term: u64,
    /// The number of leaders that this process has seen elected.
    pub elections: u64,
    /// The number of elections that any member has seen within [`ELECTIONS_WINDOW`].
    pub recent_elections: usize,
    /// The number of times that this process has handed over because its commits were slow.
    pub slow_handovers: u64,
    /// The last of those handovers is so recent that other members are still preferred as leaders.
    pub is_slow: bool,
    pub election_timeout: Duration,
    /// The number of committed entries that this member has not applied.
    pub lag: u64,
    /// How long it has had a leader and entries to apply, has applied none, and none has been in transit.
    pub waited: Duration,
    pub peers: Vec<PeerHealth>,
    /// The client address of each member that has a running clone, and the address from which the clone calls.
    pub clones: Vec<(String, SocketAddr)>,
}

impl MemberHealth {
    /// Returns the current report of the leader, if that is another member.
    pub fn leaders_report(&self) -> Option<&Report> {
        let is_leader = |peer: &&PeerHealth| Some(&peer.address) == self.leader.as_ref();
        self.peers.iter().find(is_leader)?.contact.current()
    }
}

/// One member's view of another.
#[derive(Clone, Debug, Default)]
pub struct PeerHealth {
    pub address: String,
    pub peer_address: String,
    pub is_voter: bool,
    /// Known only to the leader.
    pub replication: Option<Replication>,
    pub contact: Contact,
}

/// The state of a member according to its replies to the leader's appends.
#[derive(Clone, Debug, Default)]
pub struct Replication {
    pub is_alive: bool,
    /// The number of entries that it has not confirmed.
    pub lag: u64,
    /// How long it has responded without confirming or receiving any of them.
    pub waited: Duration,
    pub needs_repair: bool,
    pub is_disk_low: bool,
    pub version: String,
}

/// The outcome of asking another member for its reports.
#[derive(Clone, Debug, Default)]
pub struct Contact {
    /// Its last report, however old.
    pub report: Option<Arc<Report>>,
    /// Why the last request failed.
    pub error: Option<String>,
    /// The number of requests in a row that have failed or succeeded like the last one.
    pub streak: u32,
    /// The durations of the last few requests.
    pub round_trips: VecDeque<Duration>,
    pub loss: PacketLoss,
    /// How far its system clock is ahead of this machine's; negative if it is behind.
    pub clock_ahead_ms: i64,
}

impl Contact {
    /// Returns the last report, unless a later request has failed.
    pub fn current(&self) -> Option<&Report> {
        self.report.as_deref().filter(|_| self.error.is_none())
    }

    /// Returns whether the last several requests have succeeded.
    pub fn is_steady(&self) -> bool {
        self.error.is_none() && self.streak >= STREAK_MIN
    }

    /// Returns the error if the last several requests have failed.
    pub fn lasting_error(&self) -> Option<&str> {
        self.error.as_deref().filter(|_| self.streak >= STREAK_MIN)
    }

    /// Returns the percentage of packets to the member that are lost, if that is a problem and it is not simply down.
    pub fn loss_percent(&self) -> Option<u8> {
        self.loss.percent().filter(|_| self.lasting_error().is_none())
    }

    /// Returns the shortest recent round trip. The longer ones may have waited for a busy machine.
    pub fn round_trip(&self) -> Option<Duration> {
        self.round_trips.iter().min().copied()
    }

    /// Like [`Self::round_trip`], but only once there are several measurements.
    pub fn steady_round_trip(&self) -> Option<Duration> {
        let is_steady = self.round_trips.len() >= STREAK_MIN as usize;
        self.round_trip().filter(|_| is_steady)
    }
}

/// The settings that all members should share, by their keys in the configuration file. `None` is an unset one.
pub type Settings = BTreeMap<String, Option<String>>;

/// A member's account of itself. It is sent as JSON, so a later version may add fields, but must rename none.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The findings about its own process, disk, certificate and backup.
    pub findings: Vec<ReportedFinding>,
    pub settings: Settings,
    /// The problem, if it leads and its commits are stalled.
    pub stall: Option<String>,
    /// Its term, if Raft still calls it the leader although it has lost its majority.
    pub isolated_term: Option<u64>,
    /// The last entry that it has applied.
    pub applied: u64,
    pub arrival: Arrival,
    /// Whether an entry waits for its disk.
    pub is_storing: Option<bool>,
    /// The error for each member that it keeps failing to reach, by client address.
    pub unreachable: BTreeMap<String, String>,
    /// The percentage of its packets that are lost on the way to each member with a bad link, by client address.
    pub lossy: BTreeMap<String, u8>,
    /// The term of each recent election, and its age in milliseconds.
    pub elections: Vec<(u64, u64)>,
    pub sync_us: Option<u64>,
    pub latency: Latency,
    pub certificate_expires_at: Option<Timestamp>,
    /// The newest backup that it has written, if it leads.
    pub backup: Option<BackupId>,
    /// The alerts that its webhook has heard begin, and not end. `None` if it has no webhook.
    pub alerts: Option<Vec<OpenAlert>>,
    pub digests: Digests,
    /// Whether it waits for a repair because a majority had another state.
    pub has_diverged: bool,
    pub fingerprints: Fingerprints,
    pub history_limits: HistoryLimits,
}

/// The size to which a broker's disk limits the history of finished messages, in bytes. A limit is `None` if the disk has
/// room, or if no history is short enough to help.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HistoryLimits {
    /// The limit at which the broker accepts publishes again, or its copy fits on the member that has refused it.
    pub urgent: Option<u64>,
    /// The limit at which it has room to spare in the long run.
    pub lasting: Option<u64>,
}

/// The measurements from which other members estimate how fast this one would commit.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Latency {
    /// The time in which it stores an entry as a follower. `None` until it has stored one.
    pub store_us: Option<u64>,
    /// The slowest recent round trip to each voter that it reaches, by ID.
    pub round_trips_us: BTreeMap<u64, u64>,
    pub handover: Option<SlowHandover>,
}

/// A member's recent handover to a faster one, and the time that its own commits took.
#[derive(Copy, Clone, Debug, Serialize, Deserialize)]
pub struct SlowHandover {
    pub age_ms: u64,
    pub commit_us: u64,
}

/// Identifies an alert.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct AlertKey {
    /// The topic comes first, so that the alerts without one sort before those of queues.
    pub topic: Option<String>,
    pub subscription: Option<String>,
    pub task: Option<String>,
    pub schedule: Option<String>,
    pub member: Option<String>,
    pub code: String,
    /// Whether it is about the broker that has posted it. The others pass from one leader to the next.
    pub is_own: bool,
}

/// An alert whose end has yet to be posted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenAlert {
    pub key: AlertKey,
    pub is_critical: bool,
    pub began_at: Timestamp,
}

/// Identifies a backup. Another location may have a different one under the same number. Backups store it too.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupId {
    pub number: u64,
    pub time: Timestamp,
}

/// The furthest point up to which entries have reached a member. A transfer that starts over does not raise it.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Arrival {
    /// The leader's term.
    pub term: u64,
    /// The first entry of the leader's request, and the number of its bytes that have arrived.
    pub first: u64,
    pub bytes: u64,
}

/// A finding in a [`Report`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReportedFinding {
    pub code: String,
    pub is_critical: bool,
    pub problem: String,
    pub remedy: String,
}

impl ReportedFinding {
    pub fn of(finding: &Finding) -> Self {
        Self {
            code: finding.code.clone(),
            is_critical: is_critical(finding),
            problem: finding.problem.clone(),
            remedy: finding.remedy.clone(),
        }
    }
}
