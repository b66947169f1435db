//! Records the context of a run: machine, date, versions and settings.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result};
use serde::Serialize;

use crate::common::file_system;
use crate::harness::settings::Settings;

#[derive(Serialize)]
pub struct Environment {
    pub date: String,
    pub cores: usize,
    pub cpu: String,
    pub memory_gib: u64,
    pub kernel: String,
    pub file_system: String,
    /// How long an idle virtual core polls for work before it halts. `None` without the `haltpoll` governor.
    pub halt_poll_us: Option<u64>,
    /// The one-minute load average before the run. Other processes distort the results.
    pub load_average: String,
    pub millpond: &'static str,
    pub commit: Option<String>,
    pub quinn: Option<&'static str>,
    pub rustls: Option<&'static str>,
    pub optimised: bool,
    pub mtu: u16,
    pub rounds: u32,
    pub seconds_each: f64,
    pub quick: bool,
    /// The binary given with `--broker`. The versions above are then only those of the load generator.
    pub broker: Option<String>,
}

impl Environment {
    pub fn collect(settings: &Settings) -> Result<Self> {
        let cpus = read("/proc/cpuinfo")?;
        let memory = read("/proc/meminfo")?;
        let load = read("/proc/loadavg")?;
        let memory_kib: u64 = value(&memory, "MemTotal").and_then(first_number).unwrap_or(0);
        Ok(Self {
            date: jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
            cores: std::thread::available_parallelism()?.get(),
            cpu: value(&cpus, "model name").unwrap_or("unknown").to_owned(),
            memory_gib: memory_kib >> 20,
            kernel: read("/proc/sys/kernel/osrelease")?.trim().to_owned(),
            file_system: file_system(settings.dir())?,
            halt_poll_us: halt_poll_us(),
            load_average: load.split(' ').next().unwrap_or_default().to_owned(),
            millpond: env!("CARGO_PKG_VERSION"),
            commit: commit(),
            quinn: locked_version("quinn"),
            rustls: locked_version("rustls"),
            optimised: !cfg!(debug_assertions),
            mtu: settings.mtu,
            rounds: settings.rounds,
            seconds_each: settings.timing.measured.as_secs_f64(),
            quick: settings.quick,
            broker: settings.broker.as_ref().map(|path| path.display().to_string()),
        })
    }

    /// Formats the environment as lines of text.
    pub fn lines(&self) -> Vec<String> {
        let unknown = "unknown";
        let mut lines = vec![
            format!(
                "millpond {} (commit {}), quinn {}, rustls {}; {}",
                self.millpond,
                self.commit.as_deref().unwrap_or(unknown),
                self.quinn.unwrap_or(unknown),
                self.rustls.unwrap_or(unknown),
                self.date,
            ),
            format!(
                "{} cores of {}, {} GiB, Linux {}, {}; load average before: {}",
                self.cores,
                self.cpu,
                self.memory_gib,
                self.kernel,
                self.file_system,
                self.load_average,
            ),
            format!(
                "MTU {}, {} rounds of {} s each{}; every acknowledgement after a sync",
                self.mtu,
                self.rounds,
                self.seconds_each,
                if self.quick { ", quick run" } else { "" },
            ),
        ];
        if let Some(us) = self.halt_poll_us {
            lines.push(format!(
                "virtual machine; idle cores poll for {us} us before halting (guest_halt_poll_ns)"
            ));
        }
        if !self.optimised {
            lines.push(
                "UNOPTIMIZED BUILD: these results are meaningless; use `cargo bench`".to_owned(),
            );
        }
        lines.extend(self.broker.iter().map(|path| format!("broker binary: {path}")));
        lines
    }
}

fn halt_poll_us() -> Option<u64> {
    let governor = read("/sys/devices/system/cpu/cpuidle/current_governor").ok()?;
    let ns = read("/sys/module/haltpoll/parameters/guest_halt_poll_ns").ok()?;
    let ns: u64 = ns.trim().parse().ok()?;
    (governor.trim() == "haltpoll").then_some(ns / 1_000)
}

fn read(path: &str) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {path}"))
}

/// Returns the value of the first `name: value` line, ignoring surrounding whitespace.
fn value<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| {
        let (found, value) = line.split_once(':')?;
        (found.trim() == name).then_some(value.trim())
    })
}

fn first_number(text: &str) -> Option<u64> {
    text.split_ascii_whitespace().next()?.parse().ok()
}

/// Returns the current commit, or `None` outside a Git checkout.
fn commit() -> Option<String> {
    let output = Command::new("git")
        .args(["-C", env!("CARGO_MANIFEST_DIR")])
        .args(["describe", "--always", "--dirty", "--abbrev=12"])
        .output()
        .ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

/// Returns a package's version from `Cargo.lock`.
fn locked_version(package: &str) -> Option<&'static str> {
    let (_, rest) = LOCK.split_once(&format!("name = \"{package}\"\nversion = \""))?;
    rest.split('"').next()
}

const LOCK: &str = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.lock"));
