//! Runs the reading and writing halves of a stream in one task.

use super::error::StreamError;
use crate::runner::mailbox;
use crate::shard::io::Output;

/// Runs both halves until one of them ends.
///
/// If reading fails with an error for the client, the error is queued through `sender`. The writing half then reports
/// it after the outputs that were already queued.
///
/// This is not an `async fn`, which would store each half twice: once as an argument and once pinned. Boxing them first
/// keeps idle streams small.
pub fn run_duplex(
    reading: impl Future<Output = Result<(), StreamError>>,
    sender: mailbox::Sender<Output>,
    writing: impl Future<Output = Result<(), StreamError>>,
) -> impl Future<Output = Result<(), StreamError>> {
    let reading = Box::pin(reading);
    let mut writing = Box::pin(writing);
    async move {
        let read = tokio::select! {
            read = reading => read,
            written = &mut writing => return written,
        };
        match read {
            Ok(()) => Ok(()),
            Err(StreamError::Refused(error)) => {
                // The writing half is still running, so it will receive this.
                sender.send(Output::End(error));
                writing.await
            }
            Err(error) => Err(error),
        }
    }
}
