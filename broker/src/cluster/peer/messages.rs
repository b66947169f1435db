//! The messages between members. Each request has a QUIC stream to itself, which also carries the reply.
//!
//! ```text
//! request  length (u32, little-endian) | group (u8, 0) and `Request` in postcard | entry payloads or files, if any
//! reply    length (u32, little-endian) | group (u8, 0) and `Reply` in postcard
//! ```
//!
//! More appends may follow an append on its stream. Their replies come in the same order.
//!
//! The group number is reserved for clusters with several Raft groups. The encoding has no field names, so fields
//! never change and variants are only added at the end. A new request needs a new [`version`](super::version) of the
//! protocol.

use std::collections::BTreeMap;
use std::io;

use millpond_protocol::Timestamp;
use serde::{Deserialize, Serialize};

use super::credentials::AuthorityPem;
use super::lineage::Lineage;
use crate::shard::member::{Addresses, ClusterId, Corruption, EntryId, MemberId, Membership, Vote};
use crate::shard::replica::ReclaimRequest;

/// The maximum number of appends without a reply on one stream. Each may take a slot of the shard's control channel.
pub const APPENDS_IN_FLIGHT_MAX: usize = 32;

#[derive(Serialize, Deserialize)]
pub enum Request {
    /// Needs no member's certificate.
    Join {
        secret: [u8; 32],
        addresses: Addresses,
    },
    /// Followed by the entries' payloads. Without entries it is a heartbeat.
    Append(Append),
    Vote(Ballot),
    /// The leader `from` asks `to` to campaign as soon as it has the entry `last`.
    Transfer {
        from: Vote,
        to: MemberId,
        last: Option<EntryId>,
    },
    /// No longer sent. It keeps the numbers of the later variants.
    Copy(Vote, CopyHeader),
    /// From a follower to the leader.
    Reclaim(Vec<ReclaimRequest>),
    /// The receiver's removal has been committed.
    Removed,
    /// No longer sent. It keeps the numbers of the later variants.
    FetchCopy(EntryId),
    /// A running member asks the leader whether it may stop now to be repaired.
    MayRepair(MemberId),
    /// A copy from the receiver failed verification, so it should check its log.
    Scrub,
    /// The rest of the stream, in both directions, is a forwarded API request. There is no `Reply`.
    Tunnel,
    /// From a broker that belongs to no cluster, with its proof of the cluster's secret. Needs no member's certificate.
    Seed {
        proof: Vec<u8>,
        /// The broker's addresses, if it can join.
        joining: Option<Addresses>,
    },
    /// Offers a copy of the leader's log. The receiver first says which bytes it wants. See [`copy`](super::copy).
    OfferCopy(Vote, CopyOffer),
    /// Asks for a copy, to replace a log that ends at this entry. The reply is `Corrupt` or `CopyStep::Offer`, after which
    /// the exchange goes on as after `OfferCopy`.
    AskForCopy(EntryId),
    /// Asks the receiver to measure its sync time for its next report.
    ProbeDisk,
    /// From any member to any other. The reply is `Standing`.
    Compare(Standing),
}

#[derive(Serialize, Deserialize)]
pub struct Append {
    pub vote: Vote,
    /// The entry before the first one in this request.
    pub previous: Option<EntryId>,
    pub committed: Option<EntryId>,
    /// The last entry of the leader's log.
    pub last: Option<EntryId>,
    /// The term and the payload length of each entry.
    pub entries: Vec<(u64, u32)>,
    /// The cluster's time.
    pub now: Option<Timestamp>,
    /// The last entry that the receiver has confirmed in this term, or that is committed and it has ever confirmed.
    pub confirmed: u64,
    /// Empty unless this is a heartbeat.
    pub progress: Progress,
    /// The last entry that all members have confirmed.
    pub slowest_confirmed: u64,
}

/// For each member, the last entry that is committed and that the member has confirmed in any term.
pub type Progress = BTreeMap<MemberId, u64>;

/// A member's knowledge of the cluster's history and time.
#[derive(Serialize, Deserialize)]
pub struct Standing {
    pub id: MemberId,
    pub term: u64,
    pub is_leader: bool,
    /// The last entry of its log.
    pub last: Option<EntryId>,
    pub lineage: Lineage,
    pub progress: Progress,
    pub clock: ClockReading,
}

/// A member's clocks at one moment.
#[derive(Copy, Clone, Debug, Serialize, Deserialize)]
pub struct ClockReading {
    pub wall: Timestamp,
    /// The cluster's time, if a leader has confirmed it to this member since its machine booted.
    pub kept: Option<Timestamp>,
    /// Whether the member is the leader, and serves at a confirmed time.
    pub is_confirmed: bool,
}

