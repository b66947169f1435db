//! `millpond outbox relay`: runs the relay in this process. Logs to standard error, and prints a summary at its end.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use futures_util::FutureExt;
use millpond_api::json;
use millpond_broker::internal::http::{self, Hosts, HttpSource};
use millpond_broker::internal::log_metrics;
use millpond_client::Client;
use millpond_client::internal::watch_over_http;
use millpond_outbox::{Database, Dependency, Mode, Monitor, Relay, Summary, Table, reconnect_wait};
use millpond_parse::address;
use tokio::time::{sleep, timeout};

use super::DatabaseArgs;
use crate::connect;
use crate::failure::Failure;
use crate::global::GlobalArgs;
use crate::output::{self, Format};
use crate::process::logging::{self, LogFormat, log_to_stderr};
use crate::process::signal::Signals;
use crate::values::duration;

/// Publish the table's rows, and delete each once the broker has stored it.
///
/// Several relays may serve one table, and take turns. A relay waits through outages of the database and the broker.
/// SIGTERM, SIGHUP or Ctrl-C stops it after its current round, with exit code 0.
#[derive(Debug, Args)]
pub struct RelayArgs {
    #[command(flatten)]
    database: DatabaseArgs,
    /// Serve /healthz, /ready and /metrics on this TCP address.
    #[arg(long, value_name = "ADDR", value_parser = address::parse)]
    http: Option<SocketAddr>,
    /// Exit when no row is left to send, or at the first outage. The exit code is 5 if a row failed or had to wait.
    #[arg(long)]
    once: bool,
    /// How often to look for rows while there are none.
    #[arg(long, value_name = "DURATION", default_value = "100ms", value_parser = parse_interval)]
    poll_interval: Duration,
    /// The log format. Set RUST_LOG to choose the log level.
    #[arg(long, value_name = "FORMAT", value_enum, default_value_t)]
    log_format: LogFormat,
}

pub async fn run(args: &RelayArgs, global: &GlobalArgs) -> Result<(), Failure> {
    let database = args.database.database()?;
    let table = args.database.table();
    let mode = if args.once { Mode::Once } else { Mode::Continuous };
    let mut signals = Signals::listen()?;
    log_to_stderr(args.log_format)?;
    let format = global.output;
    let monitor = Arc::new(Monitor::default());
    if let Some(address) = args.http {
        let address = serve_http(address, &monitor, database.clone(), table.clone()).await?;
        let printed = logging::print(move || match format {
            Format::Json => output::json(&serde_json::json!({"http": address})),
            Format::Human => output::line(format!("http: {address}")),
        });
        printed.await?;
    }

    let start = Box::pin(async {
        let relay = Relay::connect(database, table.clone(), mode, Arc::clone(&monitor)).await?;
        Ok::<_, Failure>((relay, connect_to_broker(global, mode, &monitor).await?))
    });
    let started = tokio::select! {
        started = start => Some(started?),
        _ = signals.requested() => None,
    };
    let mut result = Ok(());
    if let Some((relay, client)) = started {
        let stop = signals.requested().map(drop);
        result = tokio::select! {
            result = Box::pin(relay.run(&client, args.poll_interval, stop)) => result,
            never = Box::pin(watch_over_http(&client)) => match never {},
        };
        // The rows of any messages in flight are still in the table, so there is no need to wait for them.
        let _ = timeout(CLOSE_TIMEOUT, client.close()).await;
    }

    let summary = monitor.summary();
    let failed = summary.failed;
    let waiting = summary.waiting_topics.len();
    if matches!(mode, Mode::Once) {
        // The summary is this command's result, so it waits for its reader.
        print(&summary, table, format)?;
    } else {
        let table = table.clone();
        logging::print(move || print(&summary, &table, format)).await?;
    }
    result?;
    match (mode, signals.requested().now_or_never()) {
        (Mode::Once, Some(stop)) => Err(Failure::Stopped(stop)),
        (Mode::Once, None) if failed > 0 || waiting > 0 => {
            Err(Failure::RowsLeft { failed, waiting })
        }
        (Mode::Once, None) if monitor.blocked_rows() > 0 => {
            Err(Failure::RowsBlocked(monitor.blocked_rows()))
        }
        _ => Ok(()),
    }
}

/// Makes the first connection. The client makes all later ones itself.
async fn connect_to_broker(
    global: &GlobalArgs,
    mode: Mode,
    monitor: &Monitor,
) -> Result<Client, Failure> {
    let mut failures = 0;
    loop {
        match connect::connect(global).await {
            Err(failure) if mode == Mode::Continuous && failure.is_retriable() => {
                monitor.down(Dependency::Broker, failure);
            }
            result => return result,
        }
        sleep(reconnect_wait(failures)).await;
        failures = failures.saturating_add(1);
    }
}

/// Starts the tasks that serve readiness and metrics, and returns the address that they listen on.
async fn serve_http(
    address: SocketAddr,
    monitor: &Arc<Monitor>,
    database: Database,
    table: Table,
) -> Result<SocketAddr, Failure> {
    let failed = |error| Failure::System { what: "cannot listen on the address of --http", error };
    let listener = tokio::net::TcpListener::bind(address).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    let hosts = Hosts::of_listener(address);
    tokio::spawn(http::serve(listener, hosts, Arc::new(Endpoints(Arc::clone(monitor)))));
    let monitor = Arc::clone(monitor);
    tokio::spawn(async move { monitor.watch_backlog(&database, &table).await });
    Ok(address)
}

struct Endpoints(Arc<Monitor>);

impl HttpSource for Endpoints {
    async fn readiness(&self) -> Result<(), Vec<String>> {
        self.0.readiness()
    }

    async fn metrics(&self) -> String {
        log_metrics("millpond_outbox") + &self.0.metrics()
    }
}

fn print(summary: &Summary, table: &Table, format: Format) -> Result<(), Failure> {
    if format == Format::Json {
        let mut object = json::value(summary);
        object["table"] = table.to_string().into();
        return output::json(&object);
    }
    let mut fields = vec![
        ("published", summary.published.to_string()),
        ("duplicates", summary.duplicates.to_string()),
        ("failed", summary.failed.to_string()),
    ];
    let waiting = summary.waiting_topics.iter();
    fields.extend(waiting.map(|one| ("waiting", format!("{}: {}", one.topic, one.error))));
    output::fields(&fields)
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    match duration::parse(text) {
        Ok(interval) if interval.is_zero() || interval > POLL_INTERVAL_MAX => {
            Err("the interval must be from 1ms to 1m".to_owned())
        }
        parsed => parsed.map_err(|error| error.to_string()),
    }
}

/// A late ack is recorded by the next round, which below feature level 7 must come well within the idempotency window.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(60);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
