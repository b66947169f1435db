//! Starts and stops a broker: the shard's threads, the QUIC endpoint and the HTTP listeners.
//!
//! Startup locks the data directory, binds the ports, recovers the log, and then serves clients. A graceful shutdown
//! refuses new connections, sends `GoAway`, accepts settlements until the grace period ends, closes the connections,
//! writes a last backup, and finally commits and seals the log.

mod api;
mod builder;
mod certificate;
mod continuous_backup;
pub(crate) mod cutting;
mod data_directory;
mod first_token;
mod forming;
mod founding;
mod member;
mod opening;
mod recovering;
mod restoring;
mod verifying;

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use millpond_wal::storage::DirStorage;
use quinn::Runtime;
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::api::{ApiRuntime, StartingApi};
pub use self::builder::BrokerBuilder;
use self::certificate::renew_certificate;
use self::continuous_backup::ContinuousBackup;
use self::data_directory::{open_sqs_keys, open_storage, save_first_anchor};
pub use self::founding::{Founded, FoundingPlan};
#[doc(hidden)]
pub use self::restoring::{Restored, restore};
#[doc(hidden)]
pub use self::verifying::verify_backups;
#[doc(hidden)]
pub use crate::backup::LostMessages;
use crate::bodies::Bodies;
use crate::clock::{self, SystemClock, save_anchor};
use crate::cluster::{CopyReceiver, Member, MemberParts};
use crate::cluster_state::Serving;
#[doc(hidden)]
pub use crate::compat::broker_aliases::*;
use crate::config::Config;
use crate::health::{Health, Pressure, Stage};
use crate::memory::allocator;
use crate::quic::{connection, identity, transport};
use crate::runner::thread::{ControlMessage, ShardHandle, ShardThread, StopError};
use crate::service::audit::AuditLog;
use crate::service::auth::Caller;
use crate::service::cluster::Cluster;
use crate::service::push::Pushing;
use crate::service::{Context, audit};
use crate::shard::member::MemberError;
use crate::shard::{Fatal, ShardOptions};
use crate::start_error::{Listener, StartError};
use crate::trace::Exporter;
use crate::{http, startup_log, tls};

/// The name of the log's directory within the data directory.
pub const LOG_FOLDER: &str = "log";
/// How often a draining broker checks whether all leases are settled.
const SETTLED_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often a stopping broker checks whether its UDP socket has been closed.
const SOCKET_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The longest wait for each step of closing the connections.
const CLOSE_WAIT: Duration = Duration::from_millis(500);

type Store = DirStorage;

/// Why a running broker stopped, or failed to shut down cleanly. The process should exit and be restarted.
#[derive(Debug, thiserror::Error)]
pub enum BrokerError {
    /// The log failed, and the broker has stopped.
    #[error("{0}; the broker has stopped: fix the cause, then start it again")]
    Fatal(Arc<Fatal>),
    /// The log could not be closed cleanly.
    #[error("the broker could not finish its last commit: {0}")]
    Close(Fatal),
    /// The thread that owns the log ended unexpectedly.
    #[error("the broker's shard ended unexpectedly; see the broker's log output for the cause")]
    Gone,
    /// The log was not closed within the shutdown deadline.
    #[error("the broker could not finish its last commit in time: the disk is not responding")]
    Late,
    /// The QUIC endpoint closed, so no client can connect.
    #[error(
        "the broker's QUIC endpoint ended unexpectedly, so no client can connect; see the broker's log output for the cause"
    )]
    Deaf,
}

impl BrokerError {
    /// Returns whether the broker is a cluster member that has stopped to be repaired. Starting it again replaces its
    /// corrupt data with a copy from another member.
    #[must_use]
    pub fn is_repaired_by_restart(&self) -> bool {
        matches!(self, Self::Fatal(fatal) if matches!(**fatal, Fatal::Member(MemberError::Corrupt(_))))
    }
}

/// A broker that runs in this process.
pub struct Broker {
    listen: SocketAddr,
    http: Option<SocketAddr>,
    /// The API listener's address, and whether it uses TLS.
    api: Option<(SocketAddr, bool)>,
    first_token: Option<String>,
    config: Config,
    shard: ShardThread<Store>,
    member: Option<Member>,
    context: Arc<Context>,
    endpoint: quinn::Endpoint,
    /// Can no longer be upgraded once the endpoint has closed its socket.
    socket: Weak<dyn quinn::AsyncUdpSocket>,
    drain: watch::Sender<bool>,
    tasks: JoinSet<()>,
    api_runtime: ApiRuntime,
    pushing: Arc<Pushing>,
    exporter: Option<Exporter>,
    backup: Option<ContinuousBackup>,
}

