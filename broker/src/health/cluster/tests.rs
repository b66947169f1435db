//! Each test changes one fact of a healthy cluster, and expects exactly the findings that follow from it.

use std::sync::Arc;

use super::*;
use crate::status::cluster_state::{Contact, ReportedFinding};

const MS: Duration = Duration::from_millis(1);

fn settings() -> Settings {
    [(BACKUP_KEY.to_owned(), None)].into()
}

fn peer(address: &str) -> PeerHealth {
    let report = Report { settings: settings(), ..Report::default() };
    PeerHealth {
        address: address.to_owned(),
        peer_address: format!("{address}-peer"),
        is_voter: true,
        replication: Some(Replication {
            is_alive: true,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            ..Replication::default()
        }),
        contact: Contact {
            report: Some(Arc::new(report)),
            streak: 9,
            round_trips: [MS; 5].into(),
            ..Contact::default()
        },
    }
}

fn leader() -> MemberHealth {
    MemberHealth {
        address: "a".to_owned(),
        leader: Some("a".to_owned()),
        role: Role::Leader,
        is_serving: true,
        voters: 3,
        election_timeout: 500 * MS,
        peers: vec![peer("b"), peer("c")],
        ..MemberHealth::default()
    }
}

fn follow(member: &mut MemberHealth) {
    member.role = Role::Follower;
    member.is_serving = false;
    member.leader = Some("b".to_owned());
    for peer in &mut member.peers {
        peer.replication = None;
    }
}

fn report(member: &mut MemberHealth, index: usize) -> &mut Report {
    Arc::make_mut(member.peers[index].contact.report.as_mut().unwrap())
}

fn replication(member: &mut MemberHealth, index: usize) -> &mut Replication {
    member.peers[index].replication.as_mut().unwrap()
}

/// Asserts the code of each finding, and a part of its text.
#[track_caller]
fn expect(expected: &[(&str, &str)], change: impl FnOnce(&mut MemberHealth)) {
    let mut member = leader();
    change(&mut member);
    let found = [findings(&member, &settings()), relayed(&member)].concat();
    assert_eq!(found.len(), expected.len(), "{found:#?}");
    for (finding, (code, text)) in found.iter().zip(expected) {
        assert_eq!(finding.code, *code, "{found:#?}");
        assert!(finding.problem.contains(text), "{finding}");
        assert!(!finding.remedy.is_empty(), "{finding}");
    }
}

#[test]
fn the_links_that_lose_packets_share_one_finding() {
    expect(&[("link_lossy", "30% from b to c, 25% from c to a")], |member| {
        report(member, 0).lossy.insert("c".to_owned(), 30);
        report(member, 1).lossy.insert("a".to_owned(), 25);
    });
}

#[test]
fn a_cluster_at_the_edge_of_every_limit_has_no_finding() {
    expect(&[], follow);
    expect(&[], |member| {
        member.recent_elections = ELECTIONS_MAX;
        member.waited = STALL_MIN - MS;
        replication(member, 0).lag = LAG_MAX;
        member.peers[0].contact.clock_ahead_ms = -2_000;
        member.peers[0].contact.round_trips = [900, 900, 100, 900, 900].map(|n| n * MS).into();
        member.peers[1].contact.round_trips = [900 * MS].into();
    });
}

#[test]
fn stalled_commits_name_the_members_that_hold_them_up() {
    let text = "for 5 s: member b reports: the disk is full, and member c responds, but";
    let relayed = ("disk_full", "member b: the disk is full");
    expect(&[("commits_stalled", text), relayed], |member| {
        member.waited = STALL_MIN;
        replication(member, 0).lag = 1;
        replication(member, 1).lag = 1;
        let full = Kind::DiskFull.finding("the disk is full", "free some space");
        report(member, 0).findings = vec![ReportedFinding::of(&full)];
    });
}

