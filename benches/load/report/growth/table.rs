//! Prints the `--grow` report as text: one line per point, with a bar for its rate.

use std::io::Write;

use anyhow::Result;

use crate::harness::format::grouped;
use crate::report::growth::{GrowthReport, Point, SeriesReport};
use crate::report::table::{cpu, median};

pub fn print(growth: &GrowthReport) -> Result<()> {
    let mut out = std::io::stdout().lock();
    for line in growth.environment.lines() {
        writeln!(out, "{line}")?;
    }
    writeln!(
        out,
        "Values are medians of the rounds, with (min-max). Bars are scaled per series.\n\
         CPU s/M: CPU seconds per million messages, server + client. MiB: the server's peak anonymous memory."
    )?;
    for series in &growth.series {
        write_series(&mut out, series)?;
    }
    out.flush()?;
    Ok(())
}

fn write_series(out: &mut impl Write, series: &SeriesReport) -> Result<()> {
    writeln!(out, "\n{}: {}", series.name, series.description)?;
    writeln!(
        out,
        "{:>16} {:>9} {:<BAR$} {:>17} {:>8} {:>15} {:>6}",
        series.axis, "k/s", "", "(k/s)", "MB/s", "CPU s/M", "MiB"
    )?;
    let rates = series.points.iter().filter_map(Point::rate);
    let highest = rates.map(|rate| rate.median).fold(0.0, f64::max);
    for point in &series.points {
        let value = grouped(point.value);
        match numbers(point, highest) {
            Some(numbers) => writeln!(out, "{value:>16} {numbers}")?,
            None => writeln!(out, "{value:>16} {:>9}", "failed")?,
        }
        for error in point.failures() {
            writeln!(out, "{:>16} failed: {error}", "")?;
        }
    }
    Ok(())
}

/// Formats a point's columns. `highest` is the highest rate in the series, which gets the full bar.
fn numbers(point: &Point, highest: f64) -> Option<String> {
    let summary = point.summary.as_ref()?;
    let rate = point.rate()?;
    let bar = "#".repeat((rate.median / highest * BAR as f64).round() as usize);
    Some(format!(
        "{:>9.1} {bar:<BAR$} {:>17} {:>8.1} {:>15} {:>6}",
        rate.median / 1e3,
        format!("({:.1}-{:.1})", rate.min / 1e3, rate.max / 1e3),
        summary.mb_per_second.median,
        cpu(summary),
        median(&summary.server_anon_mib, 0),
    ))
}

/// Width of a full bar, in characters.
const BAR: usize = 20;
