//! Collects the results, and writes them as text, JSON or HTML.

mod cluster;
mod page;
mod ratio;

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter, Write};
use std::path::Path;

use anyhow::{Context, Result};
use serde::Serialize;

use crate::args::{Args, Output};
use crate::clusters::NODES;
use crate::common::{Spread, file_system};
use crate::load::Workload;
use crate::measure::Sample;
use crate::peer::Durability;
use crate::report::cluster::ClusterReport;
use crate::report::ratio::Ratio;

#[derive(Serialize)]
pub struct Report {
    date: String,
    machine: String,
    rounds: u32,
    seconds_each: f64,
    versions: BTreeMap<&'static str, String>,
    results: Vec<Row>,
    /// The results that only a run on clusters has.
    #[serde(skip_serializing_if = "ClusterReport::is_empty")]
    pub cluster: ClusterReport,
    /// The number of nodes of each server.
    nodes: usize,
}

/// The results of one workload on one server in one durability mode.
#[derive(Serialize)]
struct Row {
    server: &'static str,
    durability: Durability,
    workload: Workload,
    summary: Summary,
    /// `None` for Millpond itself, and unless both servers completed a round.
    millpond_ratio: Option<Ratio>,
    rounds: Vec<Sample>,
    failures: Vec<String>,
    /// The server does not support the workload.
    unable: bool,
}

/// Statistics over the successful rounds.
#[derive(Default, Serialize)]
struct Summary {
    per_second: Option<Spread>,
    p50_us: Option<Spread>,
    p99_us: Option<Spread>,
    server_cpu_s_per_million: Option<Spread>,
    server_anon_mib: Option<Spread>,
    generator_cpu_percent: Option<Spread>,
}

impl Report {
    pub fn new(args: &Args) -> Result<Self> {
        // Fail now, not after the whole run, if an output file is not writable. Append mode keeps its contents.
        for path in args.json.iter().chain(&args.html) {
            let file = std::fs::File::options().append(true).create(true).open(path);
            file.with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(Self {
            date: jiff::Timestamp::now().strftime("%Y-%m-%d %H:%M UTC").to_string(),
            machine: machine(&args.dir)?,
            rounds: args.rounds,
            seconds_each: args.time().as_secs_f64(),
            versions: BTreeMap::new(),
            results: Vec::new(),
            cluster: ClusterReport::default(),
            nodes: if args.clusters { NODES } else { 1 },
        })
    }

    pub fn version(&mut self, server: &'static str, version: &str) {
        self.versions.insert(server, version.to_owned());
    }

    pub fn add(
        &mut self,
        server: &'static str,
        durability: Durability,
        workload: Workload,
        sample: Result<Option<Sample>, String>,
    ) {
        let key = (server, durability, workload);
        let known =
            self.results.iter().position(|row| (row.server, row.durability, row.workload) == key);
        let index = known.unwrap_or_else(|| {
            self.results.push(Row {
                server,
                durability,
                workload,
                summary: Summary::default(),
                millpond_ratio: None,
                rounds: Vec::new(),
                failures: Vec::new(),
                unable: false,
            });
            self.results.len() - 1
        });
        let row = &mut self.results[index];
        match sample {
            Ok(Some(sample)) => {
                row.rounds.push(sample);
                row.summary = Summary::of(&row.rounds);
                ratio::update(&mut self.results, workload);
                if self.nodes > 1 {
                    self.cluster.update_ratios(&self.results);
                }
            }
            Ok(None) => row.unable = true,
            Err(error) => row.failures.push(error),
        }
    }

    /// Returns `true` if something was measured and nothing failed in any round.
    pub fn is_complete(&self) -> bool {
        !self.results.is_empty()
            && self.results.iter().all(|row| row.failures.is_empty())
            && self.cluster.is_complete()
    }

    pub fn print(&self, output: Output) -> Result<()> {
        let text = match output {
            Output::Text => self.text()?,
            Output::Json => serde_json::to_string_pretty(self)? + "\n",
        };
        #[expect(clippy::print_stdout, reason = "the report goes to stdout")]
        {
            print!("{text}");
        }
        Ok(())
    }

    fn text(&self) -> Result<String> {
        let mut text = String::new();
        writeln!(text, "{}; {}", self.machine, self.date)?;
        writeln!(
            text,
            "{} rounds of {} s; thousands of messages a second, median (min-max);\n\
             end to end, redelivery: ms, p50 / p99; memory: server's MiB after publishing 1 KiB",
            self.rounds, self.seconds_each
        )?;
        if self.nodes > 1 {
            writeln!(text, "{}", cluster::LEGEND)?;
        }
        for (name, version) in &self.versions {
            writeln!(text, "  {name}: {version}")?;
        }
        for workload in workloads(&self.results) {
            writeln!(text, "  {}: {}", workload.name(), workload.description())?;
        }
        writeln!(text, "\n{}", self.table()?)?;
        if let Some(cells) = ratio::cells(&self.results) {
            writeln!(text, "{}\n\n{}", ratio::LEGEND, markdown_table(cells)?)?;
        }
        if self.nodes > 1 {
            text += &self.cluster.text(&self.results)?;
        }
        for row in &self.results {
            let name = row.name();
            let workload = row.workload.name();
            for error in &row.failures {
                writeln!(text, "{name}, {workload}, failed in a round: {error}")?;
            }
        }
        Ok(text)
    }

    /// Formats the results with one row per server and durability mode.
    fn table(&self) -> Result<String> {
        let mut header = vec![String::new()];
        header.extend(workloads(&self.results).map(|workload| workload.name().to_owned()));
        header.push("memory".to_owned());
        let mut lines = vec![header];
        let servers = self.results.chunk_by(|row, next| row.name() == next.name());
        lines.extend(servers.map(line));
        markdown_table(lines)
    }

    pub fn save_json(&self, path: &Path) -> Result<()> {
        let text = serde_json::to_string_pretty(self)?;
        std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
    }

    pub fn save_html(&self, path: &Path) -> Result<()> {
        let text = page::draw(self)?;
        std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
    }
}

impl Row {
    fn name(&self) -> String {
        let durability = match self.durability {
            Durability::Default => "default",
            Durability::Strict => "strict",
        };
        format!("{}, {durability}", self.server)
    }