impl Broker {
    /// Starts a broker, like `Broker::builder(config).start()`. It accepts connections as soon as this returns.
    ///
    /// # Errors
    /// Fails if the configuration, the data directory or an address cannot be used. The error says what to do. A failed
    /// start loses no data.
    pub async fn start(config: Config) -> Result<Self, StartError> {
        Self::builder(config).start().await
    }

    /// Starts a broker with settings that its builder has validated.
    ///
    /// An `async fn` is compiled in the crate that polls it, with everything that it awaits or spawns. Returning a trait
    /// object makes this crate compile the server, once, instead of every program that starts a broker.
    #[inline(never)]
    fn launch(builder: BrokerBuilder) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async {
            let mut tasks = JoinSet::new();
            let started = Box::pin(Self::try_start(builder, &mut tasks)).await;
            // After a failed start, this frees the HTTP address. After a successful one, `tasks` is empty.
            tasks.shutdown().await;
            started
        })
    }

    /// Runs the startup sequence. On success the spawned tasks move from `tasks` into the broker.
    async fn try_start(
        mut builder: BrokerBuilder,
        tasks: &mut JoinSet<()>,
    ) -> Result<Self, StartError> {
        let join_token = builder.take_join_token();
        let (receiver, secret, push_origins) = builder.load_files()?;
        let traces = builder.traces_mut().clone();
        let backup = builder.backup_mut().clone();
        let clock = SystemClock::with_manual_time(builder.manual_time);
        let has_manual_clock = builder.manual_time.is_some();
        let table_bytes = builder.table_bytes;
        let settings = builder.shared_settings();
        let (mut config, mut cluster, api) = builder.into_parts();
        let started_at = Instant::now();
        allocator::keep_freed_memory();
        let storage = open_storage(&mut config, &mut cluster)?;
        let wall_us = crate::clock::Clock::wall_us(&clock);
        let mut server = transport::server_config(&config, wall_us)?;
        let endpoint_config = identity::endpoint_config(&config.data, &config.quic)?;
        let socket = transport::bind_udp(config.listen)?;
        let listen = socket
            .local_addr()
            .map_err(|e| StartError::listen(Listener::Quic, config.listen, e))?;
        // HTTP starts before recovery, so that health checks are served while the log is replayed.
        let health = Health::open(&config, started_at)?;
        health.set_settings(settings);
        let http = start_http(&config, &health, tasks).await?;
        let api = StartingApi::bind(api)?;
        let metrics = health.metrics.clone();
        let peer_socket = match &join_token {
            Some(token) => member::join((&config, &cluster), &storage, listen, token).await?,
            None => {
                let settings = (&config, &cluster);
                Box::pin(forming::form(
                    settings,
                    &storage,
                    listen,
                    secret.clone(),
                    &health,
                ))
                .await?
            }
        };
        member::check_settings(&config, &cluster, &storage)?;
        let copies = CopyReceiver::new(storage.clone(), health.copy.clone());
        let table_bytes = table_bytes.unwrap_or(config.memory.table_bytes());
        let opening =
            opening::open_shard(&config, &cluster, (&storage, &copies), &clock, table_bytes);
        let (mut shard, recovered) = Box::pin(opening).await?;
        save_first_anchor(&config.data, &shard.anchor())?;
        metrics.recovered(started_at.elapsed());
        startup_log::recovery(&recovered, started_at.elapsed());
        startup_log::memory(&config.memory);
        if let Some(warning) = clock::warning(shard.now()) {
            tracing::warn!("{warning}");
        }

        let data = config.data.clone();
        let member_error = |error| StartError::io("start the cluster member in", &data, error);
        let prepared = member::prepare(&mut config, &cluster, &mut shard, peer_socket)
            .map_err(member_error)?;
        let first_token = match prepared {
            Some(_) if has_manual_clock => {
                return Err(builder::manual_clock_conflict("data").into());
            }
            // A member's tokens are the cluster's. The first one is created when the cluster is founded.
            Some(_) => {
                // The certificate must now come from the cluster's authority, and name the advertised host.
                server = transport::server_config(&config, wall_us)?;
                None
            }
            None => first_token::at_startup(&config, &mut shard).map_err(|e| api.explain(e))?,
        };
        let sqs_keys = open_sqs_keys(&config.data)?;
        let (api_address, api_tls) = (api.address(), api.load_tls(&config, wall_us)?);
        let bodies = Bodies::new(
            shard.log().reader(),
            as_usize(config.memory.cache_bytes()),
            config.read_threads,
        );
        let serving = Serving {
            store_id: shard.log().store_id(),
            recovery_epoch: shard.log().recovery_epoch(),
            began: Instant::now(),
        };
        let thread = ShardThread::start(shard, bodies.cache(), metrics.clone())
            .map_err(|e| StartError::io("start threads for", &config.data, e))?;
        let dropped = metrics.audit_dropped.clone();
        let audit = AuditLog::start(&config.data, thread.time.clone(), dropped)
            .map_err(|e| StartError::io("start threads for", &config.data, e))?;
        health.attach(thread.handle.clone(), bodies.cache());
        let mut exporter = None;
        if let Some(receiver) = receiver {
            tracing::info!(receiver = receiver.authority(), "exporting trace spans");
            let (started, recorder) =
                Exporter::start((&traces, receiver), metrics, bodies.clone(), tasks);
            // A shard that has stopped is reported by `failed`.
            let _ = thread
                .handle
                .control(ControlMessage::Trace(Box::new(recorder)))
                .await;
            exporter = Some(started);
        }
        let mut member = None;
        if let Some((recovered, socket)) = prepared {
            let parts = MemberParts {
                recovered,
                copies,
                shard: thread.handle.clone(),
                status: thread.replica_status.clone(),
                socket,
                secret,
                health: health.clone(),
            };
            let started = Box::pin(Member::start(&config.data, &cluster, parts)).await;
            health.attach_member(member.insert(started.map_err(member_error)?).health());
        }

        let runtime = Arc::new(millpond_udp::BatchingRuntime);
        let endpoint = runtime.wrap_udp_socket(socket).and_then(|socket| {
            let weak = Arc::downgrade(&socket);
            let endpoint = quinn::Endpoint::new_with_abstract_socket(
                endpoint_config,
                Some(server),
                socket,
                runtime,
            );
            Ok((endpoint?, weak))
        });
        let (endpoint, socket) =
            endpoint.map_err(|e| StartError::listen(Listener::Quic, config.listen, e))?;
        let (drain, draining) = watch::channel(false);
        let (pressure_tx, pressure) = watch::channel(Pressure::default());
        let mut context = Context::new(
            thread.handle.clone(),
            bodies,
            health.clone(),
            config.clone(),
            member
                .as_ref()
                .map_or_else(|| Cluster::single(serving), Member::cluster),
            (audit, sqs_keys),
            (pressure, draining),
        );
        context.tracer = exporter.as_ref().map(|exporter| exporter.tracer.clone());
        context.has_manual_clock = has_manual_clock;
        context.push_origins = push_origins;
        context.captures.with_keys = backup.with_keys;
        let context = Arc::new(context);
        if let (Some(name), Some(_)) = (&config.first_token, &first_token) {
            audit::record(&Caller::anonymous(&context), "token.create", name, &Ok(()));
        }
        tasks.spawn(health.clone().monitor(thread.handle.clone(), pressure_tx));
        health.certificate_loaded(&config, wall_us);
        tasks.spawn(health.clone().watch_findings());
        health.set_stage(Stage::Serving);
        tasks.spawn(accept(context.clone(), endpoint.clone()));
        tasks.spawn(crate::service::admin::jobs::drive_jobs(context.clone()));
        tasks.spawn(crate::service::sorter::sort_backlogs(context.clone()));
        tasks.spawn(crate::service::stats::keep(context.clone()));
        tasks.spawn(crate::service::backup::watch(
            context.clone(),
            backup.pinned_bytes,
        ));
        let backup = ContinuousBackup::start(&backup, &context)
            .map_err(|e| StartError::io("start threads for", &config.data, e))?;
        let api_runtime = api
            .start(context.clone(), api_tls.as_ref(), tasks)
            .map_err(|e| StartError::io("start threads for", &config.data, e))?;
        let pushing = Pushing::start(context.clone(), tasks, &api_runtime.handle());
        if let Some(member) = &member {
            member.set_pushing(Arc::clone(&pushing));
        }
        let wall_offset_us = member.as_ref().map(Member::wall_offset_us);
        tasks.spawn(renew_certificate(
            config.clone(),
            endpoint.clone(),
            api_tls,
            health,
            wall_offset_us,
        ));
        Ok(Self {
            listen,
            http,
            api: api_address,
            first_token,
            config,
            shard: thread,
            member,
            context,
            endpoint,
            socket,
            drain,
            tasks: std::mem::take(tasks),
            api_runtime,
            pushing,
            exporter,
            backup,
        })
    }

    /// Returns the UDP address on which the broker accepts QUIC connections.
    #[must_use]
    pub fn listen_addr(&self) -> SocketAddr {
        self.listen
    }

    /// Returns the UDP address on which a cluster member accepts its peers, or `None` on a single broker.
    #[must_use]
    pub fn peer_addr(&self) -> Option<SocketAddr> {
        self.member.as_ref().and_then(Member::peer_addr)
    }

    /// Returns the address of the health and metrics endpoints, or `None` if HTTP is disabled.
    #[must_use]
    pub fn http_addr(&self) -> Option<SocketAddr> {
        self.http
    }

    /// Returns the TCP address of the HTTP and SQS APIs, or `None` if their listener is off.
    #[must_use]
    pub fn api_addr(&self) -> Option<SocketAddr> {
        self.api.map(|(address, _)| address)
    }

    /// Returns that address as an `http://` or `https://` URL.
    #[must_use]
    pub fn api_url(&self) -> Option<String> {
        let (address, is_tls) = self.api?;
        let scheme = if is_tls { "https" } else { "http" };
        Some(format!("{scheme}://{address}"))
    }

    /// Returns the token created during this startup, if the configuration asked for a first token and no valid
    /// token had full rights.
    /// Only its hash is stored, so it cannot be retrieved after a restart.
    #[must_use]
    pub fn first_token(&self) -> Option<&str> {
        self.first_token.as_deref()
    }

    /// Returns the `millpond://` URL that clients connect to.
    #[must_use]
    pub fn url(&self) -> String {
        format!("millpond://{}", self.listen)
    }

    /// Returns the certificate of the authority that this broker's clients must trust, in PEM format.
    ///
    /// # Errors
    /// Fails if the certificate file in the data directory cannot be read.
    pub fn ca_pem(&self) -> std::io::Result<Vec<u8>> {
        std::fs::read(tls::ca_path(&self.config.data))
    }

    /// Returns a future that completes if the broker fails: it can no longer acknowledge writes, or no client can
    /// connect.
    pub fn failed(&self) -> impl Future<Output = BrokerError> + use<> {
        let mut failed = self.shard.failed.clone();
        let endpoint_closed = self.context.health.endpoint_closed();
        async move {
            let stopped = async {
                let result = failed
                    .wait_for(Option::is_some)
                    .await
                    .map(|fatal| fatal.clone());
                match result {
                    Ok(Some(fatal)) => BrokerError::Fatal(fatal),
                    _ => BrokerError::Gone,
                }
            };
            tokio::select! {
                error = stopped => error,
                true = endpoint_closed => BrokerError::Deaf,
            }
        }
    }

    /// Shuts the broker down gracefully. Its QUIC address is free when this returns.
    ///
    /// Running push requests first finish or reach their timeout, unless the grace period is zero. The leader of a
    /// cluster then hands over to another member, which closes its clients' connections.
    ///
    /// The broker stops delivering, and accepts settlements until all leases are settled, all clients have left, or the
    /// grace period ends. It then brings a continuous backup up to date, and logs an error if that fails or takes more
    /// than 10 s. Finally it makes a last commit and seals the log.
    ///
    /// # Errors
    /// Fails if the last commit fails or times out. Nothing in that commit was acknowledged.
    pub async fn shutdown(self) -> Result<(), BrokerError> {
        self.boxed_shutdown().await
    }

    /// Returns a trait object for the same reason as [`launch`](Self::launch).
    #[inline(never)]
    fn boxed_shutdown(self) -> BoxFuture<'static, Result<(), BrokerError>> {
        Box::pin(self.drain_and_stop())
    }

    async fn drain_and_stop(self) -> Result<(), BrokerError> {
        let (grace, began) = (self.config.shutdown_grace(), tokio::time::Instant::now());
        // Only a broker that serves can settle the push requests that are running. Clients notice nothing meanwhile.
        self.pushing.shut_down().await;
        // The two waits must fit into a supervisor's limit together.
        let grace = grace
            .saturating_sub(began.elapsed())
            .max(grace.min(CLOSE_WAIT));
        if let Some(member) = &self.member {
            member.hand_over().await;
        }
        self.drain.send_replace(true);
        // Ignore failure: a stopped shard has nothing to drain, and a hung one must not block the shutdown.
        let _ = tokio::time::timeout(
            CLOSE_WAIT,
            self.context.shard.control(ControlMessage::Drain),
        )
        .await;
        // Consumers that have not settled by the deadline are disconnected, and their leases are released.
        let _ = tokio::time::timeout(
            grace,
            wait_until_settled(&self.endpoint, &self.context.shard),
        )
        .await;
        self.endpoint
            .close(connection::closing_code(), b"the broker is shutting down");
        let _ = tokio::time::timeout(CLOSE_WAIT, self.endpoint.wait_idle()).await;
        self.context.tasks.close();
        let _ = tokio::time::timeout(CLOSE_WAIT, self.context.tasks.wait()).await;
        let flushed = tokio::time::timeout(CLOSE_WAIT, self.context.audit.flush());
        if flushed.await.is_err() {
            tracing::warn!("the disk is too slow, so the audit log may lack its last entries");
        }
        drop((self.tasks, self.endpoint));
        let _ = tokio::time::timeout(CLOSE_WAIT, wait_until_closed(&self.socket)).await;
        if let Some(member) = self.member {
            member.stop().await;
        }
        // This comes second, because it drives the connections to the leader that the member has just closed.
        self.api_runtime.stop(CLOSE_WAIT).await;
        // Nothing more can be acknowledged from here on.
        if let Some(backup) = self.backup {
            backup.finish().await;
        }
        let _ = tokio::time::timeout(CLOSE_WAIT, self.context.captures.end_all()).await;
        let stopped = self.shard.stop().await;
        if let Some(exporter) = self.exporter {
            exporter.flush().await;
        }
        match stopped {
            Ok(anchor) => {
                save_anchor(&self.config.data, &anchor).unwrap_or_else(
                    |error| tracing::warn!(%error, "the clock's anchor was not saved"),
                );
                Ok(())
            }
            Err(StopError::Fatal(fatal)) => Err(BrokerError::Close(fatal)),
            Err(StopError::Gone) => Err(BrokerError::Gone),
            Err(StopError::Late) => Err(BrokerError::Late),
        }
    }

    pub(crate) fn context(&self) -> &Arc<Context> {
        &self.context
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
    let listener = http::bind(address).await?;
    let bound = listener
        .local_addr()
        .map_err(|e| StartError::listen(Listener::Http, address, e))?;
    tasks.spawn(http::serve(listener, Arc::new(health.clone())));
    Ok(Some(bound))
}

