//! The third stage of a start: it gives the shard its threads, and starts the parts that work without clients.

use std::time::Instant;

use tokio::task::JoinSet;

use super::recover::{Credentials, Recovered, RecoveredMember};
use super::{Base, member_error, threads_error};
use crate::bodies::Bodies;
use crate::cluster::{Member, MemberParts};
use crate::data_dir::Store;
use crate::host::as_usize;
use crate::observe::trace::Exporter;
use crate::runner::thread::{ControlMessage, ShardThread};
use crate::service::access::audit::AuditLog;
use crate::start_error::StartError;
use crate::status::cluster_state::Serving;

/// A broker whose shard runs, and that accepts no client yet.
pub(super) struct Running {
    pub base: Base,
    pub credentials: Credentials,
    pub shard: ShardThread<Store>,
    pub bodies: Bodies<Store>,
    /// The one period in which a single broker serves.
    pub serving: Serving,
    pub audit: AuditLog,
    pub exporter: Option<Exporter>,
    pub member: Option<Member>,
}

pub(super) async fn run(
    recovered: Recovered,
    tasks: &mut JoinSet<()>,
) -> Result<Running, StartError> {
    let Recovered { base, shard, member, credentials, trace_receiver } = recovered;
    let config = &base.config;
    let metrics = &base.health.metrics;
    let cache_bytes = as_usize(config.memory.cache_bytes());
    let bodies = Bodies::new(shard.log().reader(), cache_bytes, config.read_threads)
        .reporting_to(base.health.read_failures.clone());
    tasks.spawn(bodies.clone().retry_failed_reads());
    let serving = Serving {
        store_id: shard.log().store_id(),
        identity: shard.queue().identity(),
        recovery_epoch: shard.log().recovery_epoch(),
        began: Instant::now(),
    };
    let shard = ShardThread::start(shard, bodies.cache(), metrics.clone())
        .map_err(|e| threads_error(config, e))?;
    let dropped = metrics.audit_dropped.clone();
    let audit = AuditLog::start(&config.data, &credentials.sqs_keys, shard.time.clone(), dropped)
        .map_err(|e| threads_error(config, e))?;
    let log = audit.clone();
    let reporter = ControlMessage::ReportExpiries(Box::new(move |it| log.record_expiry(it)));
    // A shard that has stopped is reported by `failed`.
    let _ = shard.handle.control(reporter).await;
    base.health.attach(shard.handle.clone(), bodies.cache());

    let mut exporter = None;
    if let Some(receiver) = trace_receiver {
        tracing::info!(receiver = receiver.authority(), "exporting trace spans");
        let (started, recorder) =
            Exporter::start(&config.traces, receiver, metrics.clone(), bodies.clone(), tasks);
        let _ = shard.handle.control(ControlMessage::Trace(Box::new(recorder))).await;
        exporter = Some(started);
    }
    let member = match member {
        Some(member) => Some(start_member(&base, &shard, member).await?),
        None => None,
    };
    Ok(Running { base, credentials, shard, bodies, serving, audit, exporter, member })
}

async fn start_member(
    base: &Base,
    shard: &ShardThread<Store>,
    member: RecoveredMember,
) -> Result<Member, StartError> {
    let config = &base.config;
    let parts = MemberParts {
        recovered: member.log,
        copies: member.copies,
        shard: shard.handle.clone(),
        status: shard.replica_status.clone(),
        socket: member.socket,
        secret: member.secret,
        health: base.health.clone(),
    };
    let started = Box::pin(Member::start(&config.data, &config.cluster, parts)).await;
    let member = started.map_err(|e| member_error(config, e))?;
    base.health.attach_member(member.health());
    Ok(member)
}
