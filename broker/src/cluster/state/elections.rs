//! The state from which a member decides when to campaign. `leading/election.rs` has the rules.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::cluster::raft::Context;
use crate::shard::member::Vote;

/// The state behind this member's decisions.
pub struct Elections(Mutex<State>);

struct State {
    /// The saved vote that was last seen, and since when.
    vote: Option<Vote>,
    voted_at: Instant,
    /// The round-trip time of the connection on which the last heartbeat arrived.
    round_trip: Duration,
    /// When this member last granted a pre-vote to a candidate that takes precedence over it.
    rival_at: Option<Instant>,
    abandoned_term: Option<u64>,
}

impl Elections {
    pub fn new(vote: Option<Vote>) -> Self {
        Self(Mutex::new(State {
            vote,
            voted_at: Instant::now(),
            round_trip: Duration::ZERO,
            rival_at: None,
            abandoned_term: None,
        }))
    }

    /// Returns when the saved vote last changed, or this member last began a campaign.
    pub fn voted_at(&self, context: &Context) -> Instant {
        let mut state = self.0.lock();
        let vote = context.vote();
        if state.vote != vote {
            state.vote = vote;
            state.voted_at = Instant::now();
        }
        state.voted_at
    }

    pub fn note_campaign(&self) {
        self.0.lock().voted_at = Instant::now();
    }

    pub fn rival_at(&self) -> Option<Instant> {
        self.0.lock().rival_at
    }

    pub fn note_rival(&self) {
        self.0.lock().rival_at = Some(Instant::now());
    }

    pub fn round_trip(&self) -> Duration {
        self.0.lock().round_trip
    }

    pub fn set_round_trip(&self, round_trip: Duration) {
        self.0.lock().round_trip = round_trip;
    }

    pub fn abandoned_term(&self) -> Option<u64> {
        self.0.lock().abandoned_term
    }

    /// Sets the term in which this member wants to be replaced, although Raft still calls it the leader.
    pub fn set_abandoned_term(&self, term: Option<u64>) {
        self.0.lock().abandoned_term = term;
    }
}
