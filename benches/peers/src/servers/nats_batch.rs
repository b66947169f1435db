//! NATS JetStream with the fast batch publishing of version 2.14, in which one ack covers many messages.
//!
//! The client crate does not offer it. Each message's reply subject carries its place in the batch:
//!
//! ```text
//! INBOX.<messages per ack>.fail.<sequence>.<operation>.$FI
//! ```
//!
//! `fail` makes a lost message end the batch, so that an ack means that all earlier messages are stored.

use std::collections::VecDeque;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use async_nats::{Client, Subscriber};
use bytes::Bytes;
use futures_util::StreamExt;
use serde_json::Value;
use tokio::sync::{mpsc, oneshot};

use super::nats::{STREAM, SUBJECT};
use crate::load::WINDOW;
use crate::peer::{Answer, Durability, Peer, Producer};

/// A NATS server or cluster.
pub trait NatsStream: Peer {
    /// Returns the client port of the stream's leader.
    async fn stream_port(&self) -> Result<u16>;
}

/// The same server, with a producer that publishes in batches.
pub struct Batched<P>(pub P);

impl<P: NatsStream> Peer for Batched<P> {
    type Producer = Publisher;
    type Consumer = P::Consumer;

    async fn start(durability: Durability, dir: &Path) -> Result<Self> {
        P::start(durability, dir).await.map(Self)
    }

    fn pids(&self) -> Vec<u32> {
        self.0.pids()
    }

    async fn producer(&self) -> Result<Publisher> {
        let client = connect_allowing(&self.0, "allow_batched").await?;
        let (messages, receiver) = mpsc::channel(WINDOW);
        tokio::spawn(async move {
            if let Err(error) = publish_all(&client, receiver).await {
                eprintln!("the NATS batch failed: {error:#}");
            }
        });
        Ok(Publisher { messages })
    }

    async fn consumer(&self, prefetch: u32) -> Result<P::Consumer> {
        self.0.consumer(prefetch).await
    }

    async fn stop(self) -> Result<()> {
        self.0.stop().await
    }
}

/// Returns whether the output of `nats-server --version` names a version that has fast batches.
pub fn is_supported(version: &str) -> bool {
    let number = version.rsplit('v').next().unwrap_or_default();
    let mut parts = number.split('.').map(|part| part.parse().unwrap_or(0));
    (parts.next(), parts.next()) >= (Some(2), Some(14))
}

/// Connects to the stream's leader, and turns on a setting that the client crate does not know.
pub async fn connect_allowing(server: &impl NatsStream, setting: &str) -> Result<Client> {
    let port = server.stream_port().await?;
    let client = async_nats::connect(format!("127.0.0.1:{port}")).await?;
    let api = async |method: &str, body: String| {
        let subject = format!("$JS.API.STREAM.{method}.{STREAM}");
        parse(&client.request(subject, body.into()).await?.payload)
    };
    let mut config = api("INFO", String::new()).await?["config"].take();
    config[setting] = true.into();
    let updated = api("UPDATE", config.to_string()).await?;
    ensure!(updated["config"][setting] == true, "the server did not set {setting}");
    Ok(client)
}

pub fn parse(reply: &[u8]) -> Result<Value> {
    let reply: Value = serde_json::from_slice(reply)?;
    ensure!(reply["error"].is_null(), "{}", reply["error"]);
    Ok(reply)
}

/// A payload, and the sender that reports its ack.
type Queued = (Bytes, oneshot::Sender<()>);

pub struct Publisher {
    messages: mpsc::Sender<Queued>,
}

impl Producer for Publisher {
    async fn send(&mut self, payload: Bytes) -> Result<Answer> {
        let (acked, ack) = oneshot::channel();
        let queued = self.messages.send((payload, acked)).await;
        queued.ok().context("the batch has failed")?;
        Ok(Box::pin(async { ack.await.context("the batch failed") }))
    }
}

/// Keeps a batch open for as long as messages keep coming.
async fn publish_all(client: &Client, mut messages: mpsc::Receiver<Queued>) -> Result<()> {
    while let Some(first) = messages.recv().await {
        let mut batch = Batch::start(client, first).await?;
        loop {
            tokio::select! {
                biased;
                Some(message) = messages.recv() => batch.send(message, APPEND).await?,
                reply = batch.replies.next() => {
                    ensure!(!batch.receive(reply)?, "the server ended the batch early");
                }
                // The server acks only whole groups, so a smaller rest needs the batch to end.
                () = tokio::time::sleep(IDLE), if (batch.waiting.len() as u64) < batch.group => break,
            }
        }
        batch.end().await?;
    }
    Ok(())
}

struct Batch<'a> {
    client: &'a Client,
    inbox: String,
    replies: Subscriber,
    sent: u64,
    /// The number of messages for each ack, which the server chooses.
    group: u64,
    waiting: VecDeque<oneshot::Sender<()>>,
}

impl<'a> Batch<'a> {
    async fn start(client: &'a Client, first: Queued) -> Result<Self> {
        let inbox = client.new_inbox();
        let mut batch = Self {
            client,
            replies: client.subscribe(format!("{inbox}.>")).await?,
            inbox,
            sent: 0,
            group: GROUP_MAX,
            waiting: VecDeque::new(),
        };
        batch.send(first, START).await?;
        let reply = batch.replies.next().await;
        ensure!(!batch.receive(reply)?, "the server refused the batch");
        Ok(batch)
    }

    async fn send(&mut self, (payload, acked): Queued, operation: u8) -> Result<()> {
        self.sent += 1;
        self.waiting.push_back(acked);
        self.publish(payload, self.sent, operation).await
    }

    async fn publish(&self, payload: Bytes, sequence: u64, operation: u8) -> Result<()> {
        let reply = format!("{}.{GROUP_MAX}.fail.{sequence}.{operation}.$FI", self.inbox);
        let client = self.client;
        Ok(client.publish_with_reply(SUBJECT, reply, payload).await?)
    }

    async fn end(mut self) -> Result<()> {
        self.publish(Bytes::new(), self.sent + 1, END).await?;
        loop {
            let reply = self.replies.next().await;
            if self.receive(reply)? {
                ensure!(self.waiting.is_empty(), "the server lost messages");
                return Ok(());
            }
        }
    }

    /// Reports the acks in a reply. Returns `true` if it is the last one of the batch.
    fn receive(&mut self, reply: Option<async_nats::Message>) -> Result<bool> {
        let reply = parse(&reply.context("the connection closed")?.payload)?;
        let number = |name: &str| reply[name].as_u64().context("an ack lacks a number");
        let (stored, is_last) = match reply["type"].as_str() {
            Some("ack") => {
                self.group = number("msgs")?;
                (number("seq")?, false)
            }
            None => (number("count")?, true),
            Some(_) => bail!("the server replied {reply}"),
        };
        let unacked = self.sent.saturating_sub(stored) as usize;
        let acked = self.waiting.len().saturating_sub(unacked);
        for sender in self.waiting.drain(..acked) {
            // The load may have stopped waiting.
            let _ = sender.send(());
        }
        Ok(is_last)
    }
}

const START: u8 = 0;
const APPEND: u8 = 1;
/// Ends the batch without storing this message.
const END: u8 = 3;
/// The window holds two groups, as the NATS maintainers recommend.
const GROUP_MAX: u64 = WINDOW as u64 / 2;
const IDLE: Duration = Duration::from_millis(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_need_version_2_14() {
        assert!(is_supported("nats-server: v2.14.0") && is_supported("nats-server: v3.0.1"));
        assert!(!is_supported("nats-server: v2.9.10") && !is_supported("not installed"));
    }
}
