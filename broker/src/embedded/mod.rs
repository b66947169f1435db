//! An in-process broker for tests, with a temporary data directory and real QUIC on a free loopback port.
//!
//! This is the only module of the broker that uses the client crate.

mod drain;
mod manual_clock;

use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use millpond_client::internal::on_runtime;
use millpond_client::{Client, ClientBuilder};
use millpond_protocol::Timestamp;
use tempfile::TempDir;
use tokio::runtime::{Handle, RuntimeFlavor};

pub use self::drain::DrainError;
pub use self::manual_clock::ClockError;
use crate::config::{Config, ConfigError};
use crate::server::{Broker, BrokerBuilder, BrokerError};
use crate::start_error::StartError;

const PORT_WAIT: Duration = Duration::from_secs(10);
const PORT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// An in-process broker for tests. Its temporary data directory is deleted when it is shut down or dropped.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let broker = millpond_broker::EmbeddedBroker::start().await?;
/// let client = broker.client().await?;
/// client.ensure_topic("orders", Default::default()).await?;
/// client.close().await?;
/// broker.shutdown().await?;
/// # Ok(())
/// # }
/// ```
pub struct EmbeddedBroker {
    directory: TempDir,
    /// The settings for a restart.
    builder: Box<BrokerBuilder>,
    broker: Broker,
    /// The runtime on which the broker serves its connections.
    runtime: Handle,
    /// The time to which a manual clock has been advanced.
    manual_time: Option<parking_lot::Mutex<Timestamp>>,
}

impl EmbeddedBroker {
    /// Starts a broker on a free loopback port, without the HTTP listener.
    ///
    /// # Errors
    /// The same as [`Broker::start`].
    pub async fn start() -> Result<Self, StartError> {
        Self::start_with(|_| {}).await
    }

    /// Like [`start`](Self::start), but lets `change` edit the configuration. The data directory and the listen address
    /// are already set when `change` runs.
    ///
    /// # Errors
    /// The same as [`Broker::start`].
    pub async fn start_with(change: impl FnOnce(&mut Config)) -> Result<Self, StartError> {
        Self::launch(change, None).await
    }

    /// Like [`start_with`](Self::start_with), but lets `change` edit every setting, including those that [`Config`]
    /// cannot hold.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), millpond_broker::StartError> {
    /// let broker = millpond_broker::EmbeddedBroker::start_with_builder(|mut builder| {
    ///     builder.push_mut().allow = vec!["http://127.0.0.1:9000".to_owned()];
    ///     Ok(builder)
    /// })
    /// .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The same as [`Broker::start`], and the error of `change`.
    pub async fn start_with_builder(
        change: impl FnOnce(BrokerBuilder) -> Result<BrokerBuilder, ConfigError>,
    ) -> Result<Self, StartError> {
        let directory =
            TempDir::new().map_err(|e| StartError::io("make", &std::env::temp_dir(), e))?;
        let mut config =
            Config { listen: ([127, 0, 0, 1], 0).into(), http: None, ..Config::default() };
        config.data = directory.path().join("data");
        config.log.segment_bytes = 16 << 20;
        config.disk.reserve_bytes = 16 << 20;
        Self::open(directory, Box::new(change(Broker::builder(config))?)).await
    }

    async fn launch(
        change: impl FnOnce(&mut Config),
        manual_time: Option<Timestamp>,
    ) -> Result<Self, StartError> {
        Self::start_with_builder(move |mut builder| {
            change(builder.config_mut());
            builder.manual_time = manual_time;
            Ok(builder)
        })
        .await
    }

    async fn open(directory: TempDir, builder: Box<BrokerBuilder>) -> Result<Self, StartError> {
        let broker = Box::pin(BrokerBuilder::clone(&builder).start()).await?;
        Ok(Self {
            directory,
            manual_time: builder.manual_time.map(parking_lot::Mutex::new),
            builder,
            broker,
            runtime: Handle::current(),
        })
    }

    /// Connects a new client to this broker. The client reconnects by itself after a [`restart`](Self::restart).
    ///
    /// # Errors
    /// The same as [`ClientBuilder::connect`]. If the broker requires a token, use
    /// [`client_builder`](Self::client_builder) to set one.
    pub async fn client(&self) -> Result<Client, millpond_client::Error> {
        self.client_builder()?.connect(&self.url()).await
    }

    /// Returns a client builder that trusts this broker. Connect it to [`url`](Self::url).
    ///
    /// # Errors
    /// `Error::Tls` if the broker's CA certificate cannot be read.
    pub fn client_builder(&self) -> Result<ClientBuilder, millpond_client::Error> {
        let pem = self.ca_pem().map_err(|error| {
            let text = format!("cannot read the embedded broker's CA certificate: {error}");
            millpond_client::Error::Tls(text)
        })?;
        let builder = Client::builder().ca_pem(pem);
        // Only such a runtime can pause its clock, and both ends of a connection must follow the same one.
        Ok(match self.runtime.runtime_flavor() {
            RuntimeFlavor::CurrentThread => on_runtime(builder, self.runtime.clone()),
            _ => builder,
        })
    }

    /// Returns the running broker.
    #[must_use]
    pub fn broker(&self) -> &Broker {
        &self.broker
    }

    /// Returns the address that clients connect to, as `millpond://HOST:PORT`.
    #[must_use]
    pub fn url(&self) -> String {
        self.broker.url()
    }

    /// Returns the CA certificate that clients must trust, as PEM.
    ///
    /// # Errors
    /// Fails if the certificate file in the data directory cannot be read.
    pub fn ca_pem(&self) -> std::io::Result<Vec<u8>> {
        self.broker.ca_pem()
    }

    /// Shuts the broker down gracefully and starts it again with the same data directory, addresses and manual clock.
    ///
    /// # Errors
    /// The same as [`Broker::start`]. A failed shutdown is only logged.
    pub async fn restart(self) -> Result<Self, StartError> {
        let Self { directory, mut builder, broker, manual_time, .. } = self;
        let listen = broker.listen_addr();
        builder.manual_time = manual_time.map(parking_lot::Mutex::into_inner);
        builder.config_mut().listen = listen;
        builder.api_mut().listen = broker.api_addr();
        if let Err(error) = broker.shutdown().await {
            tracing::warn!(%error, "the embedded broker did not stop cleanly");
        }
        wait_until_free(listen).await;
        Self::open(directory, builder).await
    }

    /// Shuts the broker down gracefully and deletes its data directory.
    ///
    /// # Errors
    /// The same as [`Broker::shutdown`].
    pub async fn shutdown(self) -> Result<(), BrokerError> {
        self.broker.shutdown().await
    }
}

/// Waits for the socket of a stopped broker to close. A shutdown waits only briefly for the connections that still share it,
/// and a child process that another thread is starting has a copy of it for a moment.
async fn wait_until_free(address: SocketAddr) {
    let deadline = Instant::now() + PORT_WAIT;
    while UdpSocket::bind(address).is_err() && Instant::now() < deadline {
        tokio::time::sleep(PORT_POLL_INTERVAL).await;
    }
}
