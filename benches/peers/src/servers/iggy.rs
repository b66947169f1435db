//! Apache Iggy over TCP, with one single-partition topic. In "default" mode it acks from memory, and writes the file
//! without a sync after 1,024 messages or 1 MiB. In "strict" mode it writes and syncs before it acks.
//!
//! Its client allows one request per connection at a time, and its protocol acks only whole requests. So messages that
//! queue up meanwhile are sent as one batch, as its users would do, and share that request's response.
//!
//! Iggy is a log, not a queue, and has no redelivery. An ack stores an offset, which covers all earlier messages, so
//! acks that queue up share a request too. The server never syncs the offset file, even in "strict" mode. A
//! consumer that finds no messages polls again after a short delay.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use iggy::prelude::{
    Client, CompressionAlgorithm, Consumer as ConsumerId, ConsumerOffsetClient,
    DEFAULT_ROOT_PASSWORD, DEFAULT_ROOT_USERNAME, Identifier, IggyExpiry, IggyMessage,
    MaxTopicSize, MessageClient, Partitioning, PollingStrategy, StreamClient, TcpClient,
    TcpClientConfig, TcpClientReconnectionConfig, TopicClient, UserClient,
};
use tokio::process::Command;

use crate::child::{Child, free_port};
use crate::gather::Gatherer;
use crate::peer::{Answer, Consumer, Durability, Peer, Producer};

static SERVER: OnceLock<Server> = OnceLock::new();

/// The server to measure.
pub enum Server {
    /// An executable that is started for each measurement.
    Program(PathBuf),
    /// The address of a running server. Its durability mode is left as it is, and its process is unknown.
    Address(String),
}

pub fn choose(server: Server) {
    SERVER.get_or_init(|| server);
}

pub struct Iggy {
    /// The server's process, if this run started it.
    child: Option<Child>,
    address: String,
    place: Place,
}

/// The stream, topic and consumer identifiers, parsed once.
#[derive(Clone)]
struct Place {
    stream: Identifier,
    topic: Identifier,
    consumer: ConsumerId,
}

impl Peer for Iggy {
    type Producer = Publisher;
    type Consumer = Receiver;

    async fn start(durability: Durability, dir: &Path) -> Result<Self> {
        let (child, address) = match SERVER.get().context("chosen at the start")? {
            Server::Program(program) => {
                let (child, port) = start(program, durability, dir).await?;
                (Some(child), format!("127.0.0.1:{port}"))
            }
            Server::Address(address) => (None, address.clone()),
        };
        // Include the process ID, because a long-running server may still have the stream of an earlier run.
        let stream = format!("{NAME}-{}", std::process::id());
        let place = Place {
            stream: Identifier::named(&stream)?,
            topic: Identifier::named(NAME)?,
            consumer: ConsumerId::new(Identifier::named(NAME)?),
        };
        let server = Self { child, address, place };
        let client = server.connect().await?;
        client.create_stream(&stream).await?;
        client
            .create_topic(
                &server.place.stream,
                NAME,
                PARTITIONS,
                CompressionAlgorithm::None,
                None,
                IggyExpiry::ServerDefault,
                MaxTopicSize::ServerDefault,
            )
            .await?;
        Ok(server)
    }

    fn pids(&self) -> Vec<u32> {
        self.child.iter().map(|child| child.pid).collect()
    }

    async fn producer(&self) -> Result<Publisher> {
        let client = Arc::new(self.connect().await?);
        let place = self.place.clone();
        Ok(Publisher(Gatherer::start(move |messages| {
            send_all(Arc::clone(&client), place.clone(), messages)
        })))
    }

    async fn consumer(&self, prefetch: u32) -> Result<Receiver> {
        let settler = Arc::new(self.connect().await?);
        let place = self.place.clone();
        let acks = Gatherer::start(move |offsets| {
            store_last(Arc::clone(&settler), place.clone(), offsets)
        });
        Ok(Receiver {
            client: self.connect().await?,
            place: self.place.clone(),
            prefetch,
            offset: 0,
            polled: VecDeque::new(),
            acks,
        })
    }

    async fn stop(self) -> Result<()> {
        match self.child {
            Some(child) => child.stop().await,
            None => {
                let client = self.connect().await?;
                Ok(client.delete_stream(&self.place.stream).await?)
            }
        }
    }
}

