//! The destination of the messages of `receive` without `--exec`. A message is settled only once it has arrived there.

use std::time::Duration;

use millpond_client::Received;

use super::message::ReceivedMessage;
use super::target::Target;
use super::{BATCH_MESSAGES, RunLimits};
use crate::failure::Failure;
use crate::output::{self, Format, pipe};

/// A delivered message, without its lease.
pub struct Outgoing {
    pub message: Received,
    pub attempt: u32,
}

#[derive(Copy, Clone)]
pub enum Sink<'a> {
    /// A file, a terminal or a socket. A message has arrived once it is written.
    Output(Format),
    /// A message has arrived once the pipe's reader has taken it.
    Pipe(Format),
    /// A message has arrived once its copy is durable.
    Topic(&'a Target),
}

impl<'a> Sink<'a> {
    pub fn new(target: Option<&'a Target>, format: Format) -> Self {
        match target {
            Some(target) => Self::Topic(target),
            None if pipe::is_stdout() => Self::Pipe(format),
            None => Self::Output(format),
        }
    }

    /// Returns the maximum number of messages in one call of [`write`](Self::write).
    pub const fn batch_max(self) -> usize {
        match self {
            // A reader takes all that a pipe holds, however little of it is wanted.
            Self::Pipe(_) => 1,
            Self::Output(_) | Self::Topic(_) => BATCH_MESSAGES,
        }
    }

    /// Returns for each message whether it has arrived. After a failure, the remaining ones may have no result.
    pub async fn write(
        self,
        messages: &[Outgoing],
        limits: &mut RunLimits,
    ) -> Vec<Result<(), Failure>> {
        let written = match self {
            Self::Topic(target) => {
                let copied = limits.finish(target.copy(messages), COPY_GRACE).await;
                return copied.unwrap_or_else(|stop| vec![Err(Failure::Stopped(stop))]);
            }
            Self::Output(format) => print(messages, format),
            Self::Pipe(format) => match print(messages, format) {
                Ok(()) => {
                    let read = limits.finish(pipe::emptied(), READ_GRACE).await;
                    read.map_err(Failure::Stopped).flatten()
                }
                failed => failed,
            },
        };
        match written {
            Ok(()) => messages.iter().map(|_| Ok(())).collect(),
            failed => vec![failed],
        }
    }
}

fn print(messages: &[Outgoing], format: Format) -> Result<(), Failure> {
    let mut out = Vec::new();
    for one in messages {
        ReceivedMessage::new(&one.message, one.attempt).write_to(format, &mut out);
    }
    output::bytes(&out)
}

/// How long a pipe's reader has to take the last message after a stop signal.
const READ_GRACE: Duration = Duration::from_secs(1);
/// How long a topic has to store the last copies after a stop signal. A container is killed after 10 s.
const COPY_GRACE: Duration = Duration::from_secs(5);