/// Accepts connections until the endpoint closes. Outside a shutdown, that means its socket has failed.
async fn accept(context: Arc<Context>, endpoint: quinn::Endpoint) {
    connection::accept(context.clone(), endpoint).await;
    if !*context.draining.borrow() {
        context.health.set_stage(Stage::EndpointClosed);
    }
}

/// Waits until no lease is held or no client is connected.
async fn wait_until_settled(endpoint: &quinn::Endpoint, shard: &ShardHandle<Store>) {
    while endpoint.open_connections() > 0 {
        match shard.inspect(|shard| shard.engine().leases_held()).await {
            Ok(0) | Err(_) => return,
            Ok(_) => tokio::time::sleep(SETTLED_POLL_INTERVAL).await,
        }
    }
}

/// Waits until quinn's endpoint task has closed the socket. That task cannot be awaited, so this polls.
async fn wait_until_closed(socket: &Weak<dyn quinn::AsyncUdpSocket>) {
    while socket.strong_count() > 0 {
        tokio::time::sleep(SOCKET_POLL_INTERVAL).await;
    }
}

fn shard_options(config: &Config) -> ShardOptions {
    let log = millpond_wal::Options {
        segment_bytes: config.log.segment_bytes,
        spare_segments: config.log.spare_segments,
        entry_bytes_max: ENTRY_BYTES_MAX,
        buffer_bytes_idle: as_usize(config.memory.log_idle_bytes()),
        ..millpond_wal::Options::default()
    };
    ShardOptions {
        log,
        snapshot_every_bytes: config.log.snapshot_every_bytes,
    }
}

