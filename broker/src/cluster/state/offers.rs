//! Passes the leader's offer of a copy from its connection to the task in `repair/install.rs`.

use std::time::Duration;

use parking_lot::Mutex;
use quinn::{RecvStream, SendStream};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::cluster::peer::messages::CopyOffer;
use crate::shard::member::Vote;

/// The offer that waits for the task. A newer one replaces it.
#[derive(Default)]
pub struct Offers {
    waiting: Mutex<Option<Offered>>,
    arrived: Notify,
}

pub struct Offered {
    pub vote: Vote,
    pub offer: CopyOffer,
    pub send: SendStream,
    pub recv: RecvStream,
}

impl Offers {
    /// Passes a leader's offer and its streams to the task.
    pub fn submit(&self, vote: Vote, offer: CopyOffer, send: SendStream, recv: RecvStream) {
        *self.waiting.lock() = Some(Offered { vote, offer, send, recv });
        self.arrived.notify_one();
    }

    /// Takes the next offer, if one arrives within `limit`.
    pub async fn take(&self, limit: Duration) -> Option<Offered> {
        let _ = timeout(limit, self.arrived.notified()).await;
        self.waiting.lock().take()
    }
}
