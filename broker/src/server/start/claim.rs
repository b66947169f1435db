//! The first stage of a start: it takes everything that another process could hold, so that a conflict is reported
//! before the log is replayed.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Instant;

use tokio::task::JoinSet;

use super::Base;
use crate::cluster::ClusterSecret;
use crate::config::{Config, ConfigError, shared_settings};
use crate::data_dir::{Store, first_token, open_storage};
use crate::health::Health;
use crate::host::clock::{Clock, SystemClock};
use crate::observe::trace::Receiver;
use crate::outbound::push::Origins;
use crate::quic::{identity, transport};
use crate::resources::memory::allocator;
use crate::server::BrokerBuilder;
use crate::server::api::StartingApi;
use crate::service::monitoring::alerts::{Alerts, Receivers};
use crate::start_error::{Listener, StartError};
use crate::{backup, http};

/// A broker that has its data directory and its ports.
pub(super) struct Claimed {
    pub base: Base,
    pub storage: Store,
    /// Whether the data directory has never served a client.
    pub is_new: bool,
    pub clock: SystemClock,
    pub started_at: Instant,
    pub table_bytes: u64,
    pub join_token: Option<String>,
    pub cluster_secret: Option<ClusterSecret>,
    pub trace_receiver: Option<Receiver>,
}

/// The contents of the files that the settings name.
pub(in crate::server) struct Files {
    cluster_secret: Option<ClusterSecret>,
    push_origins: Origins,
    trace_receiver: Option<Receiver>,
    alert_receivers: Receivers,
}

/// The socket for QUIC clients, which is not read yet, and the settings of its endpoint.
pub(super) struct QuicListener {
    pub socket: UdpSocket,
    pub address: SocketAddr,
    pub server: quinn::ServerConfig,
    pub endpoint: quinn::EndpointConfig,
}

pub(super) async fn claim(
    builder: BrokerBuilder,
    tasks: &mut JoinSet<()>,
) -> Result<Claimed, StartError> {
    let Files { cluster_secret, push_origins, trace_receiver, alert_receivers } =
        Files::load(builder.config())?;
    let join_token = builder.join_token();
    let clock = SystemClock::with_manual_time(builder.manual_time);
    let has_manual_clock = builder.manual_time.is_some();
    let table_bytes = builder.table_bytes.unwrap_or(builder.config().memory.table_bytes());
    let settings = shared_settings(builder.config());
    let build = builder.build.clone();
    let mut config = builder.into_effective();

    let started_at = Instant::now();
    allocator::keep_freed_memory();
    let storage = open_storage(&mut config)?;
    let is_new = first_token::is_first_start(&config.data, &storage);
    let wall_us = clock.wall_us();
    let quic = QuicListener::bind(&config, wall_us)?;

    // HTTP starts before recovery, so that health checks are served while the log is replayed.
    let health = Health::open(&config, started_at)?;
    health.set_settings(settings);
    health.set_build(build);
    health.socket_bound(&quic.socket);
    let _ = health.symptoms().late_after_ms.set(config.problems.late_after_ms);
    let http = start_http(&config, &health, tasks).await?;
    let api = StartingApi::bind(config.api.clone())?;
    // So do the alerts, because a broker that cannot finish its start is a problem too.
    let alerts = Alerts::start(
        config.alerts.clone(),
        alert_receivers,
        &health,
        api.console(),
        &config.data,
        tasks,
    );

    let base =
        Base { config, health, alerts, quic, http, api, push_origins, has_manual_clock, wall_us };
    Ok(Claimed {
        base,
        storage,
        is_new,
        clock,
        started_at,
        table_bytes,
        join_token,
        cluster_secret,
        trace_receiver,
    })
}

impl Files {
    /// Reads the files, and checks the variables that the continuous backup needs.
    pub(in crate::server) fn load(config: &Config) -> Result<Self, ConfigError> {
        backup::check_environment(config)?;
        let secret_file = config.cluster.secret_file.as_deref();
        Ok(Self {
            cluster_secret: secret_file.map(ClusterSecret::load).transpose()?,
            push_origins: config.push.load()?,
            trace_receiver: Receiver::load(&config.traces)?,
            alert_receivers: Receivers::load(&config.alerts)?,
        })
    }
}

impl QuicListener {
    fn bind(config: &Config, wall_us: u64) -> Result<Self, StartError> {
        let server = transport::server_config(config, wall_us)?;
        let endpoint = identity::endpoint_config(&config.data, &config.quic)?;
        let socket = transport::bind_udp(config.listen)?;
        let address = socket
            .local_addr()
            .map_err(|e| StartError::listen(Listener::Quic, config.listen, e))?;
        Ok(Self { socket, address, server, endpoint })
    }
}

/// Starts serving health and metrics, if HTTP is enabled, and returns the bound address.
async fn start_http(
    config: &Config,
    health: &Health,
    tasks: &mut JoinSet<()>,
) -> Result<Option<SocketAddr>, StartError> {
    let Some(address) = config.http else {
        return Ok(None);
    };
    let listener = match http::bind(address).await {
        Err(error) if config.is_http_optional => {
            tracing::warn!(%error, "the listener for health checks and metrics is off");
            return Ok(None);
        }
        bound => bound?,
    };
    let bound =
        listener.local_addr().map_err(|e| StartError::listen(Listener::Http, address, e))?;
    let hosts = http::Hosts::of_broker(config, bound);
    tasks.spawn(http::serve(listener, hosts, Arc::new(health.clone())));
    Ok(Some(bound))
}