#[test]
fn a_follower_is_not_ready_while_its_leader_or_itself_is_stuck() {
    expect(&[("commits_stalled", "the cause")], |member| {
        follow(member);
        report(member, 0).stall = Some("the cause".to_owned());
    });
    expect(&[("commits_stalled", "the leader has not")], |member| {
        follow(member);
        member.waited = STALL_MIN;
    });
    expect(&[("catching_up", "12 entries behind")], |member| {
        follow(member);
        member.lag = 12;
        member.waited = STALL_MIN;
    });
}

#[test]
fn an_isolated_leader_names_the_members_that_it_cannot_reach() {
    let text = "majority that has a leader: it cannot reach member b (silent), and it cannot reach member c";
    expect(&[("no_leader", text)], |member| {
        member.is_serving = false;
        member.waited = STALL_MIN;
        for index in 0..2 {
            replication(member, index).is_alive = false;
            member.peers[index].contact.error = Some("silent".to_owned());
        }
    });
}

#[test]
fn a_member_without_a_leader_names_those_that_have_diverged() {
    let text = "the state of member b has diverged";
    expect(&[("no_leader", text)], |member| {
        follow(member);
        member.leader = None;
        report(member, 0).has_diverged = true;
    });
}

#[test]
fn the_leader_reports_a_predecessor_that_was_slow() {
    let text = "member c gave up the leadership 2 min ago, because its commits took 1500 ms";
    expect(&[("leader_slow", text)], |member| {
        report(member, 1).latency.handover =
            Some(SlowHandover { age_ms: 150_000, commit_us: 1_500_000 });
    });
}

#[test]
fn the_leader_reports_a_member_that_is_stuck_far_away_or_has_another_time() {
    expect(&[("member_behind", "none for 5 s")], |member| {
        let state = replication(member, 1);
        state.lag = 12;
        state.waited = STALL_MIN;
    });
    expect(&[("link_slow", "101 ms")], |member| {
        member.peers[0].contact.round_trips = [101 * MS; 3].into();
    });
    expect(&[("clocks_differ", "30 s behind")], |member| {
        member.peers[0].contact.clock_ahead_ms = -30_000;
    });
    expect(&[("frequent_elections", "6 elections")], |member| {
        member.recent_elections = 6;
    });
}

#[test]
fn the_leader_names_itself_if_only_its_own_clock_is_wrong() {
    let text = "member a has a system clock that is 30 s ahead of that of member c";
    expect(&[("clocks_differ", text)], |member| {
        member.peers[0].contact.clock_ahead_ms = -30_100;
        member.peers[1].contact.clock_ahead_ms = -30_000;
    });
    // One other clock does not outvote the leader's.
    let expected = [("clocks_differ", "member b has"), ("member_down", "c is")];
    expect(&expected, |member| {
        member.peers[0].contact.clock_ahead_ms = -30_000;
        member.peers[1].contact.clock_ahead_ms = -30_000;
        replication(member, 1).is_alive = false;
    });
}

#[test]
fn a_link_between_followers_is_broken_only_while_the_leader_reaches_both() {
    let cut = |member: &mut MemberHealth| {
        report(member, 0).unreachable = [("c".to_owned(), "silent".to_owned())].into();
    };
    expect(&[("link_broken", "b cannot reach member c")], cut);
    expect(&[], |member| {
        cut(member);
        member.peers[1].contact.streak = 1;
    });
}

#[test]
fn a_missing_backup_is_reported_even_while_the_configured_member_is_down() {
    let expected = [
        ("backup_missing", "a has no `backup.to`"),
        ("member_down", "b is not responding (silent)"),
    ];
    expect(&expected, |member| {
        report(member, 0).settings = [(BACKUP_KEY.to_owned(), Some("s3://b".to_owned()))].into();
        replication(member, 0).is_alive = false;
        member.peers[0].contact.error = Some("silent".to_owned());
    });
}

#[test]
fn another_version_is_no_finding_beyond_the_version() {
    expect(&[("versions_differ", "version 0.1.0")], |member| {
        member.peers[0].contact = Contact::default();
        replication(member, 0).version = "0.1.0".to_owned();
        report(member, 1).settings.insert("new".to_owned(), None);
    });
}
