//! Collects a command's standard output, up to a limit.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// How long the pipe may stay open after the command has ended. Only a process that could not be killed holds it then.
const END_WAIT: Duration = Duration::from_secs(10);

/// Reads in a task of its own, so that the command never blocks on a full pipe. The task ends with the command.
pub struct Capture(JoinHandle<Result<Vec<u8>, CaptureError>>);

#[derive(Debug, thiserror::Error)]
pub enum CaptureError {
    #[error("the command wrote more than {0} bytes to its standard output")]
    TooLong(usize),
    #[error("cannot read the command's standard output to its end: {0}")]
    Read(#[from] io::Error),
}

impl Capture {
    /// Returns the capture, and the standard output to give to the command.
    pub fn start(bytes_max: usize) -> io::Result<(Self, OwnedFd)> {
        let (sender, mut receiver) = pipe::pipe()?;
        let stdout = sender.into_blocking_fd()?;
        let reading = tokio::spawn(async move {
            let mut output = Vec::new();
            (&mut receiver).take(bytes_max as u64).read_to_end(&mut output).await?;
            match tokio::io::copy(&mut receiver, &mut tokio::io::sink()).await? {
                0 => Ok(output),
                _ => Err(CaptureError::TooLong(bytes_max)),
            }
        });
        Ok((Self(reading), stdout))
    }

    /// Returns the output of a command that has ended.
    pub async fn finish(self) -> Result<Vec<u8>, CaptureError> {
        let read = timeout(END_WAIT, self.0).await.map_err(io::Error::from)?;
        read.map_err(io::Error::from)?
    }
}