    /// Formats the rate, or the latencies of a paced workload.
    fn cell(&self) -> String {
        let summary = &self.summary;
        match summary.per_second {
            None if self.unable => "-".to_owned(),
            None => "failed".to_owned(),
            Some(_) if self.workload.is_paced() => {
                let ms = |spread| median(spread, 1e3);
                format!("{} / {}", ms(summary.p50_us), ms(summary.p99_us))
            }
            Some(rate) => rate.scaled(1e3).to_string(),
        }
    }
}

/// Returns the workloads that were run.
fn workloads(rows: &[Row]) -> impl Iterator<Item = Workload> {
    let was_run = |workload: &Workload| rows.iter().any(|row| row.workload == *workload);
    Workload::ALL.into_iter().filter(was_run)
}

/// Formats a header and its rows as Markdown, padded so that the columns also line up as plain text.
fn markdown_table(mut lines: Vec<Vec<String>>) -> Result<String> {
    let mut widths = vec![0; lines[0].len()];
    for line in &lines {
        for (width, cell) in widths.iter_mut().zip(line) {
            *width = cell.len().max(*width);
        }
    }
    lines.insert(1, widths.iter().map(|&width| "-".repeat(width)).collect());
    let mut text = String::new();
    for line in lines {
        for (cell, &width) in line.iter().zip(&widths) {
            write!(text, "| {cell:<width$} ")?;
        }
        writeln!(text, "|")?;
    }
    Ok(text)
}

/// Returns the cells for one server in one durability mode. `rows` starts with the 1 KiB publish workload.
fn line(rows: &[Row]) -> Vec<String> {
    let publish_1k = &rows[0];
    let mut line = vec![publish_1k.name()];
    line.extend(rows.iter().map(Row::cell));
    line.push(median(publish_1k.summary.server_anon_mib, 1.0));
    line
}

/// Formats the median divided by `unit`, or a dash if there is none.
fn median(spread: Option<Spread>, unit: f64) -> String {
    let Some(spread) = spread else {
        return "-".to_owned();
    };
    let median = spread.median / unit;
    let digits = digits(median);
    format!("{median:.digits$}")
}

impl Summary {
    fn of(rounds: &[Sample]) -> Self {
        let each = |value: fn(&Sample) -> Option<f64>| Spread::of(rounds.iter().filter_map(value));
        Self {
            per_second: each(|sample| Some(sample.per_second)),
            p50_us: each(|sample| sample.p50_us),
            p99_us: each(|sample| sample.p99_us),
            server_cpu_s_per_million: each(|sample| sample.server_cpu_s_per_million),
            server_anon_mib: each(|sample| sample.server_anon_mib),
            generator_cpu_percent: each(|sample| Some(sample.generator_cpu_percent)),
        }
    }
}

impl Spread {
    /// Divides all values by `unit`.
    fn scaled(self, unit: f64) -> Self {
        Self { median: self.median / unit, min: self.min / unit, max: self.max / unit }
    }
}

/// Prints the median with three significant digits, and the range with the same number of decimals.
impl Display for Spread {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Self { median, min, max } = *self;
        let digits = digits(median);
        write!(f, "{median:.digits$} ({min:.digits$}-{max:.digits$})")
    }
}

/// Returns the number of decimals that gives a number from 1 to 999 three significant digits.
fn digits(number: f64) -> usize {
    match number {
        ..10.0 => 2,
        ..100.0 => 1,
        _ => 0,
    }
}

