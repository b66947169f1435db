//! The supervisor: a copy of this program that runs the command of one attempt and outlives all its processes.
//!
//! When the shell exits, the worker asks for a stop, or the worker dies, the remaining processes get SIGTERM, a grace
//! period, and SIGKILL. On Linux every orphan of the command becomes the supervisor's child, whatever process group or
//! session it has moved to. Elsewhere the supervisor follows only the shell's process group.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, kill_process_group, wait};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep_until, timeout};

use super::link::{Finished, Interruption, Report, StartRequest, SupervisorEnd};
use super::pipeline;
use super::stderr::Forwarder;
use crate::process::platform;

/// The `argv[0]` that selects this mode. It avoids the program's name, so that killing all workers by name leaves
/// their supervisors to clean up.
pub(super) const NAME: &str = "exec-supervisor";

/// Runs the supervisor or a pipeline if this process was started as one, and returns its exit code.
pub fn run_if_requested() -> Option<ExitCode> {
    match std::env::args_os().next()?.to_str()? {
        NAME => {}
        pipeline::NAME => return Some(pipeline::main()),
        _ => return None,
    }
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build();
    // After an error here the worker reads end of file and reports that.
    let result = runtime.and_then(|runtime| runtime.block_on(supervise()));
    Some(result.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
}

async fn supervise() -> io::Result<()> {
    survive_stop_signals()?;
    let mut link = SupervisorEnd::from_stdin()?;
    let request = link.read_request().await?;
    let kill_after = request.kill_after;
    let (mut attempt, stderr) = match Attempt::start(request) {
        Ok(started) => started,
        Err(error) => {
            let error = error.to_string();
            link.send(&Report::NotStarted { error }).await;
            return Ok(());
        }
    };
    let pid = attempt.shell.as_raw_nonzero().get();
    link.send(&Report::Started { pid }).await;
    let status = tokio::select! {
        biased;
        status = attempt.shell_exit() => Some(status),
        _ = link.interruption() => None,
    };
    if status.is_some() {
        // A filter such as `> >(tee log)` is still flushing when the shell exits.
        let _ = timeout(LINGER, attempt.all_exited()).await;
    }
    let survivors = attempt.terminate(kill_after, &mut link).await;
    let finished = Finished { status, last_line: stderr.finish(STDERR_WAIT).await, survivors };
    link.send(&Report::Finished(finished)).await;
    Ok(())
}

/// A service manager may signal every process of the service, but the worker decides when a command stops. The signals
/// are caught rather than ignored, because the command would inherit an ignored signal.
fn survive_stop_signals() -> io::Result<()> {
    let always = [SignalKind::interrupt(), SignalKind::quit(), SignalKind::terminate()];
    let hangup = (!platform::ignores_hangup()).then(SignalKind::hangup);
    // Tokio keeps a handler installed after its stream is dropped.
    let mut kinds = always.into_iter().chain(hangup);
    kinds.try_for_each(|kind| unix::signal(kind).map(drop))
}

/// The shell and all its descendants.
struct Attempt {
    shell: Pid,
    /// The shell's raw wait status, once it has been reaped.
    status: Option<i32>,
    child_exited: unix::Signal,
}

impl Attempt {
    fn start(request: StartRequest) -> io::Result<(Self, Forwarder)> {
        platform::adopt_orphans()?;
        let child_exited = unix::signal(SignalKind::child())?;
        // The threads start first, so that nothing can fail once the shell runs.
        let (errors, stderr) = io::pipe()?;
        let forwarder = Forwarder::start(errors)?;
        let (stdin, mut input) = io::pipe()?;
        // A command need not read its input, so a write error is ignored.
        std::thread::Builder::new().spawn(move || input.write_all(&request.payload))?;
        let shell = pipeline::process_for(&request.command)
            .stdin(stdin)
            .stdout(Stdio::inherit())
            .stderr(stderr)
            .process_group(0)
            .spawn()?;
        let attempt = Self { shell: Pid::from_child(&shell), status: None, child_exited };
        Ok((attempt, forwarder))
    }

    /// Ends the remaining processes and returns how many survived SIGKILL.
    async fn terminate(&mut self, kill_after: Duration, link: &mut SupervisorEnd) -> usize {
        if !self.reap() {
            return 0;
        }
        // SIGTERM is sent once, so that the commands of a cleanup handler are not hit. A stopped process needs SIGCONT
        // to act on it.
        platform::signal_command(self.shell, &[Signal::TERM, Signal::CONT]);
        let deadline = Instant::now() + kill_after;
        let grace = async {
            tokio::select! {
                () = sleep_until(deadline) => return,
                () = async { while link.interruption().await != Interruption::WorkerGone {} } => {}
            }
            sleep_until(deadline.min(Instant::now() + KILL_AFTER_ABANDONED)).await;
        };
        tokio::select! {
            () = self.all_exited() => 0,
            () = grace => self.kill().await,
        }
    }

    /// Sends SIGKILL in rounds, because a process can fork between the scan and the signal.
    async fn kill(&mut self) -> usize {
        let deadline = Instant::now() + KILL_WAIT;
        loop {
            if self.status.is_none() {
                // This works without `/proc`. The ID cannot be reused before the shell is reaped.
                let _ = kill_process_group(self.shell, Signal::KILL);
            }
            let left = platform::signal_command(self.shell, &[Signal::KILL]);
            if timeout(KILL_ROUND, self.all_exited()).await.is_ok() {
                return 0;
            }
            if Instant::now() >= deadline {
                return left.max(1);
            }
        }
    }

    /// Waits for the shell and returns its raw wait status. Cancel-safe.
    async fn shell_exit(&mut self) -> i32 {
        loop {
            self.reap();
            match self.status {
                Some(status) => return status,
                None => self.child_exited.recv().await,
            };
        }
    }

    /// Waits until no process is left. Cancel-safe.
    async fn all_exited(&mut self) {
        while self.reap() {
            tokio::select! {
                _ = self.child_exited.recv() => {}
                () = platform::strays_changed() => {}
            }
        }
    }

    /// Reaps the children that have exited, and returns true if processes of the attempt remain.
    fn reap(&mut self) -> bool {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid == self.shell => {
                    self.status.get_or_insert(status.as_raw());
                }
                Ok(Some(_)) => {}
                Ok(None) => return true,
                Err(_) => return platform::has_strays(self.shell),
            }
        }
    }
}

/// How long background processes may run on after the shell has exited, before they get SIGTERM.
const LINGER: Duration = Duration::from_millis(200);
/// The longest grace period once the worker is gone: the broker will soon give the message to another worker.
pub(super) const KILL_AFTER_ABANDONED: Duration = Duration::from_secs(1);
/// The time between two rounds of SIGKILL.
const KILL_ROUND: Duration = Duration::from_millis(20);
/// How long SIGKILL is repeated before the remaining processes are reported as survivors.
pub(super) const KILL_WAIT: Duration = Duration::from_secs(5);
/// How long a slow reader of standard error can delay the result.
pub(super) const STDERR_WAIT: Duration = Duration::from_secs(5);
