//! Starts a sink process, and wraps traffic to it as a [`Load`] that can be interleaved with a broker's.

use std::time::Instant;

use anyhow::Result;
use tempfile::TempDir;

use crate::baselines::quic::{AckMode, ECHO_BYTES, RawClient, ReadStream, WindowStream};
use crate::harness::child::{Child, Role};
use crate::harness::driver::Load;
use crate::harness::sample::Meter;
use crate::harness::settings::Settings;

/// The traffic that a baseline exchanges with its sink.
#[derive(Copy, Clone)]
pub enum Traffic {
    /// Bytes to the sink. One operation is 1 KiB, so that the rate is comparable with message rates.
    Bulk,
    /// Bytes from the sink's disk, also counted in KiB.
    Read,
    /// One small round trip at a time.
    Echo,
    /// Pipelined messages: when they are acked, their size in bytes, and the number in flight.
    Window(AckMode, usize, u64),
}

impl Traffic {
    pub fn operation_bytes(self) -> usize {
        match self {
            Self::Bulk | Self::Read => KIB,
            Self::Echo => ECHO_BYTES,
            Self::Window(_, message_bytes, _) => message_bytes,
        }
    }
}

/// A child process that runs only quinn and possibly a file, in its own temporary directory.
pub struct Sink {
    pub child: Child,
    role: Role,
    mtu: u16,
    ca: Vec<u8>,
    _dir: TempDir,
}

impl Sink {
    pub async fn start(settings: &Settings, role: Role, mtu: u16) -> Result<Self> {
        let dir = tempfile::tempdir_in(settings.dir())?;
        let child = Child::start(role, dir.path(), mtu).await?;
        Ok(Self { ca: std::fs::read(&child.listen.ca)?, child, role, mtu, _dir: dir })
    }

    pub async fn connect(&self) -> Result<RawClient> {
        let address = self.child.listen.address;
        RawClient::connect(self.role, address, &self.ca, self.mtu).await
    }

    pub async fn stop(self) -> Result<()> {
        self.child.stop().await
    }
}

/// A load on a sink, with its own connection.
pub struct RawLoad {
    client: RawClient,
    stream: Stream,
}

enum Stream {
    /// Opens a new stream for each call of `work`.
    Bulk,
    /// Opens a new stream for each call of `work`.
    Echo,
    Read(ReadStream),
    Window(WindowStream),
}

impl RawLoad {
    pub async fn open(sink: &Sink, traffic: Traffic) -> Result<Self> {
        let client = sink.connect().await?;
        let stream = match traffic {
            Traffic::Bulk => Stream::Bulk,
            Traffic::Echo => Stream::Echo,
            Traffic::Read => Stream::Read(client.open_read().await?),
            Traffic::Window(ack_mode, message_bytes, window) => {
                Stream::Window(client.open_window(ack_mode, message_bytes, window).await?)
            }
        };
        Ok(Self { client, stream })
    }
}

impl Load for RawLoad {
    async fn work(
        &mut self,
        end: Instant,
        messages_max: u64,
        meter: Option<&mut Meter>,
    ) -> Result<()> {
        let bytes_max = messages_max * KIB as u64;
        let bytes = match &mut self.stream {
            Stream::Bulk => self.client.bulk(end, bytes_max).await?,
            Stream::Read(reading) => reading.run(end, bytes_max).await?,
            Stream::Echo => return self.client.round_trips(end, meter).await,
            Stream::Window(window) => return window.run(end, messages_max, meter).await,
        };
        if let Some(meter) = meter {
            meter.count(bytes / KIB as u64);
        }
        Ok(())
    }

    async fn end_turn(&mut self) -> Result<()> {
        match &mut self.stream {
            Stream::Window(window) => window.drain().await,
            // A read stream stalls on its QUIC window during the next load's lead-in.
            Stream::Bulk | Stream::Echo | Stream::Read(_) => Ok(()),
        }
    }

    async fn close(self) -> Result<()> {
        self.client.close().await;
        Ok(())
    }
}

const KIB: usize = 1_024;
