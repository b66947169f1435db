//! Starts, signals and waits for one broker process.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// The timeout for a broker to print its ready line, or to exit.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The memory budget of each broker.
pub const BUDGET_BYTES: u64 = 192 << 20;
/// The log filter of a cluster member. The tests read the beginnings of leader epochs from its log.
const MEMBER_LOG: &str = "warn,millpond=info";

/// Returns the binary under test.
pub fn binary() -> PathBuf {
    match std::env::var_os("MILLPOND_BINARY") {
        Some(path) => PathBuf::from(path).canonicalize().expect("the binary"),
        None => PathBuf::from(env!("CARGO_BIN_EXE_millpond")),
    }
}

/// The settings that every start of one broker uses.
#[derive(Clone, Debug)]
pub struct Launch {
    pub data: PathBuf,
    pub config: PathBuf,
    pub listen: SocketAddr,
    /// The file that gets its standard error. It is not on the disk under test.
    pub stderr: PathBuf,
    /// The further arguments of a cluster member, including `--http`. A member logs more, and appends to `stderr`.
    pub member_arguments: Vec<String>,
    /// The command line that precedes every start, before any wrapper.
    pub host: Vec<String>,
}

/// The exit status and standard error of a broker process.
#[derive(Clone, Debug)]
pub struct ProcessExit {
    /// `None` if a signal killed it.
    pub code: Option<i32>,
    pub signal: Option<i32>,
    pub stderr: String,
}

/// A broker process. It is killed on drop.
pub struct Process {
    child: Child,
    pub listen: SocketAddr,
    pub http: SocketAddr,
    stderr: PathBuf,
    /// Where the output of this process begins in `stderr`.
    stderr_from: usize,
}

impl Launch {
    /// Starts the broker, prefixed by the `wrapper` command line (strace, or nothing). Returns when it is ready or has
    /// exited.
    pub fn start(&self, wrapper: &[String]) -> Result<Process, ProcessExit> {
        self.spawn(wrapper).wait_until_ready()
    }

    /// Starts the broker and returns at once.
    pub fn spawn(&self, wrapper: &[String]) -> Process {
        let is_member = !self.member_arguments.is_empty();
        let stderr = File::options()
            .create(true)
            .write(true)
            .append(is_member)
            .truncate(!is_member)
            .open(&self.stderr);
        let stderr = stderr.expect("a file for standard error");
        let stderr_from = stderr.metadata().expect("its length").len() as usize;
        let mut words = [&self.host, wrapper].concat();
        words.push(binary().display().to_string());
        let mut command = Command::new(&words[0]);
        command
            .args(&words[1..])
            .args(["serve", "--output", "json"])
            .arg("--listen")
            .arg(self.listen.to_string())
            .arg("--data")
            .arg(&self.data)
            .arg("--config")
            .arg(&self.config)
            .args(&self.member_arguments)
            .args((!is_member).then_some("--http=127.0.0.1:0"))
            .env("RUST_LOG", if is_member { MEMBER_LOG } else { "warn" })
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(stderr);
        Process {
            child: command.spawn().expect("the broker's process"),
            listen: self.listen,
            http: self.listen,
            stderr: self.stderr.clone(),
            stderr_from,
        }
    }

    /// Returns the certificate of the CA that clients must trust.
    pub fn ca(&self) -> Vec<u8> {
        std::fs::read(self.data.join("tls/ca.pem")).expect("the CA")
    }
}

impl Process {
    /// Waits for the ready line, or for the process to exit.
    pub fn wait_until_ready(mut self) -> Result<Self, ProcessExit> {
        let line = first_line(&mut self.child);
        let Ok(ready) = serde_json::from_str::<Value>(&line) else {
            return Err(self.ended());
        };
        let address = |name: &str| ready[name].as_str().and_then(|text| text.parse().ok());
        self.listen = address("listen").expect("the listen address");
        self.http = address("http").expect("the HTTP address");
        Ok(self)
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends an HTTP GET, and returns the status and the body.
    pub fn get(&self, path: &str) -> io::Result<(u16, String)> {
        get(self.http, path)
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(mut self) -> ProcessExit {
        self.signal(Signal::KILL);
        self.ended()
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn terminate(mut self) -> ProcessExit {
        self.signal(Signal::TERM);
        self.ended()
    }

    pub fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).expect("the broker's process exists");
    }

    /// Returns true if the process has exited.
    pub fn has_exited(&mut self) -> bool {
        self.child.try_wait().expect("its own child").is_some()
    }

    /// Waits for the process to exit.
    pub fn ended(&mut self) -> ProcessExit {
        let deadline = Instant::now() + WAIT_MAX;
        let status = loop {
            if let Some(status) = self.child.try_wait().expect("its own child") {
                break status;
            }
            assert!(Instant::now() < deadline, "the broker did not exit");
            std::thread::sleep(Duration::from_millis(1));
        };
        let stderr = std::fs::read(&self.stderr).unwrap_or_default();
        ProcessExit {
            code: status.code(),
            signal: status.signal(),
            stderr: String::from_utf8_lossy(stderr.get(self.stderr_from..).unwrap_or_default())
                .into_owned(),
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // It has already exited, unless the test failed.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Sends an HTTP GET, and returns the status and the body.
pub fn get(address: SocketAddr, path: &str) -> io::Result<(u16, String)> {
    let mut stream = TcpStream::connect(address)?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let parsed = answer
        .split_once("\r\n\r\n")
        .and_then(|(head, body)| Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned())));
    parsed.ok_or_else(|| io::Error::other(format!("not an HTTP response: {answer:?}")))
}

/// Returns the broker's ready line, or an empty string if it exited without one.
fn first_line(child: &mut Child) -> String {
    let out = child.stdout.take().expect("a pipe");
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let mut line = String::new();
        // A read error counts as no ready line.
        let _ = BufReader::new(out).read_line(&mut line);
        let _ = sender.send(line);
    });
    receiver
        .recv_timeout(WAIT_MAX)
        .expect("a ready line in time")
}

/// Writes a configuration with small sizes, so that segment rolls, snapshots and compaction are frequent.
pub fn write_config(path: &Path) {
    let text = format!(
        "[log]\nsegment_bytes = 1048576\nsnapshot_every_bytes = 1048576\nspare_segments = 2\n\
         [disk]\nreserve_bytes = 4194304\n[memory]\nbudget_bytes = {BUDGET_BYTES}\n"
    );
    std::fs::write(path, text).expect("the configuration");
}
