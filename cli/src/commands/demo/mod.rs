//! `millpond demo`: runs a temporary broker or cluster on loopback, with a workload that keeps failing in typical ways.

mod tasks;
mod topics;
mod workload;

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use millpond_broker::BrokerBuilder;
use millpond_broker::internal::tls;
use millpond_client::{Client, TokenOptions};
use serde_json::json;
use tempfile::TempDir;

use self::workload::{RETRIED_ORDER, Workload};
use crate::commands::cluster::{Directory, LocalCluster, PORT_MAX};
use crate::connect;
use crate::failure::Failure;
use crate::global::{GlobalArgs, ServerSource};
use crate::output::{self, Format};
use crate::process::signal::Signals;
use crate::values::{duration, text};

/// Run a temporary broker with an application of tasks, and watch one task survive an outage.
///
/// An imaginary shop runs eight tasks on one queue. Its bank goes down and comes back, which you can follow in the
/// terminal and in the web console. The broker listens only on loopback. Ctrl-C stops it and deletes its data. A second
/// Ctrl-C exits at once and leaves its directory behind, as `millpond-demo-*` under TMPDIR.
///
/// With --output json, it prints only one object, with `console`, `token`, `read_only_token`, `key`, `server`, `ca`,
/// `data` and `pid`.
#[derive(Debug, Args)]
pub struct DemoArgs {
    /// The console's TCP port. With --cluster, the members use the 23 ports from this one on [default: a free one].
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..=i64::from(PORT_MAX)))]
    port: Option<u16>,
    /// Run a cluster of three brokers instead of one.
    #[arg(long)]
    cluster: bool,
    /// How long each outage lasts, and each pause between two outages. From 1s to 30m.
    #[arg(long, value_name = "DURATION", default_value = "45s", value_parser = parse_outage)]
    outage: Duration,
    /// Show topics and subscriptions instead of tasks, with ordered keys, delays, a rate limit and a schedule.
    ///
    /// The shop then publishes about five messages a second. `orders/billing` shows retries, as for the order A-10005,
    /// and dead letters with several causes. `orders/warehouse` has an open circuit breaker, and `orders/analytics` a
    /// backlog without a consumer. `emails/sender` shows delays, a rate limit and expiry. In `webhooks/delivery`,
    /// ordered keys wait behind retries.
    ///
    /// A redriven dead letter succeeds, as if its problem had been fixed. Truncated JSON fails again until you send a
    /// corrected copy.
    #[arg(long, conflicts_with = "outage")]
    topics: bool,
}

/// Starts the demo, prints how to reach it, and runs until a stop signal.
pub async fn run(args: &DemoArgs, global: &GlobalArgs) -> Result<(), Failure> {
    let mut signals = Signals::listen()?;
    if args.cluster {
        Box::pin(on_cluster(args, global, &mut signals)).await
    } else {
        Box::pin(on_one_broker(args, global, &mut signals)).await
    }
}

async fn on_one_broker(
    args: &DemoArgs,
    global: &GlobalArgs,
    signals: &mut Signals,
) -> Result<(), Failure> {
    let failed = |error| Failure::System { what: "cannot create the demo's directory", error };
    let directory = TempDir::with_prefix(PREFIX).map_err(failed)?;
    let file = directory.path().join("millpond.toml");
    std::fs::write(&file, CONFIG).map_err(failed)?;
    let data = directory.path().join("data");
    let loopback = |port| SocketAddr::from(([127, 0, 0, 1], port));
    let mut builder = BrokerBuilder::load(Some(&file))?;
    let config = builder.config_mut();
    config.data = data.clone();
    config.listen = loopback(0);
    config.http = None;
    builder.api_mut().listen = Some(loopback(args.port.unwrap_or(0)));
    let broker = Box::pin(builder.start()).await?;
    let global = GlobalArgs {
        server: broker.url(),
        server_source: ServerSource::Given,
        ca: Some(tls::ca_path(&data)),
        token: broker.first_token().map(str::to_owned),
        token_file: None,
        ..global.clone()
    };
    let api = broker.api_url().unwrap_or_default();
    let result = tokio::select! {
        result = Box::pin(show(args, &global, &api, directory.path())) => result,
        error = broker.failed() => Err(error.into()),
        _ = signals.requested() => Ok(()),
    };
    let stopped = broker.shutdown().await;
    result.and(stopped.map_err(Failure::from))
}

