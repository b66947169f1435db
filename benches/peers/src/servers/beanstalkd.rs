//! beanstalkd with a binlog. It syncs every 50 ms in "default" mode, and on every write in "strict" mode.
//!
//! Its simple text protocol is implemented here, because the available crates do not pipeline requests.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::process::Command;
use tokio::sync::{mpsc, oneshot};

use crate::child::{Child, free_port};
use crate::peer::{Answer, Consumer, Durability, Peer, Producer};

pub struct Beanstalkd {
    child: Child,
    port: u16,
}

impl Peer for Beanstalkd {
    type Producer = Publisher;
    type Consumer = Receiver;

    async fn start(durability: Durability, dir: &Path) -> Result<Self> {
        let port = free_port()?;
        let sync_ms = match durability {
            Durability::Default => "50",
            Durability::Strict => "0",
        };
        let mut command = Command::new("beanstalkd");
        command.args(["-l", "127.0.0.1", "-p", &port.to_string(), "-f", sync_ms, "-b"]).arg(dir);
        let child = Child::start(command, dir, port).await?;
        Ok(Self { child, port })
    }

    fn pids(&self) -> Vec<u32> {
        vec![self.child.pid]
    }

    async fn producer(&self) -> Result<Publisher> {
        Ok(Publisher { connection: Connection::connect(self.port).await? })
    }

    async fn consumer(&self, _prefetch: u32) -> Result<Receiver> {
        Ok(Receiver { connection: Connection::connect(self.port).await? })
    }

    async fn stop(self) -> Result<()> {
        self.child.stop().await
    }
}

/// A pipelined connection. Replies arrive in request order.
struct Connection {
    write: OwnedWriteHalf,
    reply_senders: mpsc::UnboundedSender<oneshot::Sender<Result<Reply>>>,
}

struct Reply {
    words: Vec<String>,
    body: Vec<u8>,
}

impl Connection {
    async fn connect(port: u16) -> Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.set_nodelay(true)?;
        let (read, write) = stream.into_split();
        let (reply_senders, mut waiting) = mpsc::unbounded_channel::<oneshot::Sender<_>>();
        tokio::spawn(async move {
            let mut read = BufReader::new(read);
            while let Some(sender) = waiting.recv().await {
                let reply = reply(&mut read).await;
                // The caller may have stopped waiting.
                let _ = sender.send(reply);
            }
        });
        Ok(Self { write, reply_senders })
    }

    async fn request(&mut self, command: &[u8]) -> Result<oneshot::Receiver<Result<Reply>>> {
        let (sender, receiver) = oneshot::channel();
        self.reply_senders.send(sender).ok().context("the connection has ended")?;
        self.write.write_all(command).await?;
        Ok(receiver)
    }

    async fn request_expecting(&mut self, command: &[u8], word: &'static str) -> Result<Answer> {
        let receiver = self.request(command).await?;
        Ok(Box::pin(async move {
            let reply = receiver.await??;
            ensure!(
                reply.words.first().is_some_and(|w| w == word),
                "unexpected reply {:?}",
                reply.words
            );
            Ok(())
        }))
    }
}

async fn reply(read: &mut BufReader<OwnedReadHalf>) -> Result<Reply> {
    let mut line = String::new();
    ensure!(read.read_line(&mut line).await? > 0, "the server closed the connection");
    let words: Vec<String> = line.split_ascii_whitespace().map(str::to_owned).collect();
    let mut body = Vec::new();
    if words.first().is_some_and(|word| word == "RESERVED") {
        let bytes: usize = words.get(2).context("the RESERVED reply has no size")?.parse()?;
        body.resize(bytes + 2, 0);
        read.read_exact(&mut body).await?;
        body.truncate(bytes);
    }
    Ok(Reply { words, body })
}

pub struct Publisher {
    connection: Connection,
}

impl Producer for Publisher {
    async fn send(&mut self, payload: Bytes) -> Result<Answer> {
        let mut command = format!("put 0 0 {RUN_SECONDS} {}\r\n", payload.len()).into_bytes();
        command.extend_from_slice(&payload);
        command.extend_from_slice(b"\r\n");
        self.connection.request_expecting(&command, "INSERTED").await
    }
}

/// Reserves and deletes jobs on one connection, because a job belongs to the connection that reserved it.
pub struct Receiver {
    connection: Connection,
}

pub struct Job {
    id: String,
    body: Vec<u8>,
}

impl Consumer for Receiver {
    type Delivery = Job;

    async fn next(&mut self) -> Result<Job> {
        let reply = self.connection.request(b"reserve\r\n").await?.await??;
        match reply.words.as_slice() {
            [word, id, ..] if word == "RESERVED" => Ok(Job { id: id.clone(), body: reply.body }),
            other => bail!("unexpected reply {other:?}"),
        }
    }

    fn payload(delivery: &Job) -> &[u8] {
        &delivery.body
    }

    async fn ack(&mut self, delivery: Job) -> Result<Answer> {
        let command = format!("delete {}\r\n", delivery.id);
        self.connection.request_expecting(command.as_bytes(), "DELETED").await
    }

    /// Truncates `wait` to whole seconds, which is all that beanstalkd supports.
    async fn retry(&mut self, delivery: Job, wait: Duration) -> Result<Option<Answer>> {
        let command = format!("release {} 0 {}\r\n", delivery.id, wait.as_secs());
        self.connection.request_expecting(command.as_bytes(), "RELEASED").await.map(Some)
    }
}

const RUN_SECONDS: u32 = 300;
