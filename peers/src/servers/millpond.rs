//! Millpond in a child process, with the defaults of `millpond serve`. It always syncs, so it has only a "strict" mode.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use millpond_broker::{Broker, Config};
use millpond_client::{
    Client, Delivery, Message, Nack, StartAt, Subscription, SubscriptionConfig, TopicConfig,
};
use millpond_drill::internal::Process;
use tokio::io::{AsyncReadExt, stdin};
use tokio::time::timeout;

use crate::peer::{Answer, Consumer, Durability, Peer, Producer};

pub struct Millpond {
    process: Process,
    address: SocketAddr,
    ca: PathBuf,
}

impl Peer for Millpond {
    type Producer = Publisher;
    type Consumer = Receiver;

    async fn start(_durability: Durability, dir: &Path) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("--serve").arg(dir);
        let mut process = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()))?;
        let address = process.first_line().await.unwrap_or_default();
        let server = Self {
            process,
            address: address.trim().parse().context("the broker did not start")?,
            ca: dir.join("peer-ca.pem"),
        };
        let client = server.connect().await?;
        create_queue(&client).await?;
        client.close().await;
        Ok(server)
    }

    fn pids(&self) -> Vec<u32> {
        vec![self.process.id()]
    }

    async fn producer(&self) -> Result<Publisher> {
        Publisher::open(self.connect().await?).await
    }

    async fn consumer(&self, prefetch: u32) -> Result<Receiver> {
        Receiver::open(self.connect().await?, prefetch).await
    }

    async fn stop(mut self) -> Result<()> {
        drop(self.process.stdin.take());
        timeout(STOP_MAX, self.process.exited()).await??;
        Ok(())
    }
}

impl Millpond {
    async fn connect(&self) -> Result<Client> {
        let builder = Client::builder().ca_file(&self.ca);
        Ok(builder.connect(&self.address.to_string()).await?)
    }
}

/// Creates the topic and the subscription, unless they exist.
pub async fn create_queue(client: &Client) -> Result<()> {
    client.ensure_topic(TOPIC, TopicConfig::default()).await?;
    let config = SubscriptionConfig::default();
    client
        .ensure_subscription(TOPIC, SUBSCRIPTION, config, StartAt::Earliest)
        .await?;
    Ok(())
}

pub struct Publisher {
    producer: millpond_client::Producer,
    _client: Client,
}

impl Publisher {
    pub async fn open(client: Client) -> Result<Self> {
        let producer = client.producer(TOPIC).open().await?;
        Ok(Self {
            producer,
            _client: client,
        })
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
        Ok(Self {
            deliveries: subscription.open().await?,
            _client: client,
        })
    }
}

impl Consumer for Receiver {
    type Delivery = Delivery;

    async fn next(&mut self) -> Result<Delivery> {
        Ok(self
            .deliveries
            .next()
            .await
            .context("the subscription ended")??)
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

/// Runs the broker in the child process until stdin closes.
pub async fn serve(dir: &Path) -> Result<()> {
    let config = Config {
        data: dir.join("data"),
        listen: ([127, 0, 0, 1], 0).into(),
        http: None,
        ..Config::default()
    };
    let broker = Broker::start(config).await?;
    std::fs::write(dir.join("peer-ca.pem"), broker.ca_pem()?)?;
    #[expect(clippy::print_stdout, reason = "the parent reads the address there")]
    {
        println!("{}", broker.listen_addr());
    }
    let mut byte = [0; 1];
    while matches!(stdin().read(&mut byte).await, Ok(1..)) {}
    timeout(STOP_MAX, broker.shutdown()).await??;
    Ok(())
}

pub const TOPIC: &str = "peers";
const SUBSCRIPTION: &str = "load";
const STOP_MAX: Duration = Duration::from_secs(20);
