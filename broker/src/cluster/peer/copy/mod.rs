//! Streams a copy of the log between members, with all disk access on blocking threads.
//!
//! ```text
//! sender                                        receiver
//! the files' lengths and fingerprints    ─▶     finds what it has from earlier attempts, and checks for space
//!                                        ◀─     `Wanted`: where to start in each file; or `NoSpace`
//! the rest of the files, paced           ─▶     stages them
//!                                        ◀─     `Received`, after each read
//!                                               verifies every checksum
//! ```
//!
//! The exchange is the same whether a leader offers the copy or a repair requests it.
//!
//! No step has a time limit of its own. Each end gives up after [`STALL_TIMEOUT`] without progress from the other,
//! which reports its work on the disk with `Working`.

mod pace;
mod receive;
mod send;
mod staged;

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quinn::{RecvStream, SendStream};
use tokio::time::timeout;

pub use self::pace::Rate;
pub use self::receive::{ReceiveError, Received, Receiver};
pub use self::send::Source;
use super::messages::{CopyStep, Reply};
use super::transport::{self, MESSAGE_BYTES_MAX};

/// The size of one read or write on the disk.
const CHUNK_BYTES: u64 = 1 << 20;
/// A transfer that makes no progress for this long is abandoned, so that the sender's files are released.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How often work on the disk is reported to the other end.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Shows the other end that work on the disk is advancing. Clones share one flag.
#[derive(Clone, Default)]
pub struct Activity(Arc<AtomicBool>);

impl Activity {
    /// Records that a step of the work is done.
    pub fn note(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Runs `work` to its end, and reports its steps on `send`.
    pub async fn report<T>(&self, send: &mut SendStream, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            if let Ok(result) = timeout(REPORT_INTERVAL, &mut work).await {
                return result;
            }
            if self.0.swap(false, Ordering::Relaxed) {
                // The next step of the exchange notices a broken stream.
                let _ = write_step(send, CopyStep::Working).await;
            }
        }
    }
}

/// Reads the next reply other than `Working`, for as long as the other end makes progress.
pub async fn next_reply(recv: &mut RecvStream) -> io::Result<Reply> {
    loop {
        match unless_stalled(transport::read_message(recv, MESSAGE_BYTES_MAX)).await? {
            Reply::Copying(CopyStep::Working) => {}
            reply => return Ok(reply),
        }
    }
}

/// Returns the size of the largest copy that would fit, if `reply` refuses one of `copy_bytes`. Under a quota, the free
/// space says nothing about that.
pub fn room_after(reply: &Reply, copy_bytes: u64) -> Option<u64> {
    match *reply {
        Reply::Copying(CopyStep::NoSpace { needed_bytes, free_bytes })
            if free_bytes < needed_bytes =>
        {
            Some(copy_bytes.saturating_sub(needed_bytes - free_bytes))
        }
        _ => None,
    }
}

/// Sends one step of the exchange.
pub async fn write_step(send: &mut SendStream, step: CopyStep) -> io::Result<()> {
    transport::write_message(send, &Reply::Copying(step), &[]).await
}

async fn unless_stalled<T, E: Into<io::Error>>(
    step: impl Future<Output = Result<T, E>>,
) -> io::Result<T> {
    let Ok(result) = timeout(STALL_TIMEOUT, step).await else {
        let text = format!("the other member has made no progress for {STALL_TIMEOUT:?}");
        return Err(io::Error::new(io::ErrorKind::TimedOut, text));
    };
    result.map_err(Into::into)
}
