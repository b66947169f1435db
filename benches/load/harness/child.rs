//! Starts and stops the child processes that run brokers and sinks.
//!
//! A child prints its address as one line of JSON on stdout, and exits when its stdin closes. So no server outlives
//! this process, however it ends. A `millpond` binary is stopped by a signal instead, and watches this process itself.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::ValueEnum;
use millpond_drill::local::{BrokerFlags, Process, Ready};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::harness::proc_stat;

/// The server that a child process runs.
#[derive(Copy, Clone, Debug, PartialEq, Eq, ValueEnum)]
pub enum Role {
    Broker,
    /// A broker with enough memory for 10,000 connections.
    #[value(alias = "broker-for-many")]
    LargeBroker,
    /// A broker that also serves the HTTP API.
    ApiBroker,
    /// A sink with stock quinn, for the raw QUIC baselines.
    QuinnSink,
    /// A sink with Millpond's datagram batching and connection IDs, for the baseline program.
    #[value(alias = "bare-sink")]
    ProgramSink,
    /// No server: one backup or restore, of the `backup` workload.
    BackupOperation,
}

/// The details that a client needs to connect to a child.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ListenInfo {
    pub address: SocketAddr,
    /// The certificate to trust, as PEM.
    pub ca: PathBuf,
    /// The address of the HTTP API, if it is served.
    pub api: Option<SocketAddr>,
}

pub struct Child {
    process: Process,
    /// The `millpond` binary that runs, unless it is this executable.
    binary: Option<PathBuf>,
    role: Role,
    dir: PathBuf,
    mtu: u16,
    pub pid: u32,
    pub listen: ListenInfo,
}

impl Child {
    /// Starts this executable in `role`, and waits until it listens.
    pub async fn start(role: Role, dir: &Path, mtu: u16) -> Result<Self> {
        Self::start_with(None, role, dir, mtu).await
    }

    /// Like [`Self::start`], but runs a broker from `binary` if that is set.
    pub async fn start_with(
        binary: Option<&Path>,
        role: Role,
        dir: &Path,
        mtu: u16,
    ) -> Result<Self> {
        let name = role.to_possible_value().context("every role has a name")?;
        let name = name.get_name();
        let mut command = match binary {
            Some(binary) => serve_command(binary, role, dir, mtu)?,
            None => {
                let mut command = Command::new(std::env::current_exe()?);
                command.args(["--child", name, "--mtu", &mtu.to_string()]);
                command.arg("--dir").arg(dir);
                command
            }
        };
        command.env_remove(TUNABLES).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = Process::spawn(&mut command).context("cannot start a child process")?;
        let Ok(line) = timeout(START_MAX, process.first_line()).await else {
            bail!("the {name} did not start listening within {START_MAX:?}");
        };
        let line = line.unwrap_or_default();
        let listen = match binary {
            Some(_) => Ready::parse(&line).map(|ready| ListenInfo {
                address: ready.listen,
                ca: dir.join("data/tls/ca.pem"),
                api: ready.api,
            }),
            None => serde_json::from_str(&line),
        };
        let listen =
            listen.with_context(|| format!("the {name} did not start; its output was {line:?}"))?;
        Ok(Self {
            pid: process.id(),
            process,
            binary: binary.map(Path::to_owned),
            role,
            dir: dir.to_owned(),
            mtu,
            listen,
        })
    }

    /// Waits until the child stops writing to disk, or at most [`QUIET_WAIT_MAX`], to keep its background work out of
    /// the measurement.
    pub async fn wait_until_quiet(&self) -> Result<()> {
        let deadline = Instant::now() + QUIET_WAIT_MAX;
        let mut written = proc_stat::disk_bytes(self.pid)?;
        let mut quiet = Duration::ZERO;
        while quiet < QUIET_PERIOD && Instant::now() < deadline {
            sleep(QUIET_POLL_INTERVAL).await;
            let now = proc_stat::disk_bytes(self.pid)?;
            quiet = if now == written { quiet + QUIET_POLL_INTERVAL } else { Duration::ZERO };
            written = now;
        }
        Ok(())
    }

    /// Kills the child, calls `between`, and starts a new child on the same directory. Returns the instant at which the
    /// restart began.
    pub async fn kill_and_restart(&mut self, between: impl FnOnce()) -> Result<Instant> {
        self.process.kill().await?;
        between();
        let began = Instant::now();
        *self = Self::start_with(self.binary.as_deref(), self.role, &self.dir, self.mtu).await?;
        Ok(began)
    }

    /// Returns the directory that holds all of the child's files.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Shuts the child down gracefully.
    pub async fn stop(mut self) -> Result<()> {
        drop(self.process.stdin.take());
        let status = match self.binary {
            Some(_) => self.process.stop(STOP_MAX).await?,
            None => self.process.exit_or_kill(STOP_MAX).await?,
        };
        let Some(status) = status else {
            bail!("the child process did not exit within {STOP_MAX:?}, and was killed");
        };
        anyhow::ensure!(status.success(), "the child process exited with {status}");
        Ok(())
    }
}

/// Builds the command that runs `binary` with the same settings as this executable's broker in `role`.
fn serve_command(binary: &Path, role: Role, dir: &Path, mtu: u16) -> Result<Command> {
    let mut config = format!("[quic]\nmax_mtu = {mtu}\n");
    if role == Role::LargeBroker {
        config += &format!("[memory]\nbudget_bytes = {LARGE_BUDGET_BYTES}\n");
    }
    let path = dir.join("millpond.toml");
    std::fs::write(&path, config).with_context(|| format!("cannot write {}", path.display()))?;
    let flags = BrokerFlags {
        data: dir.join("data"),
        config: path,
        address: "127.0.0.1:0".to_owned(),
        http: "off".to_owned(),
        ..BrokerFlags::default()
    };
    let mut command = Command::new(binary);
    command
        .args(flags.serve_arguments())
        .arg("--output=json")
        .args((role == Role::ApiBroker).then_some("--api=127.0.0.1:0"))
        .args(die_with_parent(binary))
        .env_clear()
        .env("RUST_LOG", "warn");
    Ok(command)
}

/// Returns the flag that ends a broker with this process, unless `binary` is of a release that lacks it.
fn die_with_parent(binary: &Path) -> Option<String> {
    // A run has one binary. Asking it only once keeps the question out of the timed restarts.
    static FLAG: OnceLock<Option<String>> = OnceLock::new();
    let ask = || {
        let flag = format!("--die-with-parent={}", std::process::id());
        let mut probe = Command::new(binary);
        let output = probe.args(["serve", &flag, "--help"]).output().ok()?;
        output.status.success().then_some(flag)
    };
    FLAG.get_or_init(ask).clone()
}

/// Enough for 10,000 connections, which the default budget is not.
pub const LARGE_BUDGET_BYTES: u64 = 2 << 30;
const START_MAX: Duration = Duration::from_secs(20);
const STOP_MAX: Duration = Duration::from_secs(20);
const QUIET_WAIT_MAX: Duration = Duration::from_secs(15);
/// Longer than the broker's pause between preallocating two segments.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
const QUIET_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The environment variable that tunes glibc's allocator. The load generator sets it, and children must not inherit it.
pub const TUNABLES: &str = "GLIBC_TUNABLES";
