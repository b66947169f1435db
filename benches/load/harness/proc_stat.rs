//! Reads a process's CPU time, disk writes and anonymous memory from `/proc`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result};

/// Returns the user and system time of all threads, including exited ones. The resolution is 10 ms.
pub fn cpu_time(pid: u32) -> Result<Duration> {
    let path = format!("/proc/{pid}/stat");
    let text = fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    let ticks = cpu_ticks(&text).with_context(|| format!("{path} has no CPU times: {text}"))?;
    Ok(Duration::from_millis(ticks * 1_000 / TICKS_PER_SECOND))
}

/// Returns the steal time, averaged over the cores: how long the host kept this virtual machine waiting. The resolution
/// is 10 ms.
pub fn stolen_time() -> Result<Duration> {
    let text = fs::read_to_string("/proc/stat").context("cannot read /proc/stat")?;
    let cores = text.lines().skip(1).filter(|line| line.starts_with("cpu"));
    let stolen = cores.map(|core| core.split(' ').nth(STOLEN_FIELD)?.parse().ok());
    let ticks: Option<Vec<u64>> = stolen.collect();
    let ticks = ticks.filter(|ticks| !ticks.is_empty()).context("/proc/stat has no steal time")?;
    let total = Duration::from_millis(ticks.iter().sum::<u64>() * 1_000 / TICKS_PER_SECOND);
    Ok(total / u32::try_from(ticks.len())?)
}

/// Returns the run time of each thread in nanoseconds, for amounts too small for [`cpu_time`].
pub fn running_times(pid: u32) -> Result<BTreeMap<OsString, Duration>> {
    let path = format!("/proc/{pid}/task");
    let mut times = BTreeMap::new();
    for thread in fs::read_dir(&path).with_context(|| format!("cannot read {path}"))? {
        let thread = thread?;
        let Ok(text) = fs::read_to_string(thread.path().join("schedstat")) else {
            continue; // It has just exited.
        };
        let ns = text.split(' ').next().and_then(|ns| ns.parse().ok());
        let ns = ns.context("cannot parse a thread's schedstat file")?;
        times.insert(thread.file_name(), Duration::from_nanos(ns));
    }
    anyhow::ensure!(!times.is_empty(), "this kernel does not provide per-thread schedstat files");
    Ok(times)
}

/// Returns the number of bytes that a process has written to disk.
pub fn disk_bytes(pid: u32) -> Result<u64> {
    let path = format!("/proc/{pid}/io");
    let text = fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    text.lines()
        .find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok())
        .with_context(|| format!("{path} has no write_bytes"))
}

/// Returns a process's resident anonymous memory, in bytes.
pub fn anon_bytes(pid: u32) -> Result<u64> {
    let path = format!("/proc/{pid}/status");
    let text = fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    let kib = text.lines().find_map(|line| {
        let value = line.strip_prefix("RssAnon:")?.trim();
        value.strip_suffix(" kB")?.trim().parse::<u64>().ok()
    });
    Ok(kib.with_context(|| format!("{path} has no RssAnon"))? << 10)
}

/// Polls a process's anonymous memory on a thread, and tracks the peak.
pub struct AnonPeak {
    stop: Arc<AtomicBool>,
    watcher: JoinHandle<u64>,
}

impl AnonPeak {
    pub fn watch(pid: u32) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let should_stop = Arc::clone(&stop);
        let watcher = std::thread::spawn(move || {
            let mut peak = 0;
            // Reading fails once the process has exited.
            while let Ok(now) = anon_bytes(pid) {
                peak = peak.max(now);
                if should_stop.load(Ordering::Relaxed) {
                    break;
                }
                std::thread::sleep(ANON_POLL_INTERVAL);
            }
            peak
        });
        Self { stop, watcher }
    }

    /// Stops polling, and returns the peak in bytes.
    pub fn finish(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.watcher.join().unwrap_or_default()
    }
}

const ANON_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Sums fields 14 and 15 of proc_pid_stat(5). Field 2 is the command name in parentheses and may contain any character,
/// so parsing starts after the last `)`.
fn cpu_ticks(stat: &str) -> Option<u64> {
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut fields = after_name.split_ascii_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(user + system)
}

/// `USER_HZ`, which is independent of the kernel's internal tick rate.
const TICKS_PER_SECOND: u64 = 100;
/// The index of the steal time in a core's line of `/proc/stat`, where the name has index 0.
const STOLEN_FIELD: usize = 8;
