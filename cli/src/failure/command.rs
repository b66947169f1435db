//! The ways in which the command of `receive --exec` can fail.

use std::fmt;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use crate::values::text;

/// The exit status of a failed command.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum CommandExit {
    Code(u32),
    Signal(u32),
}

impl CommandExit {
    pub fn of(status: ExitStatus) -> Self {
        match status.signal() {
            Some(signal) => Self::Signal(signal.unsigned_abs()),
            None => Self::Code(status.code().unwrap_or_default().unsigned_abs()),
        }
    }

    /// Returns the code that a shell would report.
    pub const fn code(self) -> u32 {
        match self {
            Self::Code(code) => code,
            Self::Signal(signal) => 128 + signal,
        }
    }

    /// Returns true for the shell's codes for "not executable" and "not found".
    pub const fn is_start_failure(self) -> bool {
        matches!(self, Self::Code(126 | 127))
    }

    /// Returns the failure reason for a command that wrote nothing to standard error.
    pub fn default_reason(self) -> String {
        match self {
            Self::Code(code) => format!("exit status {code}"),
            Self::Signal(signal) => format!("killed by signal {signal}"),
        }
    }
}

impl fmt::Display for CommandExit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exit code {code}"),
            Self::Signal(signal) => write!(f, "signal {signal}"),
        }
    }
}

/// An error in the `--exec` command itself. It stops the worker and is not counted against the message.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error("the --exec command cannot be started: {0}; no message was taken")]
    Invalid(String),
    #[error(
        "the --exec command cannot be started ({exit} at offset {offset}): {}; the message was released and no \
         attempt was counted. If only this message causes the error, add `--reject-exit-code {}` to dead-letter \
         it, or make the command exit with another code to retry it",
        text::short(.reason.as_bytes(), .reason.len()), .exit.code()
    )]
    NotStarted { offset: u64, exit: CommandExit, reason: String },
}
