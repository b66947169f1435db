//! Starts a fresh broker for a measurement and connects clients to it.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use millpond_client::{Client, ClientBuilder};
use tokio::time::timeout;

use crate::harness::child::{Child, Role};
use crate::harness::sample::Sample;
use crate::harness::settings::Settings;

/// A running broker and the settings for measuring it.
pub struct Bench<'a> {
    pub settings: &'a Settings,
    pub role: Role,
    mtu: u16,
    pub broker: Child,
}

impl Bench<'_> {
    /// Opens a new connection to the broker.
    pub async fn connect(&self, name: &str) -> Result<Client> {
        self.connect_to(self.broker.listen.address, name).await
    }

    /// Connects to the broker through another address, such as a relay's.
    pub async fn connect_to(&self, address: SocketAddr, name: &str) -> Result<Client> {
        Ok(self.client(name).connect(&address.to_string()).await?)
    }

    /// Returns the settings of a client that trusts the broker.
    pub fn client(&self, name: &str) -> ClientBuilder {
        Client::builder().ca_file(&self.broker.listen.ca).name(name).max_mtu(self.mtu)
    }

    /// Returns the broker's process ID, in the form that a meter takes.
    pub fn server(&self) -> Option<u32> {
        Some(self.broker.pid)
    }
}

/// Starts a broker in an empty temporary directory, calls `run` with a timeout, then stops the broker and removes the
/// directory.
pub async fn with_fresh_broker<T>(
    settings: &Settings,
    role: Role,
    mtu: u16,
    run: impl AsyncFnOnce(&mut Bench<'_>) -> Result<T>,
) -> Result<T> {
    let limit = settings.timing.total() * 3 + settings.scale.slack;
    with_fresh_broker_within(limit, settings, role, mtu, run).await
}

/// Like [`with_fresh_broker`], with the given timeout.
pub async fn with_fresh_broker_within<T>(
    limit: Duration,
    settings: &Settings,
    role: Role,
    mtu: u16,
    run: impl AsyncFnOnce(&mut Bench<'_>) -> Result<T>,
) -> Result<T> {
    let dir = tempfile::Builder::new()
        .prefix("broker-")
        .tempdir_in(settings.dir())
        .context("cannot create a data directory for the broker")?;
    let broker = Child::start_with(settings.broker.as_deref(), role, dir.path(), mtu).await?;
    broker.wait_until_quiet().await?;
    let mut bench = Bench { settings, role, mtu, broker };
    let measured = timeout(limit, run(&mut bench)).await;
    let stopped = bench.broker.stop().await;
    let sample =
        measured.with_context(|| format!("the measurement did not finish within {limit:?}"))??;
    stopped.context("the broker did not shut down cleanly")?;
    Ok(sample)
}

/// Starts a second, empty broker and calls `compare` with it, so that a filled broker has a reference.
pub async fn with_empty_broker(
    bench: &Bench<'_>,
    compare: impl AsyncFnOnce(&Bench<'_>) -> Result<Sample>,
) -> Result<Sample> {
    // Keep the background writes caused by filling the first broker out of the measurement.
    bench.broker.wait_until_quiet().await?;
    let settings = bench.settings;
    with_fresh_broker(settings, bench.role, settings.mtu, async |empty| compare(empty).await).await
}
