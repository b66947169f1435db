//! The checks that only a client can make: whether it reaches each address, how fast and how reliably, and why no broker serves it.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use millpond_client::internal::{Probe, probe_addresses};
use millpond_client::{ClientBuilder, Error, ErrorCode, Finding, HealthReport, Severity};
use millpond_protocol::call::STALLED_PREFIX;

use super::loss;
use crate::connect;
use crate::failure::Failure;
use crate::global::GlobalArgs;

/// A longer round trip between this machine and a broker is reported.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(200);
/// An address is probed up to this many times while it seems slow, because a busy machine delays single packets.
const PROBES_MAX: usize = 4;

/// Returns whether probing may show the cause of a failure. A mistake in the options needs no diagnosis.
pub fn can_explain(failure: &Failure) -> bool {
    match failure {
        Failure::Client(error) => error.is_retriable() || matches!(error, Error::Tls(_)),
        _ => false,
    }
}

/// Probes the addresses that the user gave, and those that the members advertise.
pub async fn probe_all(global: &GlobalArgs, report: &HealthReport) -> Result<Vec<Probe>, Failure> {
    if connect::is_http(&global.server) {
        // This client needs no other address, and may well have no way to reach one.
        return Ok(Vec::new());
    }
    let builder = connect::builder(global)?;
    let mut probes = Box::pin(probe_addresses(&builder, &global.server)).await?;
    let reported = report.brokers.iter().filter_map(|one| one.address.clone());
    let named = probes.iter().flat_map(|one| one.members.addresses.clone());
    let mut advertised: BTreeSet<_> = reported.chain(named).collect();
    advertised.retain(|address| probes.iter().all(|one| one.address != *address));
    if !advertised.is_empty() {
        let list = Vec::from_iter(advertised).join(",");
        probes.extend(Box::pin(probe_addresses(&builder, &list)).await?);
    }
    join_all(probes.iter_mut().map(|probe| repeat_if_slow(&builder, probe))).await;
    probes.sort_by(|a, b| a.address.cmp(&b.address));
    Ok(probes)
}

/// Keeps the shortest round trip.
async fn repeat_if_slow(builder: &ClientBuilder, probe: &mut Probe) {
    for _ in 1..PROBES_MAX {
        if probe.round_trip <= Some(ROUND_TRIP_MAX) {
            return;
        }
        let again = Box::pin(probe_addresses(builder, &probe.address)).await;
        let times = again.iter().flatten().filter_map(|one| one.round_trip);
        probe.round_trip = times.chain(probe.round_trip).min();
    }
}

/// Returns the findings that add to the broker's. `failure` is why it gave none.
pub fn findings(probes: &[Probe], known: &[Finding], failure: Option<&Failure>) -> Vec<Finding> {
    let is_known_down = |probe: &&Probe| {
        let is_about = |one: &&Finding| one.member.as_ref() == Some(&probe.address);
        let mut about = known.iter().filter(is_about);
        about.any(|one| one.code == "member_down")
    };
    let others = probes.iter().filter(|probe| !is_known_down(probe));
    let mut found: Vec<_> = others.filter_map(of_probe).collect();
    found.extend(failure.map(|failure| of_outage(probes, failure)));
    found
}

/// Measures the packet loss to each address, and returns a finding for those that have much.
pub async fn losses(probes: &[Probe]) -> Vec<Finding> {
    let measurements = probes.iter().map(|probe| async {
        let address = &probe.address;
        let percent = loss::measure(address).await?;
        let problem = format!("packets are being lost: {percent}% of the round trips from this client to {address} fail");
        let remedy = "check the network for faulty or saturated links and for limits on UDP, and `netstat -su` on both machines";
        Some(Finding::new("client_lossy", Severity::Warning, &problem, remedy).about(address))
    });
    join_all(measurements).await.into_iter().flatten().collect()
}

fn of_probe(probe: &Probe) -> Option<Finding> {
    let address = &probe.address;
    let (code, problem, remedy) = match (&probe.error, probe.round_trip) {
        (Some(Error::Tls(cause)), _) => (
            "certificate_refused",
            format!("this client refuses the certificate of {address} ({cause})"),
            "check the CA that the client trusts, and the dates and names in the broker's certificate",
        ),
        (Some(error), None) => (
            "unreachable",
            format!("this client cannot reach {address} ({error})"),
            "clients must be able to resolve every advertised address, and to reach it over UDP",
        ),
        (Some(error), _) if error.code().is_some_and(|code| code != ErrorCode::Recovering) => (
            "connection_refused",
            format!("{address} refuses this client ({error})"),
            "see `millpond_refused_total` in its metrics",
        ),
        (_, Some(time)) if time > ROUND_TRIP_MAX => (
            "client_far",
            format!("a round trip from this client to {address} takes {} ms", time.as_millis()),
            "run clients closer to the broker, or check the network between them",
        ),
        _ => return None,
    };
    Some(Finding::new(code, Severity::Warning, &problem, remedy).about(address))
}

/// Explains why no broker gave a report, in the words of a broker that responded if there is one.
fn of_outage(probes: &[Probe], failure: &Failure) -> Finding {
    let refusals = probes.iter().filter_map(|probe| match &probe.error {
        Some(Error::Rejected(wire)) if wire.code == ErrorCode::Recovering => {
            Some((probe, &wire.message))
        }
        _ => None,
    });
    let refusals: Vec<_> = refusals.collect();
    let critical =
        |code, problem: &str, remedy: &str| Finding::new(code, Severity::Critical, problem, remedy);
    let quoted = |code, probe: &Probe, message: &str| {
        let fallback = (message, "read the members' logs");
        let (problem, remedy) = message.rsplit_once("; ").unwrap_or(fallback);
        critical(code, &format!("{}: {problem}", probe.address), remedy).about(&probe.address)
    };
    let stalled = refusals.iter().find(|(_, text)| text.starts_with(STALLED_PREFIX));
    let leader = probes.iter().find_map(|one| one.members.leader.as_ref());
    match (stalled, leader, refusals.first()) {
        (Some((probe, message)), ..) => quoted("commits_stalled", probe, message),
        (None, None, Some((probe, message))) => quoted("no_leader", probe, message),
        (None, Some(leader), _) => critical(
            "not_serving",
            &format!("the cluster's leader is {leader}, but it does not serve this client"),
            "check that this machine reaches it, and read its log",
        ),
        (None, None, None) => critical(
            "not_serving",
            &format!("no broker serves this client ({failure})"),
            "check that a broker is running, and read its log and its `/ready`",
        ),
    }
}
