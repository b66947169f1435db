//! A child process that does not outlive its handle. Each wait has an async form, and a blocking form for tests.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::signal::unix::{self, SignalKind};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Dropping it kills the process, and waits until it is gone.
pub struct Process {
    child: Child,
    /// Once it is reaped, its ID may belong to another process.
    is_reaped: bool,
    /// The file that gets its standard error, and the length that the file had before.
    log: Option<(PathBuf, u64)>,
    pub stdin: Option<ChildStdin>,
    pub stdout: Option<ChildStdout>,
    pub stderr: Option<ChildStderr>,
}

/// How a process ended.
#[derive(Clone, Debug)]
pub struct Exit {
    /// `None` if a signal killed it.
    pub code: Option<i32>,
    pub signal: Option<i32>,
    /// The text that the process has added to its log, if it has one.
    pub stderr: String,
}

impl Process {
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        let mut child = command.spawn()?;
        Ok(Self {
            stdin: child.stdin.take(),
            stdout: child.stdout.take(),
            stderr: child.stderr.take(),
            child,
            is_reaped: false,
            log: None,
        })
    }

    /// Like [`spawn`](Self::spawn), and appends its standard error to the file `log`.
    pub fn spawn_logging(command: &mut Command, log: &Path) -> io::Result<Self> {
        let file = append_to(log)?;
        let length = file.metadata()?.len();
        let mut process = Self::spawn(command.stderr(file))?;
        process.log = Some((log.to_owned(), length));
        Ok(process)
    }

    /// Waits for the first line of its standard output, and then closes that pipe. Returns `None` if there is no line.
    pub async fn first_line(&mut self) -> Option<String> {
        let (sender, line) = oneshot::channel();
        self.read_first_line(|line| drop(sender.send(line)));
        line.await.ok().flatten()
    }

    /// Like [`first_line`](Self::first_line), but blocks, and panics after `limit`.
    #[track_caller]
    pub fn expect_first_line(&mut self, limit: Duration) -> Option<String> {
        let (sender, line) = mpsc::channel();
        self.read_first_line(move |line| drop(sender.send(line)));
        line.recv_timeout(limit).expect("a first line in time")
    }

    /// Waits until it has exited. Cancel-safe.
    pub async fn exited(&mut self) -> io::Result<ExitStatus> {
        let mut exits = unix::signal(SignalKind::child())?;
        loop {
            if let Some(status) = self.try_wait()? {
                return Ok(status);
            }
            let _ = timeout(SIGNAL_WAIT_MAX, exits.recv()).await;
        }
    }

    /// Like [`exited`](Self::exited), but blocks, and panics after `limit`.
    #[track_caller]
    pub fn expect_exit(&mut self, limit: Duration) -> Exit {
        let deadline = Instant::now() + limit;
        let status = loop {
            if let Some(status) = self.try_wait().expect("its own child") {
                break status;
            }
            assert!(Instant::now() < deadline, "process {} runs on", self.id());
            std::thread::sleep(POLL_INTERVAL);
        };
        let logged = self.log.as_ref().and_then(|(path, from)| {
            let bytes = std::fs::read(path).ok()?;
            Some(String::from_utf8_lossy(bytes.get(*from as usize..)?).into_owned())
        });
        Exit { code: status.code(), signal: status.signal(), stderr: logged.unwrap_or_default() }
    }

    /// Sends a signal, and then calls [`expect_exit`](Self::expect_exit). Panics if its exit has been seen already.
    #[track_caller]
    pub fn end_with(&mut self, signal: Signal, limit: Duration) -> Exit {
        self.signal(signal).expect("the process exists");
        self.expect_exit(limit)
    }

    /// Sends SIGTERM and waits for the exit. After `limit`, it kills the process and returns `None`.
    pub async fn stop(&mut self, limit: Duration) -> io::Result<Option<ExitStatus>> {
        // It may have exited already, or be paused.
        let _ = self.signal(Signal::TERM);
        let _ = self.signal(Signal::CONT);
        self.exit_or_kill(limit).await
    }

    /// Waits for the exit. After `limit`, it kills the process and returns `None`.
    pub async fn exit_or_kill(&mut self, limit: Duration) -> io::Result<Option<ExitStatus>> {
        match timeout(limit, self.exited()).await {
            Ok(status) => status.map(Some),
            Err(_) => self.kill().await.map(|()| None),
        }
    }

    /// Kills it unless it has exited, and waits until it is gone.
    pub async fn kill(&mut self) -> io::Result<()> {
        self.child.kill()?;
        self.exited().await.map(drop)
    }

    /// Like [`kill`](Self::kill), but blocks.
    pub fn kill_blocking(&mut self) {
        // It may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
        self.is_reaped = true;
    }

    /// Returns its status if it has exited.
    pub fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        let status = self.child.try_wait()?;
        self.is_reaped = status.is_some();
        Ok(status)
    }

    pub fn has_exited(&mut self) -> bool {
        self.try_wait().expect("its own child").is_some()
    }

    /// Sends a signal. Fails if its exit has been seen already.
    pub fn signal(&self, which: Signal) -> io::Result<()> {
        if self.is_reaped { Err(Errno::SRCH.into()) } else { signal(self.id(), which) }
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    fn read_first_line(&mut self, deliver: impl FnOnce(Option<String>) + Send + 'static) {
        let stdout = self.stdout.take().expect("standard output is piped");
        // A read error counts as no line.
        std::thread::spawn(|| deliver(BufReader::new(stdout).lines().next().and_then(Result::ok)));
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill_blocking();
    }
}

/// Opens a log, which it creates if necessary.
pub fn append_to(log: &Path) -> io::Result<File> {
    File::options().create(true).append(true).open(log)
}

pub fn signal(process: u32, signal: Signal) -> io::Result<()> {
    Ok(kill_process(pid(process)?, signal)?)
}

/// Sends a signal to every process in the group that `leader` has started.
pub fn signal_group(leader: u32, signal: Signal) -> io::Result<()> {
    Ok(kill_process_group(pid(leader)?, signal)?)
}

fn pid(id: u32) -> Result<Pid, Errno> {
    let pid = id.try_into().ok().and_then(Pid::from_raw);
    pid.ok_or(Errno::SRCH)
}

const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How soon an exit is noticed if this process has inherited a mask that blocks SIGCHLD.
const SIGNAL_WAIT_MAX: Duration = Duration::from_secs(1);
