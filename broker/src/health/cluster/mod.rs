//! Decides the findings of a cluster member, as a pure function of its view of the cluster.
//!
//! Every member judges whether it can serve. The leader also judges the other members. A member of a version that
//! sends no report is judged by its replication alone.

use std::time::Duration;

use millpond_protocol::call::STALLED_PREFIX;

use crate::status::cluster_state::{
    ELECTIONS_WINDOW, MemberHealth, PeerHealth, Replication, Report, Role, STALL_MIN, Settings,
    SlowHandover,
};
use crate::status::finding::{Finding, Kind, Severity};

/// A member that is further behind than this many entries is catching up.
const LAG_MAX: u64 = 1_000;
/// More elections than this in [`ELECTIONS_WINDOW`] are too many. A rolling restart causes at most one per voter.
const ELECTIONS_MAX: usize = 5;
/// The system clocks of two members may differ by this much.
const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(2);
/// A link is slow if fewer round trips than this fit in the election timeout. That is the interval of heartbeats.
const ROUND_TRIPS_MIN: u32 = 5;
const BACKUP_KEY: &str = "backup.to";

/// Returns the findings of a member with these `settings`.
pub(super) fn findings(member: &MemberHealth, settings: &Settings) -> Vec<Finding> {
    let mut found = Vec::from_iter(unreadiness(member));
    found.extend(of_clones(member));
    if member.recent_elections > ELECTIONS_MAX {
        let count = member.recent_elections;
        let minutes = ELECTIONS_WINDOW.as_secs() / 60;
        found.push(Kind::FrequentElections.finding(
            &format!(
                "the leader keeps changing: there were {count} elections in the last {minutes} min"
            ),
            "look for restarts, pauses, CPU throttling and packet loss",
        ));
    }
    if member.is_serving {
        found.extend(of_leader(member, settings));
        found.extend(of_clocks(member));
        found.extend(of_losses(member));
        for peer in &member.peers {
            let about = of_peer(member, peer, settings).into_iter();
            found.extend(about.map(|finding| finding.about(&peer.address)));
        }
    }
    found
}

/// Reports the clones that call this member. A clone of the leader calls only the others, so they pass this on.
pub(super) fn of_clones(member: &MemberHealth) -> Vec<Finding> {
    let findings = member.clones.iter().map(|(address, from)| {
        let problem = format!("a clone of member {address} is calling from {from}, and is refused");
        let remedy = "stop the broker on that machine, which runs on a copy of the member's data";
        Kind::MemberCloned.finding(&problem, remedy).about(address)
    });
    findings.collect()
}

/// Returns the findings that the other members have made about themselves, for the leader's status.
pub(super) fn relayed(member: &MemberHealth) -> Vec<Finding> {
    let mut found = Vec::new();
    for peer in member.peers.iter().filter(|_| member.is_serving) {
        let reported = peer.contact.current().into_iter();
        found.extend(reported.flat_map(|report| &report.findings).map(|one| {
            let problem = format!("member {}: {}", peer.address, one.problem);
            // Another member's trouble does not keep the leader from serving.
            Finding::new(&one.code, Severity::Warning, &problem, &one.remedy).about(&peer.address)
        }));
    }
    found
}

/// Explains why this member cannot serve or forward requests, if it cannot.
pub(super) fn unreadiness(member: &MemberHealth) -> Option<Finding> {
    if member.address.is_empty() {
        return Some(Kind::Starting.finding("this member is starting", "wait"));
    }
    let is_leader = member.role == Role::Leader;
    if let Some(stall) = stall(member) {
        return Some(stall);
    }
    if member.leader.is_none() || is_leader && !member.is_serving {
        return Some(no_leader(member));
    }
    let is_stuck = member.waited >= STALL_MIN;
    if member.is_rejoining || member.lag > LAG_MAX || is_stuck && member.lag > 0 {
        let lag = member.lag;
        return Some(Kind::CatchingUp.finding(
            &format!("this member is catching up, and is {lag} entries behind"),
            "if that number does not fall, check its log, its disk and its link to the leader",
        ));
    }
    // A follower goes by its leader's report, or else by its own entries that are not being committed.
    let reported = member.leaders_report().and_then(|report| report.stall.clone());
    let own =
        is_stuck.then(|| stall_problem(member, "the leader has not committed the last entry"));
    Some(stalled(&reported.or(own)?))
}

