//! One NATS server with atomic batch publishing. From version 2.15, such a batch shares its syncs, which a
//! [fast batch](super::nats_batch) does only in a cluster.
//!
//! The client crate does not offer it. Headers carry each message's place in the batch, and the last one commits it.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use async_nats::{Client, HeaderMap};
use bytes::Bytes;

use super::nats::{Nats, Receiver, SUBJECT};
use super::nats_batch::{connect_allowing, parse};
use crate::gather::Gatherer;
use crate::peer::{Answer, Durability, Peer, Producer};

pub struct Atomic(Nats);

impl Peer for Atomic {
    type Producer = Publisher;
    type Consumer = Receiver;

    async fn start(durability: Durability, dir: &Path) -> Result<Self> {
        Nats::start(durability, dir).await.map(Self)
    }

    fn pids(&self) -> Vec<u32> {
        self.0.pids()
    }

    async fn producer(&self) -> Result<Publisher> {
        let client = connect_allowing(&self.0, "allow_atomic").await?;
        let mut batches = 0;
        Ok(Publisher(Gatherer::start(move |payloads| {
            batches += 1;
            publish(client.clone(), batches, payloads)
        })))
    }

    async fn consumer(&self, prefetch: u32) -> Result<Receiver> {
        self.0.consumer(prefetch).await
    }

    async fn stop(self) -> Result<()> {
        self.0.stop().await
    }
}

pub struct Publisher(Gatherer<Bytes>);

impl Producer for Publisher {
    async fn send(&mut self, payload: Bytes) -> Result<Answer> {
        self.0.push(payload).await
    }
}

async fn publish(client: Client, batch: u64, mut payloads: Vec<Bytes>) -> Result<()> {
    let headers = |sequence: usize| {
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Batch-Id", batch.to_string());
        headers.insert("Nats-Batch-Sequence", sequence.to_string());
        headers
    };
    let count = payloads.len();
    let last = payloads.pop().context("a batch is never empty")?;
    for (sequence, payload) in (1..).zip(payloads) {
        let publishing = client.publish_with_headers(SUBJECT, headers(sequence), payload);
        publishing.await?;
    }
    let mut commit = headers(count);
    commit.insert("Nats-Batch-Commit", "1");
    let reply = client.request_with_headers(SUBJECT, commit, last).await?;
    let reply = parse(&reply.payload)?;
    ensure!(reply["count"] == count, "the server replied {reply}");
    Ok(())
}
