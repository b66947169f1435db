//! A broker that a `millpond` executable runs, with its default settings. It always syncs, so it has only a "strict" mode.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use millpond_client::{
    Client, Delivery, Message, Nack, StartAt, Subscription, SubscriptionConfig, TopicConfig,
};
use millpond_drill::local::{BrokerFlags, millpond};
use tokio::process::Command;

use crate::child::{Child, eventually, free_port};
use crate::peer::{Answer, Consumer, Durability, Peer, Producer};

static PROGRAM: OnceLock<PathBuf> = OnceLock::new();

/// Sets the millpond executable to start.
pub fn choose(program: &Path) {
    PROGRAM.get_or_init(|| program.to_owned());
}

/// Returns a command for the chosen executable.
pub fn command(arguments: Vec<OsString>) -> Result<Command> {
    let mut command = millpond(PROGRAM.get().context("no millpond executable was chosen")?);
    command.args(arguments);
    Ok(command.into())
}

pub struct Millpond {
    child: Child,
    flags: BrokerFlags,
}

impl Peer for Millpond {
    type Producer = Publisher;
    type Consumer = Receiver;

    async fn start(_durability: Durability, dir: &Path) -> Result<Self> {
        let http = free_port()?;
        let flags = BrokerFlags {
            data: dir.join("data"),
            address: format!("127.0.0.1:{}", free_port()?),
            http: format!("127.0.0.1:{http}"),
            ..BrokerFlags::default()
        };
        let child = Child::start(command(flags.serve_arguments())?, dir, http).await?;
        let server = Self { child, flags };
        let client = eventually(async || server.connect().await).await?;
        create_queue(&client).await?;
        client.close().await?;
        Ok(server)
    }

    fn pids(&self) -> Vec<u32> {
        vec![self.child.pid]
    }

    async fn producer(&self) -> Result<Publisher> {
        Publisher::open(self.connect().await?).await
    }

    async fn consumer(&self, prefetch: u32) -> Result<Receiver> {
        Receiver::open(self.connect().await?, prefetch).await
    }

    async fn stop(self) -> Result<()> {
        self.child.stop().await
    }
}

impl Millpond {
    async fn connect(&self) -> Result<Client> {
        let builder = Client::builder().ca_file(self.flags.ca_path());
        Ok(builder.connect(&self.flags.address).await?)
    }
}

/// Creates the topic and the subscription, unless they exist.
pub async fn create_queue(client: &Client) -> Result<()> {
    client.ensure_topic(TOPIC, TopicConfig::default()).await?;
    let config = SubscriptionConfig::default();
    client.ensure_subscription(TOPIC, SUBSCRIPTION, config, StartAt::Earliest).await?;
    Ok(())
}

pub struct Publisher {
    producer: millpond_client::Producer,
    _client: Client,
}

impl Publisher {
    pub async fn open(client: Client) -> Result<Self> {
        let producer = client.producer(TOPIC).open().await?;
        Ok(Self { producer, _client: client })
    }
}

impl Producer for Publisher {
    async fn send(&mut self, payload: Bytes) -> Result<Answer> {
        let receipt = self.producer.enqueue(Message::new(payload)).await?;
        Ok(Box::pin(async move {
            receipt.await?;
            Ok(())
        }))
    }
}

pub struct Receiver {
    deliveries: Subscription,
    _client: Client,
}

impl Receiver {
    pub async fn open(client: Client, prefetch: u32) -> Result<Self> {
        let subscription = client.subscribe(TOPIC, SUBSCRIPTION).prefetch(prefetch);
        Ok(Self { deliveries: subscription.open().await?, _client: client })
    }
}

impl Consumer for Receiver {
    type Delivery = Delivery;

    async fn next(&mut self) -> Result<Delivery> {
        Ok(self.deliveries.next().await.context("the subscription ended")??)
    }

    fn payload(delivery: &Delivery) -> &[u8] {
        delivery.payload()
    }

    async fn ack(&mut self, delivery: Delivery) -> Result<Answer> {
        let receipt = delivery.ack_later();
        Ok(Box::pin(async move { Ok(receipt.await?) }))
    }

    async fn retry(&mut self, delivery: Delivery, wait: Duration) -> Result<Option<Answer>> {
        let receipt = delivery.nack(Nack::new("again").delay(wait));
        Ok(Some(Box::pin(async move { Ok(receipt.await?) })))
    }
}

pub const TOPIC: &str = "peers";
const SUBSCRIPTION: &str = "load";
