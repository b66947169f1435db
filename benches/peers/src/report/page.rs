//! Writes the report as a self-contained HTML page, with SVG bar charts for each workload.

use std::fmt::Write;

use anyhow::Result;

use super::{Report, Row, Spread, Summary, cluster, ratio, workloads};

pub fn draw(report: &Report) -> Result<String> {
    let mut html = String::new();
    write!(html, "<!doctype html>\n<html lang=\"en\"><meta charset=\"utf-8\">")?;
    writeln!(html, "<title>Millpond compared with other queues</title>\n<style>{STYLE}</style>")?;
    writeln!(html, "<h1>Millpond compared with other queues</h1>")?;
    writeln!(html, "<p>{}; {}.", escape(&report.machine), escape(&report.date))?;
    writeln!(
        html,
        "{} rounds of {} s each; bars are medians, thin lines and brackets the range. Strict: the \
         server syncs before it acks. Default: the server's usual setup, except that PostgreSQL runs \
         with synchronous_commit = off. Only Millpond's connection is encrypted.</p>\n<ul>",
        report.rounds, report.seconds_each
    )?;
    for (name, version) in &report.versions {
        writeln!(html, "<li>{name}: {}</li>", escape(version))?;
    }
    writeln!(html, "</ul>")?;
    ratio_table(&mut html, report)?;
    if report.nodes > 1 {
        let text = escape(&report.cluster.text(&report.results)?);
        let legend = cluster::LEGEND;
        writeln!(html, "<h2>clusters</h2><p>{legend}</p>\n<pre>{text}</pre>")?;
    }
    for workload in workloads(&report.results) {
        writeln!(html, "<h2>{}</h2><p>{}</p>", workload.name(), workload.description())?;
        let rows: Vec<&Row> = report
            .results
            .iter()
            .filter(|row| row.workload == workload && !row.rounds.is_empty())
            .collect();
        if !workload.is_paced() {
            bars(&mut html, "k messages a second", &rows, |summary| {
                Some(summary.per_second?.scaled(1e3))
            })?;
        }
        bars(&mut html, "latency p50, ms", &rows, |summary| Some(summary.p50_us?.scaled(1e3)))?;
        bars(&mut html, "latency p99, ms", &rows, |summary| Some(summary.p99_us?.scaled(1e3)))?;
        bars(&mut html, "server memory, MiB", &rows, |summary| summary.server_anon_mib)?;
        for row in report.results.iter().filter(|r| r.workload == workload) {
            if row.unable {
                writeln!(html, "<p>{} does not support this workload.</p>", escape(&row.name()))?;
            }
            for error in &row.failures {
                let name = escape(&row.name());
                let error = escape(error);
                writeln!(html, "<p>{name} failed in a round: {error}</p>")?;
            }
        }
    }
    html.push_str("</html>\n");
    Ok(html)
}

fn ratio_table(html: &mut String, report: &Report) -> Result<()> {
    let Some(lines) = ratio::cells(&report.results) else {
        return Ok(());
    };
    writeln!(html, "<h2>ratios</h2><p>{}</p>\n<table>", ratio::LEGEND)?;
    for line in lines {
        html.push_str("<tr>");
        for cell in line {
            write!(html, "<td>{}</td>", escape(&cell))?;
        }
        writeln!(html, "</tr>")?;
    }
    writeln!(html, "</table>")?;
    Ok(())
}

fn bars(
    html: &mut String,
    title: &str,
    rows: &[&Row],
    value: impl Fn(&Summary) -> Option<Spread>,
) -> Result<()> {
    let values: Vec<_> =
        rows.iter().filter_map(|row| Some((row.name(), value(&row.summary)?))).collect();
    let highest = values.iter().map(|(_, spread)| spread.max).fold(0.0, f64::max);
    if values.is_empty() || highest <= 0.0 {
        return Ok(());
    }
    let height = values.len() * ROW + ROW;
    writeln!(html, "<svg viewBox=\"0 0 {WIDTH} {height}\" role=\"img\" aria-label=\"{title}\">")?;
    writeln!(html, "<text x=\"0\" y=\"14\" class=\"title\">{title}</text>")?;
    for (nth, (name, spread)) in values.iter().enumerate() {
        let y = (nth + 1) * ROW;
        let scale = BAR / highest;
        let class = if name.starts_with("millpond") { "own" } else { "other" };
        let bar = spread.median * scale;
        let low = spread.min * scale;
        let high = spread.max * scale;
        writeln!(html, "<text x=\"0\" y=\"{}\">{}</text>", y + 14, escape(name))?;
        writeln!(
            html,
            "<rect x=\"{LEFT}\" y=\"{}\" width=\"{bar:.1}\" height=\"14\" class=\"{class}\"/>",
            y + 3
        )?;
        writeln!(
            html,
            "<line x1=\"{:.1}\" x2=\"{:.1}\" y1=\"{2}\" y2=\"{2}\"/>",
            LEFT + low,
            LEFT + high,
            y + 10
        )?;
        writeln!(html, "<text x=\"{:.1}\" y=\"{}\">{spread}</text>", LEFT + high + 6.0, y + 14)?;
    }
    writeln!(html, "</svg>")?;
    Ok(())
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

const STYLE: &str = "body{font:16px/1.5 system-ui,sans-serif;max-width:52rem;margin:2rem auto;\
    padding:0 1rem;color:#1a2b33}svg{width:100%;margin:.5rem 0 1.2rem}text{font-size:13px;\
    fill:#1a2b33}.title{font-weight:600}.own{fill:#0b7a75}.other{fill:#b9c4c9}\
    line{stroke:#1a2b33;stroke-width:1}td{padding-right:1rem}";
const WIDTH: usize = 820;
const ROW: usize = 22;
const LEFT: f64 = 170.0;
const BAR: f64 = 500.0;