impl Iggy {
    /// Connects and logs in. Reconnection is disabled, because it would hide a failure.
    async fn connect(&self) -> Result<TcpClient> {
        let config = TcpClientConfig {
            server_address: self.address.clone(),
            reconnection: TcpClientReconnectionConfig {
                enabled: false,
                ..TcpClientReconnectionConfig::default()
            },
            // A large request takes two writes, and Nagle's algorithm would delay the second.
            nodelay: true,
            ..TcpClientConfig::default()
        };
        let client = TcpClient::create(Arc::new(config))?;
        Client::connect(&client).await?;
        let (user, password) = credentials();
        client.login_user(&user, &password).await?;
        Ok(client)
    }
}

/// Starts a server in the given durability mode, and returns it with its port.
async fn start(program: &Path, durability: Durability, dir: &Path) -> Result<(Child, u16)> {
    let port = free_port()?;
    let (user, password) = credentials();
    let mut command = Command::new(program);
    command
        .env("IGGY_SYSTEM_PATH", dir.join("data"))
        .env("IGGY_TCP_ADDRESS", format!("127.0.0.1:{port}"))
        .env(USER, user)
        .env(PASSWORD, password);
    // These listeners are unused, and their default ports may be taken.
    for other in ["HTTP", "QUIC", "WEBSOCKET"] {
        command.env(format!("IGGY_{other}_ENABLED"), "false");
    }
    if durability == Durability::Strict {
        command
            .env("IGGY_SYSTEM_PARTITION_ENFORCE_FSYNC", "true")
            .env("IGGY_SYSTEM_PARTITION_MESSAGES_REQUIRED_TO_SAVE", "1");
    }
    let child = Child::start(command, dir, port).await?;
    Ok((child, port))
}

/// Reads the credentials from the variables that the server itself uses on its first start.
fn credentials() -> (String, String) {
    let user = std::env::var(USER).unwrap_or_else(|_| DEFAULT_ROOT_USERNAME.to_owned());
    let password = std::env::var(PASSWORD).unwrap_or_else(|_| DEFAULT_ROOT_PASSWORD.to_owned());
    (user, password)
}

async fn send_all(
    client: Arc<TcpClient>,
    place: Place,
    mut messages: Vec<IggyMessage>,
) -> Result<()> {
    let partition = Partitioning::partition_id(PARTITION);
    client.send_messages(&place.stream, &place.topic, &partition, &mut messages).await?;
    Ok(())
}

async fn store_last(client: Arc<TcpClient>, place: Place, offsets: Vec<u64>) -> Result<()> {
    let offset = *offsets.last().context("there is nothing to ack")?;
    let stream = &place.stream;
    let topic = &place.topic;
    client.store_consumer_offset(&place.consumer, stream, topic, Some(PARTITION), offset).await?;
    Ok(())
}

pub struct Publisher(Gatherer<IggyMessage>);

impl Producer for Publisher {
    async fn send(&mut self, payload: Bytes) -> Result<Answer> {
        let message = IggyMessage::builder().payload(payload).build()?;
        self.0.push(message).await
    }
}

pub struct Receiver {
    client: TcpClient,
    place: Place,
    prefetch: u32,
    /// The next offset to poll. The stored offset lags behind it by the buffered messages.
    offset: u64,
    polled: VecDeque<IggyMessage>,
    acks: Gatherer<u64>,
}

impl Consumer for Receiver {
    type Delivery = IggyMessage;

    async fn next(&mut self) -> Result<IggyMessage> {
        loop {
            if let Some(message) = self.polled.pop_front() {
                return Ok(message);
            }
            let polled = self
                .client
                .poll_messages(
                    &self.place.stream,
                    &self.place.topic,
                    Some(PARTITION),
                    &self.place.consumer,
                    &PollingStrategy::offset(self.offset),
                    self.prefetch,
                    false,
                )
                .await?;
            let Some(last) = polled.messages.last() else {
                tokio::time::sleep(LOOK_EVERY).await;
                continue;
            };
            self.offset = last.header.offset.checked_add(1).context("an offset")?;
            self.polled.extend(polled.messages);
        }
    }

    fn payload(delivery: &IggyMessage) -> &[u8] {
        &delivery.payload
    }

    async fn ack(&mut self, delivery: IggyMessage) -> Result<Answer> {
        self.acks.push(delivery.header.offset).await
    }

    async fn retry(&mut self, _delivery: IggyMessage, _wait: Duration) -> Result<Option<Answer>> {
        Ok(None)
    }
}

const USER: &str = "IGGY_ROOT_USERNAME";
const PASSWORD: &str = "IGGY_ROOT_PASSWORD";
const NAME: &str = "millpond-peers";
const PARTITIONS: u32 = 1;
/// Partitions are numbered from zero.
const PARTITION: u32 = 0;
/// The polling interval that Iggy's own examples use.
const LOOK_EVERY: Duration = Duration::from_millis(1);
