//! The startup of a broker: it locks the data directory, binds the ports, recovers the log, and then serves clients.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::BoxFuture;
use quinn::Runtime;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::api::StartingApi;
use super::certificate::renew_certificate;
use super::continuous_backup::ContinuousBackup;
use super::data_directory::{open_sqs_keys, open_storage, save_first_anchor};
use super::{Broker, BrokerBuilder, as_usize, builder, first_token, forming, member, opening};
use crate::bodies::Bodies;
use crate::broker::startup_log;
use crate::cluster::{CopyReceiver, Member, MemberParts};
use crate::config::Config;
use crate::health::{Health, Pressure, Stage};
use crate::host::clock::{self, SystemClock};
use crate::http;
use crate::observe::trace::Exporter;
use crate::quic::{connection, identity, transport};
use crate::resources::memory::allocator;
use crate::runner::thread::{ControlMessage, ShardThread};
use crate::service::Context;
use crate::service::access::audit;
use crate::service::access::audit::AuditLog;
use crate::service::access::auth::Caller;
use crate::service::cluster::Cluster;
use crate::service::monitoring::alerts::Alerts;
use crate::service::push::Pushing;
use crate::start_error::{Listener, StartError};
use crate::status::cluster_state::Serving;

impl Broker {
    /// Starts a broker with settings that its builder has validated.
    ///
    /// An `async fn` is compiled in the crate that polls it, with everything that it awaits or spawns. Returning a trait
    /// object makes this crate compile the server, once, instead of every program that starts a broker.
    #[inline(never)]
    pub(super) fn launch(builder: BrokerBuilder) -> BoxFuture<'static, Result<Self, StartError>> {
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
        let alerts = builder.load_alerts()?;
        let traces = builder.traces_mut().clone();
        let backup = builder.backup_mut().clone();
        let erase_within_ms = builder.erasure_mut().within_ms;
        let clock = SystemClock::with_manual_time(builder.manual_time);
        let has_manual_clock = builder.manual_time.is_some();
        let table_bytes = builder.table_bytes;
        let late_after_ms = builder.problems_mut().late_after_ms;
        let settings = builder.shared_settings();
        let (mut config, mut cluster, api) = builder.into_parts();
        let started_at = Instant::now();
        allocator::keep_freed_memory();
        let storage = open_storage(&mut config, &mut cluster)?;
        let is_new = first_token::is_first_start(&config.data, &storage);
        let wall_us = crate::host::clock::Clock::wall_us(&clock);
        let mut server = transport::server_config(&config, wall_us)?;
        let endpoint_config = identity::endpoint_config(&config.data, &config.quic)?;
        let socket = transport::bind_udp(config.listen)?;
        let listen = socket
            .local_addr()
            .map_err(|e| StartError::listen(Listener::Quic, config.listen, e))?;
        // HTTP starts before recovery, so that health checks are served while the log is replayed.
        let health = Health::open(&config, started_at)?;
        health.set_settings(settings);
        let _ = health.symptoms().late_after_ms.set(late_after_ms);
        let http = start_http(&config, &health, tasks).await?;
        let api = StartingApi::bind(api)?;
        // So do the alerts, because a broker that cannot finish its start is a problem too.
        let alerts = Alerts::start(alerts, &health, api.console(), &config.data, tasks);
        let metrics = health.metrics.clone();
        let peer_socket = match &join_token {
            Some(token) => member::join((&config, &cluster), &storage, listen, token).await?,
            None => {
                let settings = (&config, &cluster);
                Box::pin(forming::form(settings, &storage, listen, secret.clone(), &health)).await?
            }
        };
        member::check_settings(&config, &cluster, &storage)?;
        let copies = CopyReceiver::new(storage.clone(), health.copy.clone());
        let table_bytes = table_bytes.unwrap_or(config.memory.table_bytes());
        let opening =
            opening::open_shard(&config, &cluster, (&storage, &copies), &clock, table_bytes);
        let (mut shard, recovered) = Box::pin(opening).await?;
        // A full disk must not prevent startup.
        if let Err(error) = super::clock_step::watch(&config.data, &mut shard, recovered.last) {
            tracing::warn!(%error, "a step of the clock at this start could not be undone");
        }
        save_first_anchor(&config.data, &shard.anchor())?;
        shard.erase_within(erase_within_ms);
        if backup.to.is_some() {
            shard.note_backed_up(millpond_wal::LogIndex::NONE);
        }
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
            None => {
                first_token::adopt_chosen(&config, &cluster, &mut shard, is_new)?;
                first_token::at_startup(&config, &mut shard).map_err(|e| api.explain(e))?
            }
        };
        first_token::end_first_start(&config.data)?;
        startup_log::authority(&config);
        let sqs_keys = open_sqs_keys(&config.data)?;
        let api_address = api.address();
        let api_tls = api.load_tls(&config, wall_us)?;
        let bodies = Bodies::new(
            shard.log().reader(),
            as_usize(config.memory.cache_bytes()),
            config.read_threads,
        );
        let serving = Serving {
            store_id: shard.log().store_id(),
            identity: shard.engine().identity(),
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
            let _ = thread.handle.control(ControlMessage::Trace(Box::new(recorder))).await;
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

        let runtime = Arc::new(millpond_net::udp::BatchingRuntime);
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
            member.as_ref().map_or_else(|| Cluster::single(serving), Member::cluster),
            (audit, sqs_keys),
            (pressure, draining),
        );
        context.tracer = exporter.as_ref().map(|exporter| exporter.tracer.clone());
        context.has_manual_clock = has_manual_clock;
        context.push_origins = push_origins;
        context.alerts = Some(alerts);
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
        tasks.spawn(crate::service::admin::bulk_actions::drive_bulk_actions(context.clone()));
        tasks.spawn(crate::service::consuming::sorter::sort_backlogs(context.clone()));
        tasks.spawn(crate::service::monitoring::stats::keep(context.clone()));
        tasks.spawn(crate::service::backup::watch(context.clone(), backup.pinned_bytes));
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
    let bound =
        listener.local_addr().map_err(|e| StartError::listen(Listener::Http, address, e))?;
    tasks.spawn(http::serve(listener, Arc::new(health.clone())));
    Ok(Some(bound))
}

/// Accepts connections until the endpoint closes. Outside a shutdown, that means its socket has failed.
async fn accept(context: Arc<Context>, endpoint: quinn::Endpoint) {
    connection::accept(context.clone(), endpoint, http::handle_json_call).await;
    if !*context.draining.borrow() {
        context.health.set_stage(Stage::EndpointClosed);
    }
}
