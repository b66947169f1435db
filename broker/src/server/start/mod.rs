//! The start of a broker, in four stages. Each returns what the next one consumes.
//!
//! 1. `claim` reads the files that the settings name, locks the data directory, binds the ports, and starts the health
//!    checks and the alerts.
//! 2. `recover` joins or forms a cluster, replays the log, and creates the first token.
//! 3. `run` starts the shard's threads, the audit log, the export of traces and the cluster member.
//! 4. `serve` accepts clients, and starts the background tasks, the continuous backup and push delivery.

mod claim;
mod log;
mod recover;
mod run;
mod serve;

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::task::JoinSet;

pub(super) use self::claim::Files;
use self::claim::QuicListener;
use super::api::StartingApi;
use super::{Broker, BrokerBuilder};
use crate::config::Config;
use crate::health::Health;
use crate::outbound::push::Origins;
use crate::service::monitoring::alerts::Alerts;
use crate::start_error::StartError;

/// The parts of a broker that the first stage makes, and that the others pass on to the last.
struct Base {
    config: Config,
    health: Health,
    alerts: Arc<Alerts>,
    quic: QuicListener,
    /// The address of the health and metrics endpoints.
    http: Option<SocketAddr>,
    api: StartingApi,
    push_origins: Origins,
    has_manual_clock: bool,
    /// The time against which this start checks its certificates.
    wall_us: u64,
}

impl Broker {
    /// Starts a broker with settings that its builder has validated.
    ///
    /// An `async fn` is compiled in the crate that polls it, with everything that it awaits or spawns. Returning a trait
    /// object makes this crate compile the server, once, instead of every program that starts a broker.
    #[inline(never)]
    pub(super) fn launch(builder: BrokerBuilder) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async {
            let mut tasks = JoinSet::new();
            let started = Box::pin(try_start(builder, &mut tasks)).await;
            // After a failed start, this frees the HTTP address. After a successful one, `tasks` is empty.
            tasks.shutdown().await;
            started
        })
    }
}

/// Runs the stages. On success the spawned tasks move from `tasks` into the broker.
async fn try_start(builder: BrokerBuilder, tasks: &mut JoinSet<()>) -> Result<Broker, StartError> {
    let claimed = Box::pin(claim::claim(builder, tasks)).await?;
    let recovered = Box::pin(recover::recover(claimed)).await?;
    let running = Box::pin(run::run(recovered, tasks)).await?;
    serve::serve(running, tasks)
}

fn threads_error(config: &Config, error: std::io::Error) -> StartError {
    StartError::io("start threads for", &config.data, error)
}

fn member_error(config: &Config, error: std::io::Error) -> StartError {
    StartError::io("start the cluster member in", &config.data, error)
}
