//! Compares Millpond with each peer by dividing Millpond's median by the peer's.

use serde::Serialize;

use super::{Row, Summary, workloads};
use crate::common::Spread;
use crate::load::Workload;

/// Millpond's medians divided by a peer's, for one workload.
#[derive(Copy, Clone, Serialize)]
pub struct Ratio {
    /// Above 1 if Millpond is faster.
    pub per_second: f64,
    /// Below 1 if Millpond is faster, as is `p99`. `None` if the workload records no latencies.
    p50: Option<f64>,
    p99: Option<f64>,
}

impl Ratio {
    /// Returns `None` unless both servers completed a round.
    fn of(millpond: &Summary, peer: &Summary) -> Option<Self> {
        let divide = |figure: fn(&Summary) -> Option<Spread>| {
            Some(figure(millpond)?.median / figure(peer)?.median)
        };
        Some(Self {
            per_second: divide(|summary| summary.per_second)?,
            p50: divide(|summary| summary.p50_us),
            p99: divide(|summary| summary.p99_us),
        })
    }
}

/// Recomputes every peer's ratio for `workload`.
pub fn update(rows: &mut [Row], workload: Workload) {
    let (millpond, peers): (Vec<_>, Vec<_>) = rows
        .iter_mut()
        .filter(|row| row.workload == workload)
        .partition(|row| row.server == "millpond");
    let Some(millpond) = millpond.first() else {
        return;
    };
    for peer in peers {
        peer.millpond_ratio = Ratio::of(&millpond.summary, &peer.summary);
    }
}

/// Returns the cells of the ratio table, with a header and one line per peer and durability mode. Returns `None` if
/// nothing can be compared.
pub fn cells(rows: &[Row]) -> Option<Vec<Vec<String>>> {
    let mut header = vec!["millpond / peer".to_owned()];
    header.extend(workloads(rows).map(|workload| workload.name().to_owned()));
    let mut lines = vec![header];
    for peer in rows.chunk_by(|row, next| row.name() == next.name()) {
        if peer.iter().any(|row| row.millpond_ratio.is_some()) {
            let mut line = vec![peer[0].name()];
            line.extend(peer.iter().map(cell));
            lines.push(line);
        }
    }
    (lines.len() > 1).then_some(lines)
}

/// Formats the ratio of the rates, or of the latencies for a paced workload.
fn cell(row: &Row) -> String {
    match row.millpond_ratio {
        Some(ratio) if !row.workload.is_paced() => format!("{:.2}", ratio.per_second),
        Some(Ratio { p50: Some(p50), p99: Some(p99), .. }) => format!("{p50:.2} / {p99:.2}"),
        _ => "-".to_owned(),
    }
}

pub const LEGEND: &str = "Millpond's median divided by each peer's. \
    Millpond is ahead where a rate's ratio is above 1, or a latency's is below 1.";
