//! Combines publishes or acks into one request, for a server whose protocol can carry many but whose client does not.
//!
//! One request is in flight at a time, and the next has whatever has queued up meanwhile. So a lone item does not wait.

use anyhow::{Context, Result};
use tokio::sync::{mpsc, oneshot};

use crate::load::PREFETCH;
use crate::peer::Answer;

pub struct Gatherer<T>(mpsc::Sender<(T, oneshot::Sender<Result<(), String>>)>);

impl<T: Send + 'static> Gatherer<T> {
    /// Starts a task that calls `request` with at least one item, in order. It ends when the gatherer is dropped.
    pub fn start<F>(mut request: impl FnMut(Vec<T>) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<()>> + Send,
    {
        let (sender, mut receiver) = mpsc::channel(ITEMS_MAX);
        let gatherer = Self(sender);
        tokio::spawn(async move {
            let mut queued = Vec::new();
            while receiver.recv_many(&mut queued, ITEMS_MAX).await > 0 {
                let (items, answers): (Vec<_>, Vec<_>) = queued.drain(..).unzip();
                let result = request(items).await.map_err(|error| format!("{error:#}"));
                for answer in answers {
                    // The caller may have stopped waiting.
                    let _ = answer.send(result.clone());
                }
            }
        });
        gatherer
    }

    /// Queues an item, and returns the pending response to its request.
    pub async fn push(&self, item: T) -> Result<Answer> {
        let (sender, answer) = oneshot::channel();
        let queued = self.0.send((item, sender)).await;
        queued.ok().context("the connection's task has ended")?;
        Ok(Box::pin(async move {
            let result = answer.await.context("the connection's task has ended")?;
            result.map_err(anyhow::Error::msg)
        }))
    }
}

/// The most that a load has in flight.
const ITEMS_MAX: usize = PREFETCH as usize;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn queued_items_share_a_request_and_its_failure() {
        let gatherer = Gatherer::start(|items: Vec<u8>| async move {
            anyhow::ensure!(items.len() == 1, "{items:?} were refused");
            Ok(())
        });
        let first = gatherer.push(1).await.unwrap();
        let second = gatherer.push(2).await.unwrap();
        for answer in [first, second] {
            assert_eq!(answer.await.unwrap_err().to_string(), "[1, 2] were refused");
        }
        gatherer.push(3).await.unwrap().await.unwrap();
    }
}
