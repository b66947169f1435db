//! A small HTTP/1.1 client with a pool of connections, which the sequences of one broker share.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::PATIENCE;

/// Enough requests at once to share each sync, and few enough for the usual limit on open files.
const CONNECTIONS_MAX: usize = 64;
/// Well below the broker's idle timeout.
const IDLE_MAX: Duration = Duration::from_secs(5);

pub struct Pool {
    address: SocketAddr,
    /// Each with the time of its last use.
    idle: Mutex<Vec<(TcpStream, Instant)>>,
    slots: Semaphore,
}

pub struct Response {
    pub status: u16,
    pub body: String,
    /// The query string of the next page, from the `Link` header.
    pub next_page: Option<String>,
}

impl Pool {
    pub fn new(address: SocketAddr) -> Self {
        Self { address, idle: Mutex::default(), slots: Semaphore::new(CONNECTIONS_MAX) }
    }

    /// Sends one request. `headers` are whole lines, and a null body is left out.
    pub async fn send(
        &self,
        method: &str,
        path: &str,
        headers: &str,
        body: &Value,
    ) -> Result<Response> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let host = self.address;
        let length = body.len();
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: {host}\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
        );
        let _slot = self.slots.acquire().await?;
        let idle = self.idle.lock().unwrap().pop();
        let mut stream = match idle {
            Some((stream, since)) if since.elapsed() < IDLE_MAX => stream,
            _ => TcpStream::connect(self.address).await?,
        };
        stream.write_all(request.as_bytes()).await?;
        let read = timeout(PATIENCE, read_response(&mut stream)).await;
        let response = read.with_context(|| format!("no response to {method} {path}"))??;
        // The broker may close the connection after a refusal.
        if response.is_success() {
            self.idle.lock().unwrap().push((stream, Instant::now()));
        }
        Ok(response)
    }

    /// Closes the idle connections, which would not outlast a restart.
    pub fn disconnect(&self) {
        self.idle.lock().unwrap().clear();
    }
}

impl Response {
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// Returns whether the refusal tells the user to try again later.
    pub fn says_try_later(&self) -> bool {
        matches!(self.status, 429 | 503)
            || (!self.is_success() && self.body.contains("RequestThrottled"))
    }

    pub fn expect_success(&self) -> Result<()> {
        ensure!(self.is_success(), "a valid request is refused: {} {}", self.status, self.body);
        Ok(())
    }

    /// Decodes the body of a successful response.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        self.expect_success()?;
        serde_json::from_str(&self.body)
            .with_context(|| format!("unexpected response: {}", self.body))
    }
}

async fn read_response(stream: &mut TcpStream) -> Result<Response> {
    let mut bytes = Vec::with_capacity(16 << 10);
    let (head, body_start) = loop {
        ensure!(stream.read_buf(&mut bytes).await? > 0, "the broker closed the connection");
        if let Some(end) = bytes.windows(4).position(|window| window == b"\r\n\r\n") {
            break (String::from_utf8(bytes[..end].to_vec())?, end + 4);
        }
    };
    let mut length = None;
    let mut next_page = None;
    for (name, value) in head.lines().filter_map(|line| line.split_once(": ")) {
        match name {
            "content-length" => length = Some(value.parse::<usize>()?),
            "link" => next_page = value.split(['<', '>']).nth(1).map(str::to_owned),
            _ => {}
        }
    }
    let end = body_start + length.with_context(|| format!("no content length in {head}"))?;
    while bytes.len() < end {
        ensure!(stream.read_buf(&mut bytes).await? > 0, "the broker closed the connection");
    }
    Ok(Response {
        status: head.split(' ').nth(1).context("no status")?.parse()?,
        body: String::from_utf8(bytes.split_off(body_start))?,
        next_page,
    })
}
