//! Starts, signals and waits for one broker process.

use std::io::{self};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use millpond_drill::local::{self, BrokerFlags, Exit, Ready, Signal};

use crate::common::binary;
use crate::http;

/// The timeout for a broker to print its ready line, or to exit.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The memory budget of each broker.
pub const BUDGET_BYTES: u64 = 192 << 20;
/// The log filter of a cluster member. The tests read the beginnings of leader epochs from its log.
const MEMBER_LOG: &str = "warn,millpond=info";

/// The settings that every start of one broker uses.
#[derive(Clone, Debug)]
pub struct Launch {
    pub flags: BrokerFlags,
    /// The file that gets its standard error. It is not on the disk under test.
    pub stderr: PathBuf,
    /// The further arguments of a cluster member.
    pub member_arguments: Vec<String>,
    /// The command line that precedes every start, before any wrapper.
    pub host: Vec<String>,
}

/// A broker process. It is killed on drop.
pub struct Process {
    child: local::Process,
    pub listen: SocketAddr,
    pub http: SocketAddr,
}

impl Launch {
    /// Prepares a single broker whose configuration and log are in `scratch`.
    pub fn single(data: PathBuf, listen: SocketAddr, scratch: &Path) -> Self {
        let flags = BrokerFlags {
            data,
            config: scratch.join("config.toml"),
            address: listen.to_string(),
            http: "127.0.0.1:0".to_owned(),
            ..BrokerFlags::default()
        };
        write_config(&flags.config);
        Self {
            flags,
            stderr: scratch.join("stderr"),
            member_arguments: Vec::new(),
            host: Vec::new(),
        }
    }

    /// Starts the broker, prefixed by the `wrapper` command line (strace, or nothing). Returns when it is ready or has
    /// exited.
    pub fn start(&self, wrapper: &[String]) -> Result<Process, Exit> {
        Process::once_ready(self.spawn(wrapper))
    }

    /// Starts the broker and returns at once.
    pub fn spawn(&self, wrapper: &[String]) -> local::Process {
        let is_member = !self.flags.peer.is_empty();
        let mut words = [&self.host, wrapper].concat();
        words.push(binary().display().to_string());
        let mut command = local::millpond(&words[0]);
        command
            .args(&words[1..])
            .args(self.flags.serve_arguments())
            .args(["--output", "json"])
            .args(&self.member_arguments)
            .env("RUST_LOG", if is_member { MEMBER_LOG } else { "warn" })
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        local::Process::spawn_logging(&mut command, &self.stderr).expect("the broker's process")
    }

    /// Returns the certificate of the CA that clients must trust.
    pub fn ca(&self) -> Vec<u8> {
        std::fs::read(self.flags.ca_path()).expect("the CA")
    }
}

impl Process {
    /// Waits for the ready line, or for the process to exit.
    pub fn once_ready(mut child: local::Process) -> Result<Self, Exit> {
        let line = child.expect_first_line(WAIT_MAX).unwrap_or_default();
        let ready = Ready::parse(&line).map_err(|_| child.expect_exit(WAIT_MAX))?;
        Ok(Self { child, listen: ready.listen, http: ready.http.expect("the HTTP address") })
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends an HTTP GET, and returns the status and the body.
    pub fn get(&self, path: &str) -> io::Result<(u16, String)> {
        get(self.http, path)
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(mut self) -> Exit {
        self.child.end_with(Signal::KILL, WAIT_MAX)
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn terminate(mut self) -> Exit {
        self.child.end_with(Signal::TERM, WAIT_MAX)
    }

    pub fn signal(&self, signal: Signal) {
        self.child.signal(signal).expect("the broker's process exists");
    }

    /// Returns true if the process has exited.
    pub fn has_exited(&mut self) -> bool {
        self.child.has_exited()
    }

    /// Waits for the process to exit.
    pub fn ended(&mut self) -> Exit {
        self.child.expect_exit(WAIT_MAX)
    }
}

/// Sends an HTTP GET, and returns the status and the body.
pub fn get(address: SocketAddr, path: &str) -> io::Result<(u16, String)> {
    let response = http::send_blocking(http::get(address, path)).map_err(io::Error::other)?;
    Ok((response.status.as_u16(), response.body))
}

/// Writes a configuration with small sizes, so that segment rolls, snapshots and compaction are frequent.
pub fn write_config(path: &Path) {
    let text = format!(
        "[log]\nsegment_bytes = 1048576\nsnapshot_every_bytes = 1048576\nspare_segments = 2\n\
         [disk]\nreserve_bytes = 4194304\n[memory]\nbudget_bytes = {BUDGET_BYTES}\n"
    );
    std::fs::write(path, text).expect("the configuration");
}
