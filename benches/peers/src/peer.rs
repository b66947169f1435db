//! The traits that a server implements in order to be measured.

use std::future::Future;
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;

/// A server's pending response to a publish, ack or retry.
pub type Answer = Pin<Box<dyn Future<Output = Result<()>> + Send>>;

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Durability {
    /// The server may ack before it syncs. That is the usual setup for every peer except PostgreSQL.
    Default,
    /// The server syncs before it acks.
    Strict,
}

/// A running server.
pub trait Peer: Sized {
    type Producer: Producer;
    type Consumer: Consumer;

    /// Starts the server in `dir`, and waits until it is ready.
    async fn start(durability: Durability, dir: &Path) -> Result<Self>;

    /// Returns the process ID of each of the server's nodes that this run started.
    fn pids(&self) -> Vec<u32>;

    async fn producer(&self) -> Result<Self::Producer>;

    /// Opens a consumer that starts at the first message and buffers at most `prefetch`.
    async fn consumer(&self, prefetch: u32) -> Result<Self::Consumer>;

    async fn stop(self) -> Result<()>;
}

pub trait Producer {
    /// Sends a message, and returns its pending ack.
    async fn send(&mut self, payload: Bytes) -> Result<Answer>;
}

pub trait Consumer {
    type Delivery;

    async fn next(&mut self) -> Result<Self::Delivery>;

    fn payload(delivery: &Self::Delivery) -> &[u8];

    /// Acks one message. If the protocol has no response to that, the returned future completes once the ack is sent.
    async fn ack(&mut self, delivery: Self::Delivery) -> Result<Answer>;

    /// Requests redelivery after `wait`. Returns `None` if the server has no delayed redelivery.
    async fn retry(&mut self, delivery: Self::Delivery, wait: Duration) -> Result<Option<Answer>>;
}

/// Polls a request's future once, so that the request is sent now and not when its response is first awaited.
pub fn send_now(response: impl Future<Output = Result<()>> + Send + 'static) -> Answer {
    let mut response: Answer = Box::pin(response);
    // Bypass Tokio's cooperative budget, which would let only a limited number of requests start per task poll.
    let mut first = tokio::task::unconstrained(response.as_mut());
    match Pin::new(&mut first).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Box::pin(std::future::ready(result)),
        // The caller polls it again later, with a real waker.
        Poll::Pending => response,
    }
}