/// Reports a leader that is in contact with a majority, and still commits nothing.
pub(super) fn stall(member: &MemberHealth) -> Option<Finding> {
    if member.role != Role::Leader || member.waited < STALL_MIN {
        return None;
    }
    let alive = voters(member).filter(|(_, state)| state.is_alive).count();
    if !member.is_serving && alive < member.voters / 2 {
        return None;
    }
    let cause = |(peer, state): (&PeerHealth, &Replication)| {
        let address = &peer.address;
        match (state.is_alive, critical_problem(peer)) {
            (_, Some(problem)) => problem,
            (false, None) => format!("member {address} is not responding"),
            (true, None) if state.is_disk_low => format!("the disk of member {address} is full"),
            (true, None) => format!("member {address} responds, but has not stored the last entry"),
        }
    };
    let behind = voters(member).filter(|(_, state)| state.lag > 0);
    let causes: Vec<_> = behind.map(cause).collect();
    let causes = if causes.is_empty() {
        "the leader has not stored the last entry".to_owned()
    } else {
        causes.join(", and ")
    };
    Some(stalled(&stall_problem(member, &causes)))
}

fn stall_problem(member: &MemberHealth, cause: &str) -> String {
    let seconds = member.waited.as_secs();
    format!("{STALLED_PREFIX}, and have been for {seconds} s: {cause}")
}

fn stalled(problem: &str) -> Finding {
    let remedy = "check the members' disks, and the links between them";
    Kind::CommitsStalled.finding(problem, remedy)
}

fn no_leader(member: &MemberHealth) -> Finding {
    let cause = |peer: &PeerHealth| match &peer.contact.error {
        Some(error) => Some(format!("it cannot reach member {} ({error})", peer.address)),
        None if peer.contact.current().is_some_and(|it| it.has_diverged) => {
            Some(format!("the state of member {} has diverged", peer.address))
        }
        None => critical_problem(peer),
    };
    let voters = member.peers.iter().filter(|peer| peer.is_voter);
    let causes: Vec<_> = voters.filter_map(cause).collect();
    let problem = "this member is not in contact with a majority that has a leader";
    if causes.is_empty() {
        Kind::NoLeader
            .finding(problem, "if no election ends this within seconds, read the members' logs")
    } else {
        Kind::NoLeader.finding(
            &format!("{problem}: {}", causes.join(", and ")),
            "start or repair those members, and check that their peer addresses resolve and are open for UDP",
        )
    }
}

/// Returns the reason that another member gives for being unable to store entries.
fn critical_problem(peer: &PeerHealth) -> Option<String> {
    let mut findings = peer.contact.current()?.findings.iter();
    let problem = &findings.find(|one| one.is_critical)?.problem;
    Some(format!("member {} reports: {problem}", peer.address))
}

/// Returns the other voters, as their leader sees them.
fn voters(member: &MemberHealth) -> impl Iterator<Item = (&PeerHealth, &Replication)> {
    let voters = member.peers.iter().filter(|peer| peer.is_voter);
    voters.filter_map(|peer| Some((peer, peer.replication.as_ref()?)))
}

/// Returns the findings about the leader and the cluster as a whole.
fn of_leader(member: &MemberHealth, settings: &Settings) -> Vec<Finding> {
    let mut found = Vec::new();
    if member.is_corrupt {
        found.push(Kind::MemberCorrupt.finding("the leader has corrupt data", REPAIR_REMEDY));
    }
    if let Some(warning) = &member.time_warning {
        found.push(Kind::ClocksDiffer.worded(warning));
    }
    if member.voters < 3 {
        found.push(Kind::TooFewVoters.finding(
            "the cluster has fewer than three voters, so it cannot survive the loss of one",
            "add members with `millpond cluster invite`",
        ));
    }
    if voters(member).filter(|(_, state)| state.is_disk_low).count() > member.voters / 2 {
        found.push(Kind::PublishesRefused.finding(
            "the disks of a majority are nearly full: publishes are refused",
            "free some space",
        ));
    }
    let has_backup = |settings: &Settings| settings.get(BACKUP_KEY).is_some_and(Option::is_some);
    let is_configured = |peer: &&PeerHealth| last_settings(peer).is_some_and(has_backup);
    if let Some(other) = member.peers.iter().find(is_configured)
        && !has_backup(settings)
    {
        let leader = &member.address;
        let other = &other.address;
        found.push(Kind::BackupMissing.finding(
            &format!("backups have stopped: only the leader writes them, and {leader} has no `backup.to`"),
            &format!("give it the `[backup]` settings of {other}, and meanwhile run `millpond cluster transfer {other}`"),
        ));
    }
    found
}

