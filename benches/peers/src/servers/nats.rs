//! NATS JetStream with a file store. It syncs every two minutes in "default" mode, and on every write in "strict" mode.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context as _, Result};
use async_nats::jetstream::consumer::{AckPolicy, PullConsumer, pull};
use async_nats::jetstream::stream::{Config, StorageType};
use async_nats::jetstream::{self, AckKind, Context, Message};
use bytes::Bytes;
use futures_util::StreamExt;
use tokio::process::Command;

use super::nats_batch::NatsStream;
use crate::child::{Child, free_port};
use crate::peer::{Answer, Consumer, Durability, Peer, Producer, send_now};

static PROGRAM: OnceLock<PathBuf> = OnceLock::new();

/// Sets the nats-server executable to start.
pub fn choose(program: &Path) {
    PROGRAM.get_or_init(|| program.to_owned());
}

pub struct Nats {
    child: Child,
    port: u16,
}

impl Peer for Nats {
    type Producer = Publisher;
    type Consumer = Receiver;

    async fn start(durability: Durability, dir: &Path) -> Result<Self> {
        let port = free_port()?;
        let child = start_node(durability, dir, port, "").await?;
        let server = Self { child, port };
        connect(port).await?.create_stream(stream_config(1)).await?;
        Ok(server)
    }

    fn pids(&self) -> Vec<u32> {
        vec![self.child.pid]
    }

    async fn producer(&self) -> Result<Publisher> {
        Publisher::open(self.port).await
    }

    async fn consumer(&self, prefetch: u32) -> Result<Receiver> {
        let stream = connect(self.port).await?.get_stream(STREAM).await?;
        stream.create_consumer(consumer_config(1)).await?;
        Receiver::open(self.port, prefetch).await
    }

    async fn stop(self) -> Result<()> {
        self.child.stop().await
    }
}

impl NatsStream for Nats {
    async fn stream_port(&self) -> Result<u16> {
        Ok(self.port)
    }
}

/// Starts one nats-server. `settings` is appended to its configuration file.
pub async fn start_node(
    durability: Durability,
    dir: &Path,
    port: u16,
    settings: &str,
) -> Result<Child> {
    let sync = match durability {
        Durability::Default => "2m",
        Durability::Strict => "always",
    };
    let config = dir.join("nats.conf");
    let store = dir.join("store");
    let text = format!(
        "listen: \"127.0.0.1:{port}\"\njetstream {{ store_dir: \"{}\", sync_interval: {sync} }}\n{settings}",
        store.display()
    );
    std::fs::write(&config, text)?;
    let program = PROGRAM.get().context("no nats-server executable was chosen")?;
    let mut command = Command::new(program);
    command.arg("-c").arg(&config);
    Child::start(command, dir, port).await
}

pub async fn connect(port: u16) -> Result<Context> {
    let client = async_nats::connect(format!("127.0.0.1:{port}")).await?;
    Ok(jetstream::new(client))
}

pub fn stream_config(num_replicas: usize) -> Config {
    Config {
        name: STREAM.to_owned(),
        subjects: vec![SUBJECT.to_owned()],
        storage: StorageType::File,
        num_replicas,
        ..Config::default()
    }
}

pub fn consumer_config(num_replicas: usize) -> pull::Config {
    pull::Config {
        durable_name: Some(CONSUMER.to_owned()),
        ack_policy: AckPolicy::Explicit,
        max_ack_pending: ACK_PENDING_MAX,
        num_replicas,
        ..pull::Config::default()
    }
}

pub struct Publisher {
    context: Context,
}

impl Publisher {
    pub async fn open(port: u16) -> Result<Self> {
        let context = connect(port).await?;
        Ok(Self { context })
    }
}

impl Producer for Publisher {
    async fn send(&mut self, payload: Bytes) -> Result<Answer> {
        let response = self.context.publish(SUBJECT, payload).await?;
        Ok(Box::pin(async move {
            response.await?;
            Ok(())
        }))
    }
}

pub struct Receiver {
    messages: pull::Stream,
}

impl Receiver {
    /// Pulls from the consumer, which must exist.
    pub async fn open(port: u16, prefetch: u32) -> Result<Self> {
        let context = connect(port).await?;
        let consumer: PullConsumer = context.get_consumer_from_stream(CONSUMER, STREAM).await?;
        let batches = consumer.stream().max_messages_per_batch(prefetch as usize);
        let messages = batches.messages().await?;
        Ok(Self { messages })
    }
}

impl Consumer for Receiver {
    type Delivery = Message;

    async fn next(&mut self) -> Result<Message> {
        Ok(self.messages.next().await.context("the consumer ended")??)
    }

    fn payload(delivery: &Message) -> &[u8] {
        &delivery.payload
    }

    /// Acks without confirmation, as NATS users usually do. A confirmed ack would be a separate request.
    async fn ack(&mut self, delivery: Message) -> Result<Answer> {
        Ok(send_now(async move { delivery.ack().await.map_err(anyhow::Error::msg) }))
    }

    async fn retry(&mut self, delivery: Message, wait: Duration) -> Result<Option<Answer>> {
        Ok(Some(send_now(async move {
            let nak = delivery.ack_with(AckKind::Nak(Some(wait))).await;
            nak.map_err(anyhow::Error::msg)
        })))
    }
}

const CONSUMER: &str = "load";
pub const STREAM: &str = "peers";
pub const SUBJECT: &str = "peers.load";
const ACK_PENDING_MAX: i64 = 100_000;
