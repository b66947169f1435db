//! Prints a report as text: one row per baseline and workload, with its ratios and other figures below it.

use std::io::Write;

use anyhow::Result;

use crate::harness::format::grouped;
use crate::report::headline::Headline;
use crate::report::{Line, Report, Round, Spread, Summary};

pub fn print(report: &Report) -> Result<()> {
    let mut out = std::io::stdout().lock();
    for line in report.environment.lines() {
        writeln!(out, "{line}")?;
    }
    writeln!(out, "{LEGEND}")?;
    for (title, lines) in [("baselines", &report.baselines), ("workloads", &report.workloads)] {
        if lines.is_empty() {
            continue;
        }
        writeln!(
            out,
            "{title:<16} {:>9} {:>21} {:>8} {:>9} {:>9} {:>9} {:>13} {:>6}",
            "k/s", "(k/s)", "MB/s", "p50 us", "p99 us", "p99.9 us", "CPU s/M", "MiB"
        )?;
        for line in lines {
            write_line(&mut out, line)?;
        }
        writeln!(out)?;
    }
    out.flush()?;
    Ok(())
}

fn write_line(out: &mut impl Write, line: &Line) -> Result<()> {
    match &line.summary {
        Some(summary) => writeln!(out, "{:<16} {}", line.name, numbers(summary))?,
        None => writeln!(out, "{:<16} failed", line.name)?,
    }
    writeln!(out, "    {}", line.description)?;
    if let Some(headline) = &line.headline {
        write_headline(out, headline)?;
    }
    for (name, spread) in line.summary.iter().flat_map(|summary| &summary.figures) {
        writeln!(out, "    {name}: {}", range(spread))?;
    }
    for round in &line.rounds {
        if let Round::Failed(error) = round {
            writeln!(out, "    failed: {error}")?;
        }
    }
    Ok(())
}

fn write_headline(out: &mut impl Write, headline: &Headline) -> Result<()> {
    writeln!(out, "    {}: {}", headline.unit, range(&headline.value))?;
    let comparisons = [
        (headline.baseline_name, &headline.baseline, &headline.ratio),
        (Some("baseline program"), &headline.program, &headline.program_ratio),
    ];
    for comparison in comparisons {
        if let (Some(name), Some(value), Some(ratio)) = comparison {
            writeln!(out, "      {name}: {}, ratio {}", range(value), range(ratio))?;
        }
    }
    Ok(())
}

fn numbers(summary: &Summary) -> String {
    let rate = &summary.per_second;
    let spread = format!("({:.1}-{:.1})", rate.min / 1e3, rate.max / 1e3);
    let us = |spread: &Option<Spread>| median(spread, 0);
    format!(
        "{:>9.1} {spread:>21} {:>8.1} {:>9} {:>9} {:>9} {:>13} {:>6}",
        rate.median / 1e3,
        summary.mb_per_second.median,
        us(&summary.p50_us),
        us(&summary.p99_us),
        us(&summary.p999_us),
        cpu(summary),
        median(&summary.server_anon_mib, 0),
    )
}

/// Formats the CPU seconds per million operations as "server + client".
pub fn cpu(summary: &Summary) -> String {
    let server = median(&summary.server_cpu_s_per_million, 2);
    match summary.client_cpu_s_per_million {
        Some(client) => format!("{server} + {:.2}", client.median),
        None => server,
    }
}

/// Formats the median, or a dash if there is none.
pub fn median(spread: &Option<Spread>, digits: usize) -> String {
    spread.map_or_else(|| "-".to_owned(), |spread| format!("{:.digits$}", spread.median))
}

fn range(spread: &Spread) -> String {
    let digits = if spread.median < 100.0 { 2 } else { 0 };
    let number = |value: f64| grouped(format!("{value:.digits$}"));
    format!("{} ({}-{})", number(spread.median), number(spread.min), number(spread.max))
}

const LEGEND: &str = "\
    Values are medians of the rounds, with (min-max).\n\
    CPU s/M: CPU seconds per million operations, server + client. MiB: the server's peak anonymous memory.\n\
    ratio: the workload's value divided by the baseline's, within each round.\n\
    baseline program: raw QUIC plus a disk, with no broker logic.\n\
    stolen_percent: share of CPU time that the host of a virtual machine withheld.\n";
