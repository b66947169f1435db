//! Formats a diagnosis as text or JSON.

use millpond_api::timestamp::rfc3339;
use millpond_client::{BrokerFigures, Finding};
use serde_json::{Value, json};

use super::{Diagnosis, problems};
use crate::output::{self, Column};
use crate::values::duration::format_ms;

/// One broker, with what it reported and what this client measured.
struct Row {
    figures: BrokerFigures,
    client_round_trip_us: Option<u64>,
}

pub(super) fn json(diagnosis: &Diagnosis) -> Value {
    let finding = |one: &Finding| {
        json!({
            "code": one.code,
            "severity": one.severity.as_str(),
            "member": one.member,
            "problem": one.problem,
            "remedy": one.remedy,
        })
    };
    let broker = |row: Row| {
        let figures = row.figures;
        json!({
            "address": figures.address,
            "version": Some(&figures.version).filter(|version| !version.is_empty()),
            "sync_us": figures.sync_us,
            "client_round_trip_us": row.client_round_trip_us,
            "leader_round_trip_us": figures.round_trip_us,
            "clock_difference_ms": figures.clock_difference_ms,
            "certificate_expires_at": figures.certificate_expires_at.map(rfc3339),
        })
    };
    json!({
        "healthy": problems(&diagnosis.report) == 0,
        "findings": diagnosis.report.findings.iter().map(finding).collect::<Value>(),
        "brokers": rows(diagnosis).into_iter().map(broker).collect::<Value>(),
    })
}

pub(super) fn text(diagnosis: &Diagnosis) -> String {
    let columns = [
        Column::Left("BROKER"),
        Column::Left("VERSION"),
        Column::Right("SYNC"),
        Column::Right("CLIENT RTT"),
        Column::Right("LEADER RTT"),
        Column::Right("CLOCK OFF"),
        Column::Left("CERT UNTIL"),
    ];
    let rows = rows(diagnosis).into_iter().map(cells);
    let mut sections = vec![output::table_text(&columns, rows, "no brokers")];
    sections.extend(diagnosis.report.findings.iter().map(paragraph));
    if problems(&diagnosis.report) == 0 {
        sections.push(match diagnosis.queue_problems {
            None => "the broker is well, but its subscriptions were not checked".to_owned(),
            Some(0) => "all is well".to_owned(),
            Some(1) => "the broker is well, but its subscriptions have 1 problem".to_owned(),
            Some(count) => {
                format!("the broker is well, but its subscriptions have {count} problems")
            }
        });
    }
    sections.join("\n\n")
}

/// Returns the brokers in the report or, if there is none, the addresses that were probed.
fn rows(diagnosis: &Diagnosis) -> Vec<Row> {
    let Diagnosis { report, probes, .. } = diagnosis;
    let mut brokers = report.brokers.clone();
    if brokers.is_empty() {
        brokers.resize_with(probes.len(), BrokerFigures::default);
    }
    let row = |(index, mut figures): (usize, BrokerFigures)| {
        let probe = match &figures.address {
            Some(address) => probes.iter().find(|probe| probe.address == *address),
            // A single broker advertises no address.
            None => probes.get(index),
        };
        let probed = probe.map(|probe| probe.address.clone());
        figures.address = figures.address.or(probed);
        let round_trip = probe.and_then(|probe| probe.round_trip);
        Row { figures, client_round_trip_us: round_trip.map(|time| time.as_micros() as u64) }
    };
    brokers.into_iter().enumerate().map(row).collect()
}

fn cells(row: Row) -> Vec<String> {
    let figures = row.figures;
    let millis = |us: u64| format!("{:.1}ms", us as f64 / 1_000.0);
    let date = |at| rfc3339(at).split('T').take(1).collect::<String>();
    let cells = [
        figures.address,
        Some(figures.version).filter(|version| !version.is_empty()),
        figures.sync_us.map(millis),
        row.client_round_trip_us.map(millis),
        figures.round_trip_us.map(millis),
        figures.clock_difference_ms.map(format_ms),
        figures.certificate_expires_at.map(date),
    ];
    let or_dash = |cell: Option<String>| cell.unwrap_or_else(|| "-".to_owned());
    cells.map(or_dash).into()
}

fn paragraph(finding: &Finding) -> String {
    let severity = finding.severity.as_str();
    let code = &finding.code;
    let heading = format!("{severity} ({code}): {}", finding.problem);
    if finding.remedy.is_empty() {
        heading
    } else {
        format!("{heading}\n  remedy: {}", finding.remedy)
    }
}
