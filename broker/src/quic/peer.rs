//! The facts about a client that all streams of its connection share.

use std::sync::Arc;

use quinn::Connection;

use super::transport::Windows;
use crate::resources::memory::SessionReservation;
use crate::service::access::auth::Caller;
use crate::status::cluster_state::Serving;

/// An authenticated client and its connection.
#[derive(Clone)]
pub struct Peer {
    pub client_name: String,
    pub caller: Caller,
    /// The period of serving in which the client connected. The connection ends with it.
    pub serving: Serving,
    pub windows: Arc<Windows>,
    pub connection: Connection,
    /// The memory reserved for the connection, released when the last clone is dropped.
    pub _reservation: Arc<SessionReservation>,
}