async fn on_cluster(
    args: &DemoArgs,
    global: &GlobalArgs,
    signals: &mut Signals,
) -> Result<(), Failure> {
    let mut cluster =
        LocalCluster::temporary(Directory::temporary(PREFIX, args.port)?, CONFIG, global)?;
    let running = async {
        cluster.start().await?;
        let api = format!("http://{}", cluster.brokers[0].slot.api);
        show(args, &cluster.global, &api, cluster.directory.path()).await
    };
    let result = tokio::select! {
        result = Box::pin(running) => result,
        _ = signals.requested() => Ok(()),
    };
    cluster.stop().await;
    result
}

/// Fills the broker, prints how to reach it, and keeps the workload going. Returns only on a failure.
async fn show(
    args: &DemoArgs,
    global: &GlobalArgs,
    api: &str,
    directory: &Path,
) -> Result<(), Failure> {
    let client = connect::connect(global).await?;
    let viewer = read_only_token(&client).await?;
    let mut workload = Workload::new(global.output);
    if args.topics {
        topics::open(&client, &mut workload).await?;
        introduce(global, api, directory, &viewer, topics::TOUR, "status")?;
    } else {
        let token = global.token.as_deref().unwrap_or_default();
        let story = tasks::open(&client, api, token, &mut workload).await?;
        introduce(global, api, directory, &viewer, tasks::TOUR, "task list")?;
        workload.spawn("bank", story.run(args.outage, global.output));
    }
    std::future::pending().await
}

/// Prints how to reach the demo, what to look at, and a command to try.
fn introduce(
    global: &GlobalArgs,
    api: &str,
    directory: &Path,
    viewer: &str,
    tour: &str,
    command: &str,
) -> Result<(), Failure> {
    let server = &global.server;
    let console = format!("{api}/");
    let ca = global.ca.as_deref().unwrap_or(Path::new(""));
    let token = global.token.as_deref().unwrap_or_default();
    if global.output == Format::Json {
        output::json(&json!({
            "console": console,
            "token": token,
            "read_only_token": viewer,
            "key": RETRIED_ORDER,
            "server": server,
            "ca": ca.display().to_string(),
            "data": directory.display().to_string(),
            "pid": std::process::id(),
        }))
    } else {
        output::line(format!(
            "The demo is running. Open the console:\n  {console}\n\n\
             Log in with one of these tokens:\n  full rights  {token}\n  read-only    {viewer}\n\n\
             Things to look at:\n{tour}\n\n\
             What happened to order {key}? Type that key into the console's search box.\n\n\
             To use the command line or a library, run this in another shell:\n  \
             export MILLPOND_SERVER={server} MILLPOND_API={api} MILLPOND_CA={} MILLPOND_TOKEN={token}\n  millpond message find --key {key}\n  millpond {command}\n\n\
             Ctrl-C stops the demo and deletes its data.\n",
            text::shell_word(ca),
            key = RETRIED_ORDER,
        ))
    }
}

async fn read_only_token(client: &Client) -> Result<String, Failure> {
    let options = TokenOptions::new().allow("read:*".parse().expect("the scope is valid"));
    Ok(client.new_token_with("viewer", options).await?.token)
}

/// Parses the length of an outage. In a longer one, the queue would reach its limit and drop waiting jobs.
fn parse_outage(text: &str) -> Result<Duration, String> {
    match duration::parse_ms(text).map_err(|error| error.to_string())? {
        ms @ 1_000..=1_800_000 => Ok(Duration::from_millis(ms)),
        _ => Err("the duration must be from 1s to 30m".to_owned()),
    }
}

const PREFIX: &str = "millpond-demo-";
/// Small files keep the start quick. Other users of the machine can reach loopback, so tokens are required.
const CONFIG: &str = r#"require_tokens = true
first_token = "admin"
log.segment_bytes = "8MiB"
disk.reserve_bytes = "8MiB"
"#;
