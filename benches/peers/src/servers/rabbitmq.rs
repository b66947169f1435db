//! RabbitMQ with publisher confirms. "default" mode uses a durable classic queue, and "strict" mode a quorum queue,
//! which syncs before it confirms. Version 4.2 has no delayed redelivery. Acks that queue up are sent as one.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use futures_util::StreamExt;
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions,
    ConfirmSelectOptions, QueueDeclareOptions, QueueDeleteOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties};
use tokio::process::Command;

use super::make_world_writable;
use crate::child::{Child, free_port};
use crate::gather::Gatherer;
use crate::peer::{Answer, Consumer, Durability, Peer, Producer, send_now};

pub struct RabbitMq {
    child: Child,
    port: u16,
    /// Chooses the type of the queue.
    arguments: FieldTable,
    /// Declared after `child`, so that it is stopped after the server.
    _epmd: Epmd,
}

/// Stops the Erlang port mapper on this port when dropped. The node starts it as a daemon, which would outlive the
/// node.
pub struct Epmd(u16);

impl Epmd {
    pub fn new() -> Result<Self> {
        free_port().map(Self)
    }

    /// Returns a command for one of RabbitMQ's programs, which uses this port mapper and the Erlang cookie in `home`.
    pub fn command(&self, program: &str, home: &Path) -> Command {
        let mut command = Command::new(scripts().join(program));
        command
            .env("HOME", home)
            .env("RABBITMQ_CONF_ENV_FILE", "/dev/null")
            // Every Erlang node listens for other nodes, even a command-line tool, and by default on all interfaces.
            .env("ERL_FLAGS", "-kernel inet_dist_use_interface {127,0,0,1}")
            // Use a private port mapper, and allow stopping it before it notices that the node is gone.
            .env("ERL_EPMD_RELAXED_COMMAND_CHECK", "true")
            .env("ERL_EPMD_PORT", self.0.to_string())
            .env("ERL_EPMD_ADDRESS", "127.0.0.1");
        command
    }
}

impl Drop for Epmd {
    fn drop(&mut self) {
        let mut kill = std::process::Command::new("epmd");
        kill.args(["-port", &self.0.to_string(), "-kill"]);
        // This fails harmlessly if the port mapper never started.
        let _ = kill.stdout(Stdio::null()).stderr(Stdio::null()).status();
    }
}

impl Peer for RabbitMq {
    type Producer = Publisher;
    type Consumer = Receiver;

    async fn start(durability: Durability, dir: &Path) -> Result<Self> {
        let port = free_port()?;
        let epmd = Epmd::new()?;
        let child = start_node(&epmd, dir, dir, port, "").await?;
        let mut arguments = FieldTable::default();
        if durability == Durability::Strict {
            arguments = quorum_arguments();
        }
        create_queue(&connect(port).await?, arguments.clone()).await?;
        Ok(Self { child, port, arguments, _epmd: epmd })
    }

    fn pids(&self) -> Vec<u32> {
        vec![self.child.pid]
    }

    async fn producer(&self) -> Result<Publisher> {
        Publisher::open(self.port).await
    }

    async fn consumer(&self, prefetch: u32) -> Result<Receiver> {
        Receiver::open(self.port, prefetch).await
    }

    async fn stop(self) -> Result<()> {
        self.child.stop().await
    }
}

impl RabbitMq {
    pub async fn replace_queue(&self) -> Result<()> {
        let connection = connect(self.port).await?;
        delete_queue(&connection).await?;
        create_queue(&connection, self.arguments.clone()).await
    }
}

/// Returns the directory of RabbitMQ's own scripts: those of the installation on the `PATH`, or else Debian's. Packages put
/// only a link to a wrapper on the `PATH`, and the wrapper would switch to the package's user and directories.
fn scripts() -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let wrapper = std::env::split_paths(&path)
        .find_map(|directory| directory.join("rabbitmq-server").canonicalize().ok());
    let directory = wrapper.as_deref().and_then(Path::parent);
    directory.map_or_else(|| "/usr/lib/rabbitmq/bin".into(), Path::to_owned)
}

/// Returns the installed version, from the name of a plugin's directory. `rabbitmqctl version` would start a node.
pub fn version() -> Option<String> {
    let script = scripts().join("rabbitmq-server").canonicalize().ok()?;
    let plugins = std::fs::read_dir(script.parent()?.with_file_name("plugins")).ok()?;
    plugins.flatten().find_map(|plugin| {
        let name = plugin.file_name().into_string().ok()?;
        Some(name.strip_prefix("rabbit_common-")?.to_owned())
    })
}

