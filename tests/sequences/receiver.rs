//! A receiver of webhooks on loopback. It passes each request to the sequence of its topic, which chooses the response.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};

/// The server that the sequences of one broker share.
pub struct Receiver {
    pub origin: String,
    topics: Mutex<BTreeMap<String, mpsc::UnboundedSender<Call>>>,
}

/// A request that waits for its response.
pub struct Call {
    pub offset: u64,
    pub payload: String,
    response: oneshot::Sender<(u32, String)>,
}

impl Receiver {
    /// Starts a receiver, which runs until the test ends.
    pub async fn start() -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let receiver = Arc::new(Self {
            origin: format!("http://{}", listener.local_addr().unwrap()),
            topics: Mutex::default(),
        });
        let shared = receiver.clone();
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                tokio::spawn(shared.clone().serve(BufReader::new(stream)));
            }
        });
        receiver
    }

    /// Returns the requests for a topic. The subscription's concurrency bounds their number.
    pub fn calls_of(&self, topic: &str) -> mpsc::UnboundedReceiver<Call> {
        let (sender, calls) = mpsc::unbounded_channel();
        self.topics.lock().unwrap().insert(topic.to_owned(), sender);
        calls
    }

    /// Serves a connection until it closes.
    async fn serve(self: Arc<Self>, mut stream: BufReader<TcpStream>) -> Result<()> {
        loop {
            let mut headers = BTreeMap::new();
            let mut line = String::new();
            while stream.read_line(&mut line).await? > "\r\n".len() {
                let header = line.trim_end().split_once(": ");
                headers.extend(header.map(|(name, value)| (name.to_owned(), value.to_owned())));
                line.clear();
            }
            let header = |name: &str| headers.get(name).context("a header is missing");
            let mut body = vec![0; header("content-length")?.parse()?];
            stream.read_exact(&mut body).await?;
            let (response, chosen) = oneshot::channel();
            let call = Call {
                offset: header("millpond-offset")?.parse()?,
                payload: String::from_utf8(body)?,
                response,
            };
            let scenario = self.topics.lock().unwrap()[header("millpond-topic")?].clone();
            scenario.send(call).ok().context("the sequence has ended")?;
            let (status, body) = chosen.await?;
            let length = body.len();
            let text = format!("HTTP/1.1 {status} \r\nContent-Length: {length}\r\n\r\n{body}");
            stream.write_all(text.as_bytes()).await?;
        }
    }
}

impl Call {
    /// Sends the response, unless the broker has closed the connection.
    pub fn respond(self, status: u32, body: String) {
        let _ = self.response.send((status, body));
    }
}
