//! Runs a server in its own process group. Its output goes to a file in its directory, and dropping the [`Child`] kills
//! the whole group.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use millpond_drill::local::{Process, Signal, append_to, signal_group};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::sleep;

pub struct Child {
    process: Process,
    pub pid: u32,
}

impl Child {
    /// Starts a server, and waits until it accepts connections on a loopback port.
    pub async fn start(mut command: Command, dir: &Path, port: u16) -> Result<Self> {
        let log = dir.join("output.log");
        let name = command.as_std().get_program().display().to_string();
        command.current_dir(dir).stdin(Stdio::null()).stdout(append_to(&log)?).process_group(0);
        let process = Process::spawn_logging(command.as_std_mut(), &log);
        let process = process.with_context(|| format!("cannot start {name}"))?;
        let pid = process.id();
        let mut child = Self { process, pid };
        let deadline = Instant::now() + START_MAX;
        while TcpStream::connect(("127.0.0.1", port)).await.is_err() {
            if let Some(status) = child.process.try_wait()? {
                let log = std::fs::read_to_string(&log).unwrap_or_default();
                let tail: Vec<_> = log.lines().rev().take(3).collect();
                bail!("{name} exited with {status}: {}", tail.join(" | "));
            }
            anyhow::ensure!(
                Instant::now() < deadline,
                "{name} did not accept connections within {START_MAX:?}"
            );
            sleep(POLL_INTERVAL).await;
        }
        Ok(child)
    }

    /// Sends SIGTERM, and kills the server if it has not exited within [`STOP_MAX`].
    pub async fn stop(mut self) -> Result<()> {
        self.process.stop(STOP_MAX).await?;
        Ok(())
    }

    /// Sends SIGKILL, and waits until the server has exited.
    pub async fn kill(mut self) -> Result<()> {
        Ok(self.process.kill().await?)
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        self.process.signal(signal).context("cannot signal the server")
    }
}

impl Drop for Child {
    /// RabbitMQ starts through a shell, and killing only that would leave the server running during the next measurement.
    fn drop(&mut self) {
        // The group is usually gone already.
        let _ = signal_group(self.pid, Signal::KILL);
    }
}

/// Repeats `check` until it succeeds. Returns its last error after [`WAIT_MAX`].
pub async fn eventually<T>(mut check: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        match check().await {
            Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

/// Returns a port that was free for TCP and UDP a moment ago. Successive calls return different ports.
pub fn free_port() -> Result<u16> {
    millpond_drill::port::free_ports(1).context("no port is free")
}

const START_MAX: Duration = Duration::from_secs(120);
const WAIT_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const STOP_MAX: Duration = Duration::from_secs(20);