/// Names the members whose system clocks are off. They are compared with the leader's, unless most others contradict it.
fn of_clocks(member: &MemberHealth) -> Vec<Finding> {
    let is_heard = |peer: &&PeerHealth| {
        let is_alive = peer.replication.as_ref().is_some_and(|it| it.is_alive);
        is_alive && peer.contact.current().is_some()
    };
    let heard = member.peers.iter().filter(is_heard);
    let mut clocks = Vec::from_iter(heard.map(|peer| (peer.contact.clock_ahead_ms, &peer.address)));
    clocks.push((0, &member.address));
    clocks.sort_unstable();
    // Of two middle clocks, the one that is nearer to the leader's counts.
    let lower = clocks[(clocks.len() - 1) / 2];
    let upper = clocks[clocks.len() / 2];
    let median = std::cmp::min_by_key(lower, upper, |(ahead_ms, _)| ahead_ms.unsigned_abs());
    let apart = |one_ms: i64, other_ms: i64| Duration::from_millis(one_ms.abs_diff(other_ms));
    let (right_ms, whose) = if apart(median.0, 0) > CLOCK_DIFFERENCE_MAX {
        (median.0, format!("that of member {}", median.1))
    } else {
        (0, "the leader's".to_owned())
    };
    clocks.retain(|&(ahead_ms, _)| apart(ahead_ms, right_ms) > CLOCK_DIFFERENCE_MAX);
    let findings = clocks.into_iter().map(|(ahead_ms, address)| {
        let side = if ahead_ms > right_ms { "ahead of" } else { "behind" };
        let seconds = apart(ahead_ms, right_ms).as_secs();
        let problem =
            format!("member {address} has a system clock that is {seconds} s {side} {whose}");
        let remedy = "synchronize the clocks of all members, for example with NTP";
        Kind::ClocksDiffer.finding(&problem, remedy).about(address)
    });
    findings.collect()
}

/// Lists the links that lose packets in one finding, because one bad machine or switch affects several.
fn of_losses(member: &MemberHealth) -> Option<Finding> {
    let link = |from: &str, to: &str, percent: u8| format!("{percent}% from {from} to {to}");
    let mut links = Vec::new();
    for peer in &member.peers {
        let own = peer.contact.loss_percent();
        links.extend(own.map(|percent| link(&member.address, &peer.address, percent)));
        let reported = peer.contact.current().into_iter().flat_map(|it| &it.lossy);
        links.extend(reported.map(|(to, percent)| link(&peer.address, to, *percent)));
    }
    (!links.is_empty()).then(|| {
        Kind::LinkLossy.finding(
            &format!("packets between members are being lost, which slows commits and causes elections: {}", links.join(", ")),
            "check the network for faulty or saturated links and for limits on UDP, and `netstat -su` on the receivers",
        )
    })
}

const REPAIR_REMEDY: &str = "the repair is automatic; check its disk";

