//! Redis Streams, with XADD, XREADGROUP and XACK. It syncs its log once a second in "default" mode, and on every write
//! in "strict" mode. It has no delayed redelivery.
//!
//! Publishes are pipelined over several connections, one XACK carries many acks, and the next entries are read while the last are handled.

use std::collections::VecDeque;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use futures_util::future::try_join_all;
use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use redis::streams::{StreamId, StreamReadReply};
use redis::{AsyncConnectionConfig, IntoConnectionInfo};
use tokio::process::Command;
use tokio::sync::mpsc;

use crate::child::{Child, free_port};
use crate::gather::Gatherer;
use crate::load::WINDOW;
use crate::peer::{Answer, Consumer, Durability, Peer, Producer, send_now};

pub struct Redis {
    child: Child,
    client: redis::Client,
}

impl Peer for Redis {
    type Producer = Publisher;
    type Consumer = Receiver;

    async fn start(durability: Durability, dir: &Path) -> Result<Self> {
        let port = free_port()?;
        let sync = match durability {
            Durability::Default => "everysec",
            Durability::Strict => "always",
        };
        let mut command = Command::new("redis-server");
        command
            .args(["--bind", "127.0.0.1", "--save", "", "--appendonly", "yes"])
            .args(["--port", &port.to_string(), "--appendfsync", sync])
            // A rewrite of its file would only slow Redis down in so short a run.
            .args(["--auto-aof-rewrite-percentage", "0"])
            .arg("--dir")
            .arg(dir);
        let child = Child::start(command, dir, port).await?;
        // Set TCP_NODELAY, as all other clients here do. Otherwise a request waits for the previous response.
        let settings = TcpSettings::default().set_nodelay(true);
        let info = format!("redis://127.0.0.1:{port}").into_connection_info()?;
        let client = redis::Client::open(info.set_tcp_settings(settings))?;
        let mut connection = connect(&client).await?;
        let reply: String = redis::cmd("XGROUP")
            .arg(&["CREATE", STREAM, GROUP, "0", "MKSTREAM"])
            .query_async(&mut connection)
            .await?;
        anyhow::ensure!(reply == "OK", "cannot create the consumer group: {reply}");
        Ok(Self { child, client })
    }

    fn pids(&self) -> Vec<u32> {
        vec![self.child.pid]
    }

    async fn producer(&self) -> Result<Publisher> {
        let connecting = (0..PUBLISHERS).map(|_| connect(&self.client));
        Ok(Publisher { connections: try_join_all(connecting).await?, sent: 0 })
    }

    async fn consumer(&self, prefetch: u32) -> Result<Receiver> {
        let reader = connect(&self.client).await?;
        let settler = connect(&self.client).await?;
        let (sender, batches) = mpsc::channel(1);
        tokio::spawn(read_ahead(reader, prefetch.div_ceil(2), sender));
        Ok(Receiver {
            batches,
            read: VecDeque::new(),
            acks: Gatherer::start(move |ids| ack_all(settler.clone(), ids)),
        })
    }

    async fn stop(self) -> Result<()> {
        self.child.stop().await
    }
}

/// Connects without a response timeout. The measurement has its own, and a slow sync is not a failure.
async fn connect(client: &redis::Client) -> Result<MultiplexedConnection> {
    let config = AsyncConnectionConfig::new().set_response_timeout(None);
    let connection = client.get_multiplexed_async_connection_with_config(&config);
    Ok(connection.await?)
}

pub struct Publisher {
    connections: Vec<MultiplexedConnection>,
    sent: usize,
}

impl Producer for Publisher {
    async fn send(&mut self, payload: Bytes) -> Result<Answer> {
        // Each connection gets a run of messages, so that they share a write.
        let nth = self.sent / (WINDOW / PUBLISHERS) % PUBLISHERS;
        let mut connection = self.connections[nth].clone();
        self.sent += 1;
        Ok(send_now(async move {
            let mut command = redis::cmd("XADD");
            command.arg(&[STREAM, "*", "p"]).arg(payload.as_ref());
            let _id: String = command.query_async(&mut connection).await?;
            Ok(())
        }))
    }
}

pub struct Receiver {
    batches: mpsc::Receiver<Result<Vec<StreamId>>>,
    read: VecDeque<StreamId>,
    acks: Gatherer<String>,
}

pub struct Delivery {
    id: String,
    payload: Vec<u8>,
}

impl Consumer for Receiver {
    type Delivery = Delivery;

    async fn next(&mut self) -> Result<Delivery> {
        while self.read.is_empty() {
            let batch = self.batches.recv().await.context("the reader has ended")?;
            self.read = batch?.into();
        }
        let message = self.read.pop_front().context("the loop above filled the buffer")?;
        Ok(Delivery {
            payload: message.get("p").context("a stream entry has no payload field")?,
            id: message.id,
        })
    }

    fn payload(delivery: &Delivery) -> &[u8] {
        &delivery.payload
    }

    async fn ack(&mut self, delivery: Delivery) -> Result<Answer> {
        self.acks.push(delivery.id).await
    }

    async fn retry(&mut self, _delivery: Delivery, _wait: Duration) -> Result<Option<Answer>> {
        Ok(None)
    }
}

/// Reads `count` entries whenever the consumer has taken the previous ones, so the two hold at most twice that.
async fn read_ahead(
    mut connection: MultiplexedConnection,
    count: u32,
    batches: mpsc::Sender<Result<Vec<StreamId>>>,
) {
    let mut command = redis::cmd("XREADGROUP");
    command
        .arg(&["GROUP", GROUP, "load", "COUNT"])
        .arg(count)
        .arg(&["BLOCK", "100", "STREAMS", STREAM, ">"]);
    while let Ok(room) = batches.reserve().await {
        let reply = command.query_async::<Option<StreamReadReply>>(&mut connection);
        room.send(reply.await.map_err(Into::into).map(|reply| {
            let keys = reply.map(|reply| reply.keys).unwrap_or_default();
            keys.into_iter().flat_map(|key| key.ids).collect()
        }));
    }
}

async fn ack_all(mut connection: MultiplexedConnection, ids: Vec<String>) -> Result<()> {
    let mut command = redis::cmd("XACK");
    command.arg(&[STREAM, GROUP]).arg(&ids);
    let acked: usize = command.query_async(&mut connection).await?;
    anyhow::ensure!(acked == ids.len(), "an acked entry was not pending");
    Ok(())
}

/// Redis reads only about 16 KiB from each connection between two syncs.
const PUBLISHERS: usize = 16;
const STREAM: &str = "peers";
const GROUP: &str = "load";
