//! The consumer side of the baseline program. Each durable message is forwarded over a second connection, and the
//! consumer acks it.
//!
//! The server discards the acks, whereas a broker makes them durable and responds.

use anyhow::Result;
use bytes::Bytes;
use quinn::{RecvStream, SendStream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;

use crate::baselines::stream::{READY, discard};

/// Sends one message for each that becomes durable, until the consumer disconnects.
pub async fn deliver(
    mut durable: watch::Receiver<u64>,
    send: &mut SendStream,
    receive: &mut RecvStream,
) -> Result<()> {
    let message = Bytes::from(vec![0x5a; receive.read_u32_le().await? as usize]);
    send.write_all(&READY).await?;
    let delivering = async {
        let mut delivered = 0;
        loop {
            durable.wait_for(|messages| *messages > delivered).await?;
            send.write_chunk(message.clone()).await?;
            delivered += 1;
        }
    };
    tokio::select! {
        failed = delivering => failed,
        ended = discard(receive) => ended,
    }
}

/// The client end of a consume stream.
pub struct RawConsumer {
    send: SendStream,
    receive: RecvStream,
    message: Vec<u8>,
}

impl RawConsumer {
    /// Sends the message size and waits until the sink is ready. The caller has already sent the stream type.
    pub async fn open(
        mut send: SendStream,
        mut receive: RecvStream,
        message_bytes: usize,
    ) -> Result<Self> {
        send.write_u32_le(u32::try_from(message_bytes)?).await?;
        receive.read_exact(&mut [0; READY.len()]).await?;
        Ok(Self { send, receive, message: vec![0; message_bytes] })
    }

    /// Waits for the next message.
    pub async fn next(&mut self) -> Result<()> {
        Ok(self.receive.read_exact(&mut self.message).await?)
    }

    pub async fn ack(&mut self, nth: u64) -> Result<()> {
        Ok(self.send.write_u64_le(nth).await?)
    }
}
