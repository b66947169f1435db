//! The metrics of a cluster member.

use super::Sample;
use crate::status::cluster_state::agreement::Agreement;
use crate::status::cluster_state::{MemberHealth, PeerHealth, Role};

pub(crate) fn of_member(health: &MemberHealth) -> Vec<Sample> {
    let role = |role: Role| {
        let value = f64::from(role == health.role);
        Sample::gauge("cluster_role", "1 for this member's role, and 0 for the others", value)
            .with("role", role.as_str())
    };
    let peer_lag = |peer: &PeerHealth| {
        let help = "Entries of the leader's log that another member has not confirmed";
        let lag = peer.replication.as_ref().filter(|_| health.is_serving)?.lag;
        Some(
            Sample::gauge("cluster_member_lag_entries", help, lag as f64)
                .with("member", &peer.address),
        )
    };
    let round_trip = |peer: &PeerHealth| {
        let help = "The shortest recent round trip to another member";
        let seconds = peer.contact.round_trip()?.as_secs_f64();
        Some(
            Sample::gauge("cluster_member_round_trip_seconds", help, seconds)
                .with("member", &peer.address),
        )
    };
    let mut samples = vec![
        Sample::gauge("cluster_term", "The current Raft term", health.term as f64),
        Sample::counter(
            "cluster_elections",
            "Leaders that this process has seen elected",
            health.elections,
        ),
        Sample::counter(
            "cluster_slow_handovers",
            "Times that this process has handed the leadership over because its commits were slow",
            health.slow_handovers,
        ),
        Sample::gauge(
            "cluster_lag_entries",
            "Committed entries that this member has not applied",
            health.lag as f64,
        ),
    ];
    samples.extend(Role::ALL.map(role));
    samples.extend(health.peers.iter().filter_map(peer_lag));
    samples.extend(health.peers.iter().filter_map(round_trip));
    samples
}

/// Returns the results and the cost of comparing this member's state with the others'.
pub(crate) fn of_agreement(agreement: &Agreement, spent_us: u64) -> [Sample; 3] {
    [
        Sample::counter(
            "cluster_digest_matches",
            "Slices of this member's state that a majority had too",
            agreement.matches,
        ),
        Sample::counter(
            "cluster_digest_mismatches",
            "Slices of this member's state in which any other member differed",
            agreement.mismatches,
        ),
        Sample::counter(
            "cluster_digest_microseconds",
            "Time that this member has spent on hashing its state",
            spent_us,
        ),
    ]
}
