//! The sending end of a copy.

use std::io;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use millpond_wal::Export;
use millpond_wal::storage::{DirStorage, read_exact_at};
use quinn::{RecvStream, SendStream};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::pace::{Rate, Window};
use super::{Activity, CHUNK_BYTES, next_reply, staged, unless_stalled};
use crate::cluster::peer::messages::{CopyHeader, CopyOffer, CopyStep, Reply};
use crate::status::copy_state::CopyState;

/// The unit of pacing.
const PIECE_BYTES: usize = 16 << 10;

/// The open files of a copy. Their space cannot be reclaimed while this exists.
pub struct Source<'a> {
    export: Arc<Export<DirStorage>>,
    rate: &'a Rate,
}

impl<'a> Source<'a> {
    pub fn new(export: Export<DirStorage>, rate: &'a Rate) -> Self {
        Self { export: Arc::new(export), rate }
    }

    /// Adds the files' fingerprints to their header.
    pub async fn offer(&self, header: CopyHeader, activity: Activity) -> io::Result<CopyOffer> {
        let export = self.export.clone();
        let fingerprints = spawn_blocking(move || {
            let files = export.files.iter().inspect(|_| activity.note());
            files
                .map(|(file, bytes)| staged::fingerprint(file, *bytes))
                .collect::<io::Result<Vec<_>>>()
        });
        Ok(CopyOffer { header, fingerprints: fingerprints.await?? })
    }

    /// Returns the size of the files.
    pub fn bytes(&self) -> u64 {
        self.export.files.iter().map(|(_, bytes)| bytes).sum()
    }

    /// Sends what the receiver of the offer wants. Returns `None` once all of it has arrived, or the reply with which the
    /// receiver has ended the exchange earlier.
    pub async fn send_wanted(
        self,
        send: &mut SendStream,
        recv: &mut RecvStream,
        report: impl Fn(CopyState) + Send + Sync,
    ) -> io::Result<Option<Reply>> {
        let starts = match next_reply(recv).await? {
            Reply::Copying(CopyStep::Wanted(starts)) => starts,
            reply => return Ok(Some(reply)),
        };
        let lengths: Vec<_> = self.export.files.iter().map(|&(_, bytes)| bytes).collect();
        let is_within = starts.iter().zip(&lengths).all(|(start, end)| start <= end);
        if starts.len() != lengths.len() || !is_within {
            return Err(io::Error::other("the receiver wants bytes that the copy does not have"));
        }
        let (kept_bytes, total_bytes): (u64, u64) = (starts.iter().sum(), lengths.iter().sum());
        let window = watch::Sender::new(Window::default());
        let mut reading = pin!(async {
            let mut received_bytes = kept_bytes;
            loop {
                report(CopyState::Receiving { received_bytes, total_bytes });
                if received_bytes >= total_bytes {
                    return io::Result::Ok(None);
                }
                let arrived = match next_reply(recv).await? {
                    Reply::Copying(CopyStep::Received(arrived)) => arrived,
                    reply => return Ok(Some(reply)),
                };
                window.send_modify(|window| window.on_received(arrived, Instant::now()));
                received_bytes = kept_bytes.saturating_add(arrived);
            }
        });
        tokio::select! {
            reply = &mut reading => reply,
            written = self.write_files(send, &starts, &window) => match written {
                Err(error) if error.kind() != io::ErrorKind::ConnectionReset => Err(error),
                // If the receiver has stopped reading, its reply says why.
                _ => reading.await,
            },
        }
    }

    async fn write_files(
        &self,
        send: &mut SendStream,
        starts: &[u64],
        window: &watch::Sender<Window>,
    ) -> io::Result<()> {
        for (number, &start) in starts.iter().enumerate() {
            let bytes = self.export.files[number].1;
            for position in (start..bytes).step_by(CHUNK_BYTES as usize) {
                let export = self.export.clone();
                let chunk = spawn_blocking(move || {
                    let mut chunk = vec![0; (bytes - position).min(CHUNK_BYTES) as usize];
                    read_exact_at(&export.files[number].0, position, &mut chunk)
                        .map(|()| Bytes::from(chunk))
                });
                self.write_chunk(send, chunk.await??, window).await?;
            }
        }
        Ok(())
    }

    async fn write_chunk(
        &self,
        send: &mut SendStream,
        mut chunk: Bytes,
        window: &watch::Sender<Window>,
    ) -> io::Result<()> {
        while !chunk.is_empty() {
            let piece = chunk.split_to(chunk.len().min(PIECE_BYTES));
            let bytes = piece.len() as u64;
            self.rate.take(bytes).await;
            let _ = window.subscribe().wait_for(Window::has_room).await;
            window.send_modify(|window| window.on_sent(bytes, Instant::now()));
            unless_stalled(send.write_chunk(piece)).await?;
        }
        Ok(())
    }
}