/// The maximum size of a log entry: a full group, one more message of the maximum size with its recovery hint, and the
/// records that dispatching proposes before and after them.
const ENTRY_BYTES_MAX: usize = crate::shard::GROUP_BYTES_TARGET
    + millpond_protocol::limits::FRAME_BYTES_MAX
    + (4 << 20)
    + 2 * millpond_queue::internal::PROPOSED_BYTES_MAX;

fn as_usize(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use millpond_protocol::control::StatusView;

    use super::*;
    use crate::EmbeddedBroker;
    use crate::memory::Class;

    const TIMEOUT: Duration = Duration::from_secs(10);

    #[tokio::test]
    async fn a_broker_whose_endpoint_closed_has_failed_and_is_not_ready() {
        let embedded = EmbeddedBroker::start().await.unwrap();
        let broker = embedded.broker();
        let health = &broker.context.health;
        assert_eq!(health.readiness().await, Ok(()));
        // Quinn does the same when its socket fails.
        broker.endpoint.close(connection::closing_code(), b"");
        let failed = timeout(TIMEOUT, broker.failed()).await;
        assert!(matches!(failed, Ok(BrokerError::Deaf)), "{failed:?}");
        let reasons = health.readiness().await.unwrap_err();
        assert!(reasons[0].contains("no client can connect"), "{reasons:?}");
        assert_not_ready(&health.scrape().await);
        embedded.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn a_failed_start_frees_the_http_address() {
        let found = http::bind(([127, 0, 0, 1], 0).into()).await.unwrap();
        let address = found.local_addr().unwrap();
        drop(found);
        let started = EmbeddedBroker::start_with(|config| {
            config.http = Some(address);
            config.require_tokens = Some(true);
        });
        let error = started.await.err();
        assert!(
            matches!(error, Some(StartError::NoRequiredToken)),
            "{error:?}"
        );
        http::bind(address).await.unwrap();
    }

    #[tokio::test]
    async fn before_there_is_a_shard_metrics_say_that_the_broker_is_not_ready() {
        let directory = tempfile::TempDir::new().unwrap();
        let mut config = Config {
            data: directory.path().to_owned(),
            http: None,
            ..Config::default()
        };
        config.disk.reserve_bytes = 1 << 20;
        let health = Health::open(&config, Instant::now()).unwrap();
        assert_not_ready(&health.scrape().await);
    }

    #[tokio::test]
    async fn other_metrics_are_served_while_the_shard_hangs() {
        let embedded = EmbeddedBroker::start().await.unwrap();
        let context = &embedded.broker().context;
        let (resume, resumed) = std::sync::mpsc::channel::<()>();
        let hanging = context.shard.inspect(move |_| resumed.recv().is_ok());
        let scraping = async {
            let text = timeout(TIMEOUT, context.health.scrape()).await;
            drop(resume);
            text.expect("metrics are served while the shard hangs")
        };
        let (_, text) = tokio::join!(hanging, scraping);
        assert_not_ready(&text);
        assert!(text.contains("millpond_disk_free_bytes "), "{text}");
        embedded.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn the_status_reports_memory_use_and_warns_when_memory_is_low() {
        let embedded = EmbeddedBroker::start().await.unwrap();
        let broker = embedded.broker();
        let warns_of_memory = |status: &StatusView| {
            let mut remarks = status.remarks.iter();
            remarks.any(|remark| remark.contains("memory"))
        };
        let before = status(broker).await;
        assert!(before.memory_used > 1 << 20, "{}", before.memory_used);
        assert!(!warns_of_memory(&before), "{:?}", before.remarks);

        let memory = &broker.context.memory;
        let mut held = Vec::new();
        for class in Class::ALL {
            for _ in 0..8 {
                let share = memory.connection(None);
                let more = || memory.try_acquire(1 << 20, class, &share);
                held.extend(std::iter::from_fn(more));
            }
        }
        let after = status(broker).await;
        assert!(warns_of_memory(&after), "{:?}", after.remarks);
        drop(held);
        embedded.shutdown().await.unwrap();
    }

    async fn status(broker: &Broker) -> StatusView {
        let summary = |shard: &mut dyn crate::runner::view::ShardView| {
            shard.status_summary(&Default::default())
        };
        let mut status = broker.context.shard.inspect(summary).await.unwrap();
        broker.context.health.complete_status(&mut status);
        status
    }

    fn assert_not_ready(text: &str) {
        assert!(text.contains("millpond_ready 0.0\n"), "{text}");
    }
}
