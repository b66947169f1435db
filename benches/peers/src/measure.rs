//! Measures a rate, latencies, and the server's CPU time and memory.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use hdrhistogram::Histogram;
use serde::Serialize;

/// The result of one measurement.
#[derive(Copy, Clone, Debug, Serialize)]
pub struct Sample {
    pub messages: u64,
    pub per_second: f64,
    pub p50_us: Option<f64>,
    pub p99_us: Option<f64>,
    /// The server's CPU seconds per million messages, if its processes are known. A cluster's nodes are summed.
    pub server_cpu_s_per_million: Option<f64>,
    /// The server's anonymous and shared memory at the end, in MiB.
    pub server_anon_mib: Option<f64>,
    /// The load generator's CPU time, as a percentage of one core.
    pub generator_cpu_percent: f64,
}

/// Accumulates the counts and latencies of one measurement.
pub struct Meter {
    nodes: Vec<u32>,
    began: Instant,
    server_cpu: Duration,
    own_cpu: Duration,
    messages: u64,
    latencies: Histogram<u64>,
}

impl Meter {
    pub fn start(nodes: Vec<u32>) -> Result<Self> {
        Ok(Self {
            server_cpu: server_cpu_time(&nodes)?,
            own_cpu: cpu_time(std::process::id())?,
            nodes,
            messages: 0,
            latencies: Histogram::new_with_bounds(1, LATENCY_MAX_NS, 3)?,
            began: Instant::now(),
        })
    }

    pub fn count(&mut self) {
        self.messages += 1;
    }

    pub fn record(&mut self, latency: Duration) {
        let ns = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
        self.latencies.saturating_record(ns.max(1));
    }

    pub fn stop(self) -> Result<Sample> {
        let seconds = self.began.elapsed().as_secs_f64();
        anyhow::ensure!(self.messages > 0, "no message completed");
        let server_cpu = server_cpu_time(&self.nodes)?.saturating_sub(self.server_cpu);
        let own_cpu = cpu_time(std::process::id())?.saturating_sub(self.own_cpu);
        let memory: Result<f64> = self.nodes.iter().copied().map(anon_mib).sum();
        let is_known = !self.nodes.is_empty();
        let us = |quantile| {
            let has_samples = !self.latencies.is_empty();
            has_samples.then(|| self.latencies.value_at_quantile(quantile) as f64 / 1e3)
        };
        Ok(Sample {
            messages: self.messages,
            per_second: self.messages as f64 / seconds,
            p50_us: us(0.5),
            p99_us: us(0.99),
            server_cpu_s_per_million: is_known
                .then_some(server_cpu.as_secs_f64() * 1e6 / self.messages as f64),
            server_anon_mib: is_known.then_some(memory?),
            generator_cpu_percent: own_cpu.as_secs_f64() * 100.0 / seconds,
        })
    }
}

/// Returns the CPU time of the nodes and all their descendants.
fn server_cpu_time(nodes: &[u32]) -> Result<Duration> {
    let mut sum = Duration::ZERO;
    for &node in nodes {
        for pid in process_tree(node)? {
            sum += cpu_time(pid)?;
        }
    }
    Ok(sum)
}

/// Returns the user and system time of a process, including children that have exited and been reaped.
fn cpu_time(pid: u32) -> Result<Duration> {
    let Ok(stat) = std::fs::read_to_string(format!("/proc/{pid}/stat")) else {
        return Ok(Duration::ZERO); // It has just exited.
    };
    let after_name = stat.rsplit_once(')').context("malformed /proc/PID/stat")?.1;
    let mut fields = after_name.split_ascii_whitespace().skip(11);
    let mut ticks = 0;
    // The fields are utime, stime, cutime and cstime.
    for _ in 0..4 {
        ticks += fields.next().context("/proc/PID/stat has no CPU times")?.parse::<u64>()?;
    }
    Ok(Duration::from_millis(ticks * 1_000 / TICKS_PER_SECOND))
}

/// Returns one process's resident memory without mapped files, in MiB. This is what Millpond's budget limits.
pub fn resident_anon_mib(pid: u32) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let anon = kib(&status, &["RssAnon"]).with_context(|| format!("process {pid} has exited"))?;
    Ok(anon as f64 / 1_024.0)
}

/// Returns the anonymous and shared memory of a process tree, in MiB.
///
/// Pages that its processes share count once. Redis forks to rewrite its log, and PostgreSQL has a process per
/// connection, all with the same buffers.
fn anon_mib(pid: u32) -> Result<f64> {
    let read = |pid: u32, file: &str| std::fs::read_to_string(format!("/proc/{pid}/{file}"));
    let mut sum = 0;
    for pid in process_tree(pid)? {
        let rollup = read(pid, "smaps_rollup").unwrap_or_default();
        let part = kib(&rollup, &["Pss_Anon", "Pss_Shmem"]);
        // These fields are missing before Linux 5.4, and the file may be unreadable for another user's process.
        let part = part.or_else(|| kib(&read(pid, "status").ok()?, &["RssAnon"]));
        // A process that has just exited counts as zero.
        sum += part.unwrap_or(0);
    }
    Ok(sum as f64 / 1_024.0)
}

/// Sums the named fields of a `/proc` file, in KiB. Returns `None` if none is present.
fn kib(text: &str, names: &[&str]) -> Option<u64> {
    let values = text.lines().filter_map(|line| {
        let (name, value) = line.split_once(':')?;
        let value = names.contains(&name).then_some(value)?;
        value.trim().strip_suffix(" kB")?.parse::<u64>().ok()
    });
    values.reduce(|sum, value| sum + value)
}

/// Returns a process and all its descendants. Some servers use a process per connection.
fn process_tree(pid: u32) -> Result<Vec<u32>> {
    let mut all = vec![pid];
    let mut nth = 0;
    while let Some(&pid) = all.get(nth) {
        nth += 1;
        let Ok(threads) = std::fs::read_dir(format!("/proc/{pid}/task")) else {
            continue;
        };
        for thread in threads {
            let path = thread?.path().join("children");
            let children = std::fs::read_to_string(path).unwrap_or_default();
            all.extend(children.split_ascii_whitespace().filter_map(|c| c.parse::<u32>().ok()));
        }
        anyhow::ensure!(
            all.len() < PROCESSES_MAX,
            "the server has {PROCESSES_MAX} or more processes"
        );
    }
    Ok(all)
}

const LATENCY_MAX_NS: u64 = 60_000_000_000;
const TICKS_PER_SECOND: u64 = 100;
const PROCESSES_MAX: usize = 1_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_buffers_count_as_memory() {
        let rollup = "Pss_Anon:   900 kB\nPss_File:  3000 kB\nPss_Shmem: 12100 kB\n";
        assert_eq!(kib(rollup, &["Pss_Anon", "Pss_Shmem"]), Some(13_000));
        assert_eq!(kib(rollup, &["RssAnon"]), None);
    }
}
