//! Makes this member's health report. Nothing in Raft depends on a report.

use std::io;

use crate::cluster::leading::election::is_leading;
use crate::cluster::leading::latency;
use crate::cluster::node::{Node, is_majority};
use crate::cluster::peer::messages::Reply;

/// A report is padded to this size. It then fills a packet, so its arrival shows that the link could carry entries.
const REPORT_BYTES_MIN: usize = 1_500;

/// Handles `Request::ProbeDisk`.
pub async fn probe_disk(node: &Node) -> Reply {
    node.reports.own.probe_disk().await;
    Reply::Done
}

/// Returns this member's report in JSON.
pub fn own(node: &Node) -> io::Result<String> {
    let mut report = node.reports.own.own_report();
    report.applied = node.metrics().last_applied.map_or(0, |id| id.index);
    report.isolated_term = isolated_term(node);
    report.arrival = node.context.arrival();
    report.is_storing = Some(node.context.is_storing());
    report.has_diverged = node.context.has_diverged();
    report.latency = latency::own(node);
    report.elections = node.reports.election_ages();
    for peer in &node.health.borrow().peers {
        let error = peer.contact.lasting_error().map(str::to_owned);
        let unreachable = error.map(|error| (peer.address.clone(), error));
        report.unreachable.extend(unreachable);
        let loss = peer.contact.loss_percent();
        report.lossy.extend(loss.map(|percent| (peer.address.clone(), percent)));
    }
    let json = serde_json::to_string(&report)?;
    Ok(format!("{json:REPORT_BYTES_MIN$}"))
}

/// Returns the term that this member has abandoned for lack of a majority. A handover abandons one too, but briefly.
fn isolated_term(node: &Node) -> Option<u64> {
    let term = node.leading_term().filter(|_| !is_leading(node))?;
    let members = node.metrics().membership_config;
    (!is_majority(&members, |id| node.is_alive(id))).then_some(term)
}