/// Returns the leader's findings about another member.
fn of_peer(member: &MemberHealth, peer: &PeerHealth, settings: &Settings) -> Vec<Finding> {
    let Some(state) = &peer.replication else {
        return Vec::new();
    };
    let address = &peer.address;
    if !state.is_alive {
        let error = peer.contact.error.as_ref();
        let error = error.map_or(String::new(), |error| format!(" ({error})"));
        return vec![Kind::MemberDown.finding(
            &format!("member {address} is not responding{error}"),
            &format!("start it, or check that {} resolves and is open for UDP", peer.peer_address),
        )];
    }
    let mut found = of_replication(peer, state);
    if state.version != env!("CARGO_PKG_VERSION") {
        let theirs = &state.version;
        let ours = env!("CARGO_PKG_VERSION");
        let problem = format!("member {address} runs version {theirs}, and the leader {ours}");
        found.push(Kind::VersionsDiffer.finding(&problem, "finish the rolling upgrade"));
    }
    if let Some(report) = peer.contact.current() {
        found.extend(of_links(member, peer, report));
        found.extend(report.latency.handover.map(|it| of_handover(address, it)));
        found.extend(of_settings(address, &report.settings, settings));
    }
    found
}

fn of_replication(peer: &PeerHealth, state: &Replication) -> Vec<Finding> {
    let address = &peer.address;
    let lag = state.lag;
    let mut found = Vec::new();
    if state.needs_repair {
        let problem = format!("member {address} has corrupt data, or is being repaired");
        found.push(Kind::MemberCorrupt.finding(&problem, REPAIR_REMEDY));
    }
    // A member that sends reports describes its own disk.
    if state.is_disk_low && peer.contact.current().is_none() {
        let problem = format!("the disk of member {address} is nearly full");
        found.push(Kind::DiskLow.finding(&problem, "free some space"));
    }
    if lag > LAG_MAX || state.waited >= STALL_MIN {
        let pause = match state.waited.as_secs() {
            0 => String::new(),
            seconds => format!(", and has confirmed none for {seconds} s"),
        };
        found.push(Kind::MemberBehind.finding(
            &format!("member {address} is {lag} entries behind{pause}"),
            "unless it is receiving a copy of the log, check its disk and its link to the leader",
        ));
    }
    found
}

fn of_handover(address: &str, handover: SlowHandover) -> Finding {
    let minutes = handover.age_ms / 60_000;
    let ms = handover.commit_us / 1_000;
    Kind::LeaderSlow.finding(
        &format!("member {address} gave up the leadership {minutes} min ago, because its commits took {ms} ms"),
        "check its disk, its CPU and its network",
    )
}

fn of_links(member: &MemberHealth, peer: &PeerHealth, report: &Report) -> Vec<Finding> {
    let address = &peer.address;
    let contact = &peer.contact;
    let mut found = Vec::new();
    let limit = member.election_timeout / ROUND_TRIPS_MIN;
    if let Some(round_trip) = contact.steady_round_trip().filter(|&time| time > limit) {
        let ms = round_trip.as_millis();
        found.push(Kind::LinkSlow.finding(
            &format!("member {address} is a round trip of {ms} ms away from the leader, which slows commits and elections"),
            "check the network between them, or move them closer together",
        ));
    }
    // A member that the leader has only just reached again may simply have been down.
    for other in member.peers.iter().filter(|one| one.contact.is_steady()) {
        if let Some(error) = report.unreachable.get(&other.address) {
            found.push(Kind::LinkBroken.finding(
                &format!("member {address} cannot reach member {}, so they could not elect a leader together ({error})", other.address),
                &format!("check that {} resolves on it and is open to it for UDP", other.peer_address),
            ));
        }
    }
    found
}

/// Compares the settings that both members know. Their versions may differ.
fn of_settings(address: &str, theirs: &Settings, ours: &Settings) -> Option<Finding> {
    let shown = |value: &Option<String>| value.clone().unwrap_or_else(|| "unset".to_owned());
    let differences = theirs.iter().filter_map(|(key, value)| {
        let own = ours.get(key).filter(|own| *own != value)?;
        Some(format!("`{key}` is {} instead of {}", shown(value), shown(own)))
    });
    let differences: Vec<_> = differences.collect();
    (!differences.is_empty()).then(|| {
        Kind::SettingsDiffer.finding(
            &format!(
                "member {address} has other settings than the leader: {}",
                differences.join(", ")
            ),
            "give all members the same settings, because any of them may lead",
        )
    })
}

/// Returns the settings that a member last reported, even if it is down now.
fn last_settings(peer: &PeerHealth) -> Option<&Settings> {
    peer.contact.report.as_ref().map(|report| &report.settings)
}

#[cfg(test)]
mod tests;