/// Starts one node in `dir`, with `settings` as its configuration file. The nodes of a cluster share `home`.
pub async fn start_node(
    epmd: &Epmd,
    home: &Path,
    dir: &Path,
    port: u16,
    settings: &str,
) -> Result<Child> {
    make_world_writable(dir)?;
    let plugins = dir.join("plugins");
    let config = dir.join("rabbitmq.conf");
    std::fs::write(&plugins, "[].")?;
    std::fs::write(&config, format!("listeners.tcp.default = 127.0.0.1:{port}\n{settings}"))?;
    let mut command = epmd.command("rabbitmq-server", home);
    command
        .env("RABBITMQ_NODE_IP_ADDRESS", "127.0.0.1")
        .env("RABBITMQ_NODE_PORT", port.to_string())
        // The default is the node port plus 20,000, which may be in use.
        .env("RABBITMQ_DIST_PORT", free_port()?.to_string())
        .env("RABBITMQ_NODENAME", node_name(port))
        .env("RABBITMQ_CONFIG_FILE", &config)
        .env("RABBITMQ_MNESIA_BASE", dir.join("mnesia"))
        .env("RABBITMQ_LOG_BASE", dir.join("log"))
        .env("RABBITMQ_ENABLED_PLUGINS_FILE", &plugins)
        .env("RABBITMQ_PID_FILE", dir.join("pid"));
    Child::start(command, dir, port).await
}

/// Returns the Erlang name of the node that serves clients on `port`.
pub fn node_name(port: u16) -> String {
    format!("peer{port}@localhost")
}

pub fn quorum_arguments() -> FieldTable {
    let mut arguments = FieldTable::default();
    let quorum = AMQPValue::LongString("quorum".into());
    arguments.insert("x-queue-type".into(), quorum);
    arguments
}

pub async fn create_queue(connection: &Connection, arguments: FieldTable) -> Result<()> {
    let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    let channel = connection.create_channel().await?;
    channel.queue_declare(QUEUE.into(), options, arguments).await?;
    Ok(())
}

pub async fn delete_queue(connection: &Connection) -> Result<()> {
    let channel = connection.create_channel().await?;
    channel.queue_delete(QUEUE.into(), QueueDeleteOptions::default()).await?;
    Ok(())
}

/// Connects with retries, because RabbitMQ accepts TCP connections before it is ready.
pub async fn connect(port: u16) -> Result<Connection> {
    let address = format!("amqp://127.0.0.1:{port}/%2f");
    let mut tries = 0;
    loop {
        match Connection::connect(&address, ConnectionProperties::default()).await {
            Ok(connection) => return Ok(connection),
            Err(error) if tries == TRIES_MAX => return Err(error.into()),
            Err(_) => tries += 1,
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

pub struct Publisher {
    channel: Channel,
    _connection: Connection,
}

impl Publisher {
    pub async fn open(port: u16) -> Result<Self> {
        let connection = connect(port).await?;
        let channel = connection.create_channel().await?;
        channel.confirm_select(ConfirmSelectOptions::default()).await?;
        Ok(Self { channel, _connection: connection })
    }
}

impl Producer for Publisher {
    async fn send(&mut self, payload: Bytes) -> Result<Answer> {
        let channel = self.channel.clone();
        Ok(send_now(async move {
            let persistent = BasicProperties::default().with_delivery_mode(2);
            let options = BasicPublishOptions::default();
            // This completes once the message is written to the socket.
            let confirm = channel
                .basic_publish("".into(), QUEUE.into(), options, &payload, persistent)
                .await?;
            let confirmed = confirm.await?;
            anyhow::ensure!(confirmed.is_ack(), "the server did not confirm the publish");
            Ok(())
        }))
    }
}

pub struct Receiver {
    consumer: lapin::Consumer,
    acks: Gatherer<Delivery>,
    _connection: Connection,
}

impl Receiver {
    pub async fn open(port: u16, prefetch: u32) -> Result<Self> {
        let connection = connect(port).await?;
        let channel = connection.create_channel().await?;
        let prefetch_count = u16::try_from(prefetch).unwrap_or(u16::MAX);
        channel.basic_qos(prefetch_count, BasicQosOptions::default()).await?;
        let consumer = channel
            .basic_consume(
                QUEUE.into(),
                "load".into(),
                BasicConsumeOptions::default(),
                FieldTable::default(),
            )
            .await?;
        Ok(Self { consumer, acks: Gatherer::start(ack_all), _connection: connection })
    }
}

impl Consumer for Receiver {
    type Delivery = Delivery;

    async fn next(&mut self) -> Result<Delivery> {
        Ok(self.consumer.next().await.context("the consumer ended")??)
    }

    fn payload(delivery: &Delivery) -> &[u8] {
        &delivery.data
    }

    /// Completes once the ack is sent, because AMQP has no response to it.
    async fn ack(&mut self, delivery: Delivery) -> Result<Answer> {
        self.acks.push(delivery).await
    }

    async fn retry(&mut self, _delivery: Delivery, _wait: Duration) -> Result<Option<Answer>> {
        Ok(None)
    }
}

/// The loads ack in order, so an ack of the last delivery can cover the others.
async fn ack_all(mut deliveries: Vec<Delivery>) -> Result<()> {
    let last = deliveries.pop().context("there is nothing to ack")?;
    last.ack(BasicAckOptions { multiple: true }).await?;
    Ok(())
}

const QUEUE: &str = "peers";
const TRIES_MAX: u32 = 100;
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
