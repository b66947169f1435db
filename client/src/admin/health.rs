//! Checks the health of a broker or cluster, and probes single addresses for `millpond doctor`.

use std::time::Duration;

use millpond_protocol::call::{
    AlertsTested, CheckHealth, HealthReport, ListProblems, LogSpace, Members, ProblemList,
    ShowLogSpace, TestAlerts,
};

use crate::client::{Client, ClientBuilder};
use crate::connection::{Contact, Dialer, Target};
use crate::error::Error;
use crate::transport::address::Address;

/// The outcome of one connection attempt to one address.
#[derive(Debug)]
#[non_exhaustive]
pub struct Probe {
    /// The address in its normal form.
    pub address: String,
    /// The round-trip time, if the handshake was completed.
    pub round_trip: Option<Duration>,
    /// The members that the broker named. Empty for a single broker, and if the token was not accepted.
    pub members: Members,
    /// Why the broker did not welcome the client. A follower refuses with `Recovering`.
    pub error: Option<Error>,
}

/// # Health and disk space
impl Client {
    /// Returns the problems of the broker, or of all members of its cluster, each with its remedy.
    ///
    /// # Errors
    /// `Rejected` if the token lacks the scope `read:*`.
    pub async fn check_health(&self) -> Result<HealthReport, Error> {
        self.call(&CheckHealth {}).await
    }

    /// Returns the problems of the subscriptions that the token may see, and of their tasks.
    ///
    /// # Errors
    /// As [`request`](Self::request).
    pub async fn problems(&self) -> Result<ProblemList, Error> {
        self.call(&ListProblems {}).await
    }

    /// Has the broker post a test to its alert webhook and send a heartbeat. The reply says whether each has arrived.
    ///
    /// # Errors
    /// `Rejected` if the token lacks the scope `admin:*`.
    pub async fn test_alerts(&self) -> Result<AlertsTested, Error> {
        self.call(&TestAlerts {}).await
    }

    /// Returns what holds the disk space of the broker's log.
    ///
    /// # Errors
    /// As [`request`](Self::request).
    pub async fn log_space(&self) -> Result<LogSpace, Error> {
        self.call(&ShowLogSpace {}).await
    }
}

/// Dials each address in `url` once and concurrently, without following redirects.
///
/// # Errors
/// Fails if the URL is invalid, or the certificates or the token cannot be read.
pub async fn probe_addresses(builder: &ClientBuilder, url: &str) -> Result<Vec<Probe>, Error> {
    let addresses = Address::parse_list(url)?;
    let dialer = Dialer::new(builder.dial_settings()).await?;
    let probes = addresses.into_iter().map(|address| probe(&dialer, address));
    Ok(futures_util::future::join_all(probes).await)
}

async fn probe(dialer: &Dialer, address: Address) -> Probe {
    let limit = dialer.connect_timeout();
    let target = Target::new(address, limit);
    let contact = Contact::default();
    let dialled = Box::pin(dialer.dial(&target, limit, &contact)).await;
    let closed = dialled.map(|(link, _)| link.connection.close(0u32.into(), b""));
    Probe {
        address: target.address.to_string(),
        round_trip: contact.round_trip(),
        members: contact.take_members().unwrap_or_default(),
        error: closed.err(),
    }
}