fn machine(dir: &Path) -> Result<String> {
    let file_system = file_system(dir)?;
    // A sync costs nothing on an in-memory file system, which would make "strict" meaningless.
    anyhow::ensure!(
        !matches!(&*file_system, "tmpfs" | "ramfs"),
        "{} is on an in-memory file system; choose a directory on a disk with --dir",
        dir.display()
    );
    let cpus = std::fs::read_to_string("/proc/cpuinfo")?;
    let model = cpus.lines().find_map(|line| {
        let (name, value) = line.split_once(':')?;
        (name.trim() == "model name").then(|| value.trim().to_owned())
    });
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
    Ok(format!(
        "{} cores of {}, Linux {}, {}, shared by the load generator and the server{}",
        std::thread::available_parallelism()?,
        model.unwrap_or_else(|| "unknown".to_owned()),
        kernel.trim(),
        file_system,
        if cfg!(debug_assertions) {
            "; UNOPTIMIZED LOAD GENERATOR: the results are meaningless; use `cargo run --release`"
        } else {
            ""
        }
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn empty_report() -> Report {
        Report {
            date: String::new(),
            machine: String::new(),
            rounds: 1,
            seconds_each: 1.0,
            versions: BTreeMap::new(),
            results: Vec::new(),
            cluster: ClusterReport::default(),
            nodes: 1,
        }
    }

    #[test]
    fn a_figure_is_printed_with_its_range() {
        let us = Spread::of([600.0, 450.0, 510.0].into_iter()).unwrap();
        assert_eq!(us.scaled(1e3).to_string(), "0.51 (0.45-0.60)");
        assert_eq!(us.to_string(), "510 (450-600)");
    }

    #[test]
    fn one_markdown_table_has_all_servers_side_by_side() {
        let mut report = empty_report();
        let sample = Sample {
            messages: 1,
            per_second: 34_000.0,
            p50_us: Some(840.0),
            p99_us: Some(214_330.0),
            server_cpu_s_per_million: None,
            server_anon_mib: Some(50.0),
            generator_cpu_percent: 10.0,
        };
        for workload in Workload::ALL {
            let able = workload != Workload::Redelivery;
            let sample = Ok(able.then_some(sample));
            report.add("redis", Durability::Strict, workload, sample);
        }
        for workload in Workload::ALL {
            let full = Err("it is full".to_owned());
            report.add("nats", Durability::Default, workload, full);
        }
        let table = report.table().unwrap();
        let lines: Vec<&str> = table.lines().collect();
        assert_eq!(
            lines[2],
            "| redis, strict | 34.0 (34.0-34.0) | 34.0 (34.0-34.0) | 34.0 (34.0-34.0) \
             | 0.84 / 214 | -          | 34.0 (34.0-34.0) | 50.0   |"
        );
        assert!(lines.iter().all(|line| line.len() == lines[2].len()));
    }

    #[test]
    fn a_cluster_is_compared_with_the_fastest_one_that_syncs_and_with_the_nats_default() {
        let mut report = empty_report();
        report.nodes = NODES;
        for (server, durability, per_second) in [
            ("millpond", Durability::Strict, 120.0),
            ("nats", Durability::Strict, 10.0),
            ("nats", Durability::Default, 80.0),
            ("rabbitmq", Durability::Strict, 30.0),
        ] {
            let sample = Sample {
                messages: 1,
                per_second,
                p50_us: None,
                p99_us: None,
                server_cpu_s_per_million: None,
                server_anon_mib: None,
                generator_cpu_percent: 10.0,
            };
            report.add(server, durability, Workload::Publish1k, Ok(Some(sample)));
        }
        let json = serde_json::to_value(&report).unwrap();
        let ratios = &json["cluster"]["ratios"][0];
        assert_eq!(ratios["best_strict"], "rabbitmq");
        assert_eq!(ratios["to_best_strict"], 4.0);
        assert_eq!(ratios["to_nats_default"], 1.5);
        assert!(report.text().unwrap().contains("4.00 (rabbitmq)"));

        assert!(report.is_complete());
        report.cluster.add_failure("memory", &anyhow::anyhow!("a broker exited"));
        assert!(!report.is_complete());
    }

    #[test]
    fn ratios_divide_millponds_medians_by_each_peers() {
        let sample = |per_second, p50_us, p99_us| Sample {
            messages: 1,
            per_second,
            p50_us: Some(p50_us),
            p99_us: Some(p99_us),
            server_cpu_s_per_million: None,
            server_anon_mib: None,
            generator_cpu_percent: 10.0,
        };
        let mut report = empty_report();
        for workload in Workload::ALL {
            let redis = (workload != Workload::Redelivery).then_some(sample(100.0, 400.0, 500.0));
            report.add("redis", Durability::Strict, workload, Ok(redis));
        }
        assert_eq!(ratio::cells(&report.results), None);

        for per_second in [900.0, 250.0, 100.0] {
            for workload in Workload::ALL {
                let millpond = Some(sample(per_second, 200.0, 1_500.0));
                report.add("millpond", Durability::Strict, workload, Ok(millpond));
            }
        }
        let cells = ratio::cells(&report.results).unwrap();
        assert_eq!(
            cells[1..],
            [["redis, strict", "2.50", "2.50", "2.50", "0.50 / 3.00", "-", "2.50"]]
        );
        let json = serde_json::to_value(&report).unwrap();
        assert_eq!(json["results"][0]["millpond_ratio"]["per_second"], 2.5);
        assert!(page::draw(&report).unwrap().contains("<td>0.50 / 3.00</td>"));
    }
}
