//! `millpond demo`: runs a temporary broker or cluster on loopback, with a workload that keeps failing in typical ways.

mod topics;

use std::net::SocketAddr;
use std::path::Path;

use clap::Args;
use millpond_broker::{BrokerBuilder, tls};
use millpond_client::{Client, TokenOptions};
use serde_json::json;
use tempfile::TempDir;

use crate::commands::cluster::{Directory, LocalCluster, PORT_MAX};
use crate::connect;
use crate::failure::Failure;
use crate::global::GlobalArgs;
use crate::output::{self, Format};
use crate::process::signal::Signals;
use crate::values::text;

/// Run a temporary broker with a small failing workload, to explore in the web console.
///
/// An imaginary shop keeps publishing orders, emails and webhooks. Some are delayed, some are retried, and some become
/// dead letters. One subscription has an open circuit breaker, and one has no consumer. The broker listens only on
/// loopback. Ctrl-C stops it and deletes its data. A second Ctrl-C exits at once and leaves its directory behind.
#[derive(Debug, Args)]
pub struct DemoArgs {
    /// The console's TCP port. With --cluster, the members use the 23 ports from this one on [default: a free one].
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..=i64::from(PORT_MAX)))]
    port: Option<u16>,
    /// Run a cluster of three brokers instead of one.
    #[arg(long)]
    cluster: bool,
}

/// Starts the demo, prints how to reach it, and runs until a stop signal.
pub async fn run(args: &DemoArgs, global: &GlobalArgs) -> Result<(), Failure> {
    let mut signals = Signals::listen()?;
    match args.cluster {
        true => Box::pin(on_cluster(args.port, global, &mut signals)).await,
        false => Box::pin(on_one_broker(args.port, global, &mut signals)).await,
    }
}

async fn on_one_broker(
    port: Option<u16>,
    global: &GlobalArgs,
    signals: &mut Signals,
) -> Result<(), Failure> {
    let failed = |error| Failure::System {
        what: "cannot create the demo's directory",
        error,
    };
    let directory = TempDir::with_prefix(PREFIX).map_err(failed)?;
    let file = directory.path().join("millpond.toml");
    std::fs::write(&file, CONFIG).map_err(failed)?;
    let data = directory.path().join("data");
    let loopback = |port| SocketAddr::from(([127, 0, 0, 1], port));
    let mut builder = BrokerBuilder::load(Some(&file))?;
    let config = builder.config_mut();
    (config.data, config.listen, config.http) = (data.clone(), loopback(0), None);
    builder.api_mut().listen = Some(loopback(port.unwrap_or(0)));
    let broker = Box::pin(builder.start()).await?;
    let global = GlobalArgs {
        server: broker.url(),
        is_server_default: false,
        ca: Some(tls::ca_path(&data)),
        token: broker.first_token().map(str::to_owned),
        token_file: None,
        ..global.clone()
    };
    let api = broker.api_url().unwrap_or_default();
    let result = tokio::select! {
        result = Box::pin(show(&global, &api, directory.path())) => result,
        error = broker.failed() => Err(error.into()),
        _ = signals.requested() => Ok(()),
    };
    let stopped = broker.shutdown().await;
    result.and(stopped.map_err(Failure::from))
}

async fn on_cluster(
    port: Option<u16>,
    global: &GlobalArgs,
    signals: &mut Signals,
) -> Result<(), Failure> {
    let mut cluster = LocalCluster::temporary(Directory::temporary(PREFIX, port)?, CONFIG, global)?;
    let running = async {
        cluster.start().await?;
        let api = format!("http://{}", cluster.brokers[0].slot.api);
        show(&cluster.global, &api, cluster.directory.path()).await
    };
    let result = tokio::select! {
        result = Box::pin(running) => result,
        _ = signals.requested() => Ok(()),
    };
    cluster.stop().await;
    result
}

/// Fills the broker, prints how to reach it, and keeps the workload going. Returns only on a failure.
async fn show(global: &GlobalArgs, api: &str, directory: &Path) -> Result<(), Failure> {
    let client = connect::connect(global).await?;
    let viewer = read_only_token(&client).await?;
    let _running = topics::open(&client, global.output).await?;
    let (server, console) = (&global.server, format!("{api}/"));
    let ca = global.ca.as_deref().unwrap_or(Path::new(""));
    let token = global.token.as_deref().unwrap_or_default();
    if global.output == Format::Json {
        output::json(&json!({
            "console": console,
            "token": token,
            "read_only_token": viewer,
            "key": topics::RETRIED_ORDER,
            "server": server,
            "ca": ca.display().to_string(),
            "data": directory.display().to_string(),
            "pid": std::process::id(),
        }))?;
    } else {
        output::line(format!(
            "The demo is running. Open the console:\n  {console}\n\n\
             Log in with one of these tokens:\n  full rights  {token}\n  read-only    {viewer}\n\n\
             What happened to order {key}? Type that key into the console's search box.\n\n\
             Other things to look at:\n{}\n\n\
             To use the command line or a library, run this in another shell:\n  \
             export MILLPOND_SERVER={server} MILLPOND_API={api} MILLPOND_CA={} MILLPOND_TOKEN={token}\n  millpond message find --key {key}\n  millpond status\n\n\
             Ctrl-C stops the demo and deletes its data.",
            topics::TOUR,
            text::shell_word(ca),
            key = topics::RETRIED_ORDER,
        ))?;
    }
    std::future::pending().await
}

async fn read_only_token(client: &Client) -> Result<String, Failure> {
    let options = TokenOptions::new().allow("read:*".parse().expect("the scope is valid"));
    Ok(client.new_token_with("viewer", options).await?.token)
}

const PREFIX: &str = "millpond-demo-";
/// Small files keep the start quick. Other users of the machine can reach loopback, so tokens are required.
const CONFIG: &str = r#"require_tokens = true
first_token = "admin"
log.segment_bytes = "8MiB"
disk.reserve_bytes = "8MiB"
"#;
