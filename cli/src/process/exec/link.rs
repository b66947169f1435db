//! The protocol on the socket pair between a worker and the supervisor of one attempt.
//!
//! ```text
//! worker → supervisor   kill_after_ms u64 | length u64, command | length u64, payload | optionally one byte: stop
//! supervisor → worker   one JSON `Report` per line
//! ```
//!
//! The kernel closes the worker's end however the worker exits. The supervisor then reads end of file.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;

/// The work of one attempt.
pub struct StartRequest {
    pub command: String,
    pub kill_after: Duration,
    pub payload: Vec<u8>,
}

/// A supervisor sends either `NotStarted`, or `Started` and then `Finished`.
#[derive(Debug, Serialize, Deserialize)]
pub enum Report {
    NotStarted { error: String },
    Started { pid: i32 },
    Finished(Finished),
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Finished {
    /// The shell's raw wait status, or `None` if it was stopped before it exited.
    pub status: Option<i32>,
    pub last_line: Option<String>,
    /// The number of processes that SIGKILL did not end.
    pub survivors: usize,
}

/// Why a supervisor must terminate its command.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Interruption {
    StopRequested,
    WorkerGone,
}

pub struct WorkerEnd(Lines<BufReader<UnixStream>>);

impl WorkerEnd {
    pub fn new(socket: std::os::unix::net::UnixStream) -> io::Result<Self> {
        Ok(Self(BufReader::new(asynchronous(socket)?).lines()))
    }

    pub async fn start(
        &mut self,
        command: &str,
        kill_after: Duration,
        payload: &[u8],
    ) -> io::Result<()> {
        let socket = self.0.get_mut();
        let kill_after_ms = u64::try_from(kill_after.as_millis()).unwrap_or(u64::MAX);
        socket.write_u64(kill_after_ms).await?;
        for field in [command.as_bytes(), payload] {
            socket.write_u64(field.len() as u64).await?;
            socket.write_all(field).await?;
        }
        Ok(())
    }

    pub async fn stop(&mut self) {
        // The write fails only if the supervisor has exited, which `report` detects.
        let _ = self.0.get_mut().write_u8(0).await;
    }

    /// Returns the next report, or `None` once the supervisor has exited. Cancel-safe.
    pub async fn report(&mut self) -> Option<Report> {
        let line = self.0.next_line().await.ok()??;
        serde_json::from_str(&line).ok()
    }
}

pub struct SupervisorEnd(UnixStream);

impl SupervisorEnd {
    pub fn from_stdin() -> io::Result<Self> {
        let socket = io::stdin().as_fd().try_clone_to_owned()?;
        Ok(Self(asynchronous(socket.into())?))
    }

    /// Reads the whole order, so that a command never sees a payload truncated by the death of its worker.
    pub async fn read_request(&mut self) -> io::Result<StartRequest> {
        let kill_after = Duration::from_millis(self.0.read_u64().await?);
        let command = String::from_utf8(self.field().await?).map_err(io::Error::other)?;
        Ok(StartRequest { command, kill_after, payload: self.field().await? })
    }

    /// Waits until the worker asks for a stop or exits. Cancel-safe.
    pub async fn interruption(&mut self) -> Interruption {
        match self.0.read(&mut [0]).await {
            Ok(1..) => Interruption::StopRequested,
            _ => Interruption::WorkerGone,
        }
    }

    pub async fn send(&mut self, report: &Report) {
        let mut line = serde_json::to_vec(report).expect("a report has only numbers and strings");
        line.push(b'\n');
        // The write fails only if the worker has exited, which `interruption` detects.
        let _ = self.0.write_all(&line).await;
    }

    async fn field(&mut self) -> io::Result<Vec<u8>> {
        let length = self.0.read_u64().await?;
        let mut bytes = Vec::new();
        (&mut self.0).take(length).read_to_end(&mut bytes).await?;
        if bytes.len() as u64 == length {
            Ok(bytes)
        } else {
            Err(io::ErrorKind::UnexpectedEof.into())
        }
    }
}

fn asynchronous(socket: std::os::unix::net::UnixStream) -> io::Result<UnixStream> {
    socket.set_nonblocking(true)?;
    UnixStream::from_std(socket)
}
