//! Runs a plain command with a pipe: a copy of this program takes the shell's place, and starts `sh -c` for each stage.
//!
//! A shell reports only the last stage, and its `pipefail` fails a writer whose reader has left, as in `seq 9999 | head -1`.
//! This process keeps the reading end of each pipe open instead, so that the writer can finish and report its own result.

use std::ffi::OsString;
use std::io::{self, PipeReader, Read};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::syntax::{Stage, Syntax};
use crate::failure::CommandExit;
use crate::process::platform::own_program;

/// The `argv[0]` that selects this mode.
pub const NAME: &str = "exec-pipeline";

/// Returns the process that runs a command which has passed the preflight.
pub fn process_for(command: &str) -> Command {
    if !Syntax::of(command).has_pipe {
        return shell(command, &[]);
    }
    let mut process = Command::new(own_program());
    process.arg0(NAME).arg(command);
    process
}

/// Runs the command in this process's argument, and returns the exit code of the pipeline that has failed, if any.
pub fn main() -> ExitCode {
    let command = std::env::args().nth(1).unwrap_or_default();
    let code = run(&command).unwrap_or_else(|error| {
        eprintln!("cannot run sh: {error}");
        NOT_STARTED
    });
    u8::try_from(code).map_or(ExitCode::FAILURE, ExitCode::from)
}

fn run(command: &str) -> io::Result<u32> {
    let mut variables = Vec::new();
    for stages in Syntax::of(command).pipelines {
        let code = match &stages[..] {
            [stage] if stage.program() == "cd" => change_directory(stage, &mut variables)?,
            stages => run_pipeline(stages, &variables, DISCARD_TIME_MAX)?,
        };
        if code != 0 {
            return Ok(code);
        }
    }
    Ok(0)
}

/// A variable that the stages get besides the environment.
type Variable = (&'static str, OsString);

/// Has a shell run `cd` once, and follows it to its directory.
fn change_directory(stage: &Stage<'_>, variables: &mut Vec<Variable>) -> io::Result<u32> {
    let script = format!(r#"{} && printf '\0%s\0%s' "$OLDPWD" "$PWD""#, stage.text);
    let output =
        shell(&script, variables).stdin(Stdio::inherit()).stderr(Stdio::inherit()).output()?;
    let paths = output.stdout.rsplit(|&byte| byte == 0).map(|it| OsString::from_vec(it.to_vec()));
    if output.status.success() {
        *variables = ["PWD", "OLDPWD"].into_iter().zip(paths).collect();
        std::env::set_current_dir(&variables[0].1)?;
    }
    Ok(CommandExit::of(output.status).code())
}

/// Why the pipe of a writer was closed after its reader had left.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Closed {
    /// The writer went on beyond a limit, so it probably ends with an error about its output.
    WhileWriting,
    /// The writer may still fail for a reason of its own.
    WhileSilent,
}

/// An event of the stage with this index.
enum Event {
    Exited(usize, io::Result<u32>),
    OutputClosed(usize, Closed),
}

/// Returns the exit code of the last stage that has failed, or 0.
fn run_pipeline(stages: &[Stage<'_>], variables: &[Variable], limit: Duration) -> io::Result<u32> {
    let (sender, events) = mpsc::channel();
    let mut next_input: Option<PipeReader> = None;
    for (index, stage) in stages.iter().enumerate() {
        let mut command = shell(stage.text, variables);
        let input = next_input.take();
        if let Some(input) = &input {
            command.stdin(input.try_clone()?);
        }
        if index + 1 < stages.len() {
            let (reader, writer) = io::pipe()?;
            command.stdout(writer);
            next_input = Some(reader);
        }
        let mut child = command.spawn()?;
        let sender = sender.clone();
        std::thread::Builder::new().spawn(move || {
            let code = child.wait().map(|status| CommandExit::of(status).code());
            let _ = sender.send(Event::Exited(index, code));
            // The pipe closes after the event is sent, so the event precedes any exit that it causes.
            if let Some(closed) = input.as_ref().and_then(|input| discard(input, limit)) {
                let _ = sender.send(Event::OutputClosed(index - 1, closed));
            }
        })?;
    }
    let mut closed = vec![None; stages.len()];
    let mut codes = vec![None; stages.len()];
    while codes.contains(&None) {
        match events.recv().map_err(io::Error::other)? {
            Event::OutputClosed(index, why) => closed[index] = Some(why),
            Event::Exited(index, code) => {
                let code = code?;
                let is_harmless = closed[index] == Some(Closed::WhileWriting)
                    || closed[index].is_some() && code == KILLED_BY_SIGPIPE
                    || index + 1 < stages.len() && is_grep(&stages[index]) && code == NO_MATCH;
                codes[index] = Some(if is_harmless { 0 } else { code });
            }
        }
    }
    Ok(codes.into_iter().flatten().rfind(|&code| code != 0).unwrap_or(0))
}

/// Reads a pipe to its end, or returns why it must be closed before that.
fn discard(mut pipe: &PipeReader, limit: Duration) -> Option<Closed> {
    let started = Instant::now();
    let silence = Timespec::try_from(limit).unwrap_or_default();
    let mut buffer = vec![0; 64 << 10];
    let mut bytes = 0;
    while bytes <= DISCARD_BYTES_MAX && started.elapsed() <= limit {
        if poll(&mut [PollFd::new(pipe, PollFlags::IN)], Some(&silence)) == Ok(0) {
            return Some(Closed::WhileSilent);
        }
        match pipe.read(&mut buffer) {
            Ok(read @ 1..) => bytes += read,
            _ => return None,
        }
    }
    Some(Closed::WhileWriting)
}

fn shell(script: &str, variables: &[Variable]) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).envs(variables.iter().cloned());
    shell
}

fn is_grep(stage: &Stage<'_>) -> bool {
    let name = stage.program().rsplit('/').next();
    matches!(name, Some("grep" | "egrep" | "fgrep" | "zgrep" | "rg"))
}

/// The most output of a writer that is discarded once its reader has left.
const DISCARD_BYTES_MAX: usize = 16 << 20;
/// How long such a writer may go on writing, and how long it may be silent.
const DISCARD_TIME_MAX: Duration = Duration::from_secs(10);
/// The shell's exit code for a program that it cannot start.
const NOT_STARTED: u32 = 126;
const KILLED_BY_SIGPIPE: u32 = 141;
/// The exit code of a `grep` that has passed on no line.
const NO_MATCH: u32 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    fn code(command: &str) -> u32 {
        run_pipeline(&Syntax::of(command).pipelines[0], &[], Duration::from_millis(300)).unwrap()
    }

    #[test]
    fn a_slow_writer_that_never_ends_is_cut_off() {
        assert_eq!(code("{ while echo a; do sleep 0.01; done; } | grep -q a"), 0);
    }

    #[test]
    fn a_silent_writer_that_outlasts_the_limit_keeps_its_failure() {
        assert_eq!(code("{ echo a; sleep 0.6; exit 3; } | grep -q a"), 3);
        assert_eq!(code("{ echo a; sleep 0.6; echo b; } | grep -q a"), 0);
    }
}