/// A request for a vote.
#[derive(Serialize, Deserialize)]
pub struct Ballot {
    pub vote: Vote,
    pub last: Option<EntryId>,
    /// Only asks whether the vote would be granted, and changes nothing.
    pub is_pre_vote: bool,
    /// The leader has asked the candidate to take over.
    pub is_transfer: bool,
}

/// Announces a copy of the sender's log.
#[derive(Serialize, Deserialize)]
pub struct CopyHeader {
    pub last: EntryId,
    pub membership: (EntryId, Membership),
    /// See `millpond_wal::Export`.
    pub description: Vec<u8>,
    pub file_bytes: Vec<u64>,
}

/// Announces a copy whose files the receiver may partly have.
#[derive(Serialize, Deserialize)]
pub struct CopyOffer {
    pub header: CopyHeader,
    /// Identifies the contents of each file.
    pub fingerprints: Vec<u128>,
}

/// A message, in either direction, within the exchange of a copy.
#[derive(Serialize, Deserialize)]
pub enum CopyStep {
    /// The work for the next step is advancing.
    Working,
    Offer(CopyOffer),
    /// The position in each file from which to send it.
    Wanted(Vec<u64>),
    NoSpace {
        needed_bytes: u64,
        free_bytes: u64,
    },
    /// This many of the wanted bytes have arrived.
    Received(u64),
}

#[derive(Serialize, Deserialize)]
pub enum Reply {
    Done,
    /// The request failed for this reason.
    Refused(String),
    Admitted(Admission),
    Appended {
        result: AppendResult,
        is_disk_low: bool,
        needs_repair: bool,
        version: String,
        level_max: u32,
    },
    Voted {
        vote: Vote,
        is_granted: bool,
        /// The last entry of the voter's log, or of its old log while it is being repaired.
        last: Option<EntryId>,
    },
    /// The copy was installed or was not needed. This is the receiver's vote.
    Installed(Vote),
    /// The sender's removal has been committed.
    Removed,
    /// The copy arrived, but its files fail verification in this way.
    CorruptCopy(String),
    /// No longer sent. It keeps the numbers of the later variants.
    Copy(CopyHeader),
    /// The receiver has no copy to give, because it is corrupt itself.
    Corrupt(Corruption),
    /// The reply to `Request::Seed`, with the receiver's own proof of the secret.
    Seed {
        proof: Vec<u8>,
        reply: SeedReply,
    },
    Copying(CopyStep),
    /// The receiver's standing, and its `cluster_state::Report` in JSON.
    Standing(Standing, String),
}

#[derive(Serialize, Deserialize)]
pub enum SeedReply {
    /// No longer sent. It keeps the numbers of the later variants.
    Waiting(Vec<String>),
    /// The receiver is a member. This is its leader's peer address, if it has a leader.
    Member(Option<String>),
    Admitted(ClusterId, Admission),
    /// The leader cannot add the broker, for this reason.
    Declined(String),
    /// The receiver belongs to no cluster either, and has these seeds and this wall clock.
    WaitingAt(Vec<String>, Timestamp),
}

#[derive(Serialize, Deserialize)]
pub enum AppendResult {
    Stored,
    StoredUpTo(Option<EntryId>),
    /// The receiver does not have the entry `previous`.
    Conflict,
    HigherVote(Vote),
}

/// The credentials of a new member.
#[derive(Serialize, Deserialize)]
pub struct Admission {
    pub id: MemberId,
    pub peer_authority: AuthorityPem,
    /// The authority that clients trust, unless the operator supplies the certificates for clients.
    pub client_authority: Option<AuthorityPem>,
    /// The key from which SQS key pairs are derived.
    pub sqs_key: Option<crate::security::sqs_key::SqsKey>,
}

impl Ballot {
    /// Returns the voter's own vote if it is for the leader that asked the candidate to take over.
    ///
    /// That leader's term is the one before the candidate's, and a term has one leader, so the ballot need not name it.
    pub fn authorized_by(&self, own: Option<Vote>) -> Option<Vote> {
        own.filter(|own| self.is_transfer && own.is_elected && own.term + 1 == self.vote.term)
    }
}

impl Reply {
    /// Turns a reply that is not the expected one into an error.
    pub fn into_error(self) -> io::Error {
        match self {
            Self::Refused(reason) => io::Error::other(reason),
            Self::Removed => io::Error::other("the peer does not list this member"),
            _ => io::Error::other("the peer's reply does not match the request"),
        }
    }
}
