//! Tunnels: byte streams between two members, through which a follower forwards API requests to the leader.
//!
//! They have a connection of their own, so they share no flow-control window or stream limit with Raft.

use std::io;

use openraft::async_runtime::watch::WatchReceiver;
use quinn::{Connection, RecvStream, SendStream};
use tokio::sync::{Mutex, mpsc};

use super::peer::messages::Request;
use super::peer::transport::{self, Lane};
use super::raft::{Context, Raft};
use crate::service::cluster::Tunnel;

/// The number of incoming tunnels that wait for the API. Further ones wait in their own tasks.
const WAITING_MAX: usize = 256;

/// The tunnels that other members have opened and the API has not taken yet.
pub struct Incoming {
    sender: mpsc::Sender<Tunnel>,
    receiver: Mutex<mpsc::Receiver<Tunnel>>,
}

impl Incoming {
    pub fn new() -> Self {
        let (sender, receiver) = mpsc::channel(WAITING_MAX);
        let receiver = Mutex::new(receiver);
        Self { sender, receiver }
    }

    /// Passes on a stream that began with `Request::Tunnel`.
    pub async fn offer(&self, connection: &Connection, send: SendStream, recv: RecvStream) {
        transport::admit_tunnels(connection);
        let tunnel = Box::new(tokio::io::join(recv, send));
        let _ = self.sender.send(tunnel).await;
    }

    pub async fn accept(&self) -> Option<Tunnel> {
        self.receiver.lock().await.recv().await
    }
}

/// Opens a tunnel to the member that clients know as `address`.
pub async fn open(raft: &Raft, context: &Context, address: &str) -> io::Result<Tunnel> {
    let member = {
        let metrics = raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let mut members = metrics.membership_config.nodes();
        let found = members.find(|(_, at)| at.client == address);
        found.map(|(&id, at)| (id, at.peer.clone()))
    };
    let (id, peer) = member.ok_or(io::ErrorKind::NotFound)?;
    let (mut send, recv) = context.transport.open(id, &peer, Lane::Api).await?;
    transport::write_message(&mut send, &Request::Tunnel, &[]).await?;
    Ok(Box::new(tokio::io::join(recv, send)))
}
