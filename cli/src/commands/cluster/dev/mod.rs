//! `millpond cluster dev`: runs a cluster of three brokers on this machine, as child processes.
//!
//! The brokers are ordinary members, started with `millpond serve`. A broker that exits is not restarted, so that users can
//! watch a failover. None outlives this process: they are stopped on the way out, and the kernel kills them if this
//! process is killed.

mod directory;
mod local;
mod process;

use std::path::{Path, PathBuf};

use clap::Args;
use futures_util::future::select_all;
use millpond_broker::BrokerBuilder;
use millpond_protocol::call::ClusterView;
use serde_json::{Value, json};

pub use self::directory::{Directory, PORT_MAX};
pub use self::local::LocalCluster;
use self::process::BrokerProcess;
use crate::failure::Failure;
use crate::global::GlobalArgs;
use crate::output::{self, Column, Format};
use crate::process::signal::Signals;
use crate::values::text;

/// Run a cluster of three brokers on this machine, for development.
///
/// The data is temporary, unless --data names a directory to keep it in. The command keeps running if a broker is
/// killed, so that you can try a failover. Ctrl-C stops all three.
#[derive(Debug, Args)]
pub struct DevArgs {
    /// The first broker's port for clients: UDP for QUIC, and TCP for the HTTP and SQS APIs. The others use PORT+10 and
    /// PORT+20, and each also uses the next two ports, for its peers and for metrics [default: 7400, or the port with which --data was first used].
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..=i64::from(PORT_MAX)))]
    port: Option<u16>,
    /// A TOML configuration file for all three brokers. Its addresses and its data directory are ignored.
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// Starts the cluster, prints how to reach it, and runs until a stop signal.
pub async fn run(args: &DevArgs, global: &GlobalArgs, mut signals: Signals) -> Result<(), Failure> {
    // Check the configuration before any directory is created.
    drop(BrokerBuilder::load(args.config.as_deref())?);
    let ignored = Vec::from_iter(process::ignored_variables()).join(", ");
    if !ignored.is_empty() {
        let text = format!(
            "a development cluster ignores {ignored}; give its settings in a file, with --config"
        );
        output::warn(global.output, text);
    }
    let directory = Directory::open(global.data.as_deref(), args.port)?;
    let mut cluster = LocalCluster::new(directory, args.config.clone(), global);
    let result = tokio::select! {
        result = cluster.run() => result,
        _ = signals.requested() => Ok(()),
    };
    cluster.stop().await;
    result
}

impl LocalCluster {
    /// Starts the brokers, and then reports each one that exits. Returns only on a failure.
    async fn run(&mut self) -> Result<(), Failure> {
        let view = self.start().await?;
        self.report(&view)?;
        while !self.brokers.is_empty() {
            let exits = self.brokers.iter_mut().map(|one| Box::pin(one.exited()));
            let (how, index, _) = select_all(exits).await;
            let slot = self.brokers.remove(index).slot;
            let message = format!(
                "broker {} has stopped ({how}); you can run it yourself with: {}",
                slot.address,
                process::command_line(&slot, self.config.as_deref())
            );
            output::warn(self.global.output, message);
        }
        // The user may have started them again, and they need their directories.
        std::future::pending().await
    }

    fn report(&self, view: &ClusterView) -> Result<(), Failure> {
        let server = self.directory.server();
        let ca = self.global.ca.as_deref().unwrap_or(Path::new(""));
        if self.global.output == Format::Json {
            return output::json(&json!({
                "server": server,
                "ca": ca.display().to_string(),
                "data": self.directory.path().display().to_string(),
                "first_token": self.first_token,
                "pid": std::process::id(),
                "leader": view.leader,
                "members": self.brokers.iter().map(broker_json).collect::<Value>(),
            }));
        }
        let columns = [
            Column::Left("ADDRESS"),
            Column::Left("ROLE"),
            Column::Right("PID"),
            Column::Left("HTTP"),
            Column::Left("API"),
            Column::Left("LOG"),
        ];
        let row = |broker: &BrokerProcess| {
            let address = broker.slot.address.to_string();
            let member = view.members.iter().find(|one| one.address == address);
            vec![
                address,
                member.map(|one| one.role.clone()).unwrap_or_default(),
                broker.process.id().to_string(),
                broker.slot.http.to_string(),
                broker.slot.api.to_string(),
                broker.slot.log.display().to_string(),
            ]
        };
        output::table(&columns, self.brokers.iter().map(row), "no brokers")?;
        let ca = text::shell_word(ca);
        let url = |broker: &BrokerProcess| format!("http://{}", broker.slot.api);
        let apis = Vec::from_iter(self.brokers.iter().map(url)).join(",");
        let token = self.first_token.as_ref();
        let token = token.map(|token| format!(" MILLPOND_TOKEN={token}"));
        let fate = if self.directory.is_temporary() { "deletes" } else { "keeps" };
        output::line(format!(
            "\nThe cluster is ready. Give client commands these options:\n  --server {server} --ca {ca}\n\
             or set them once in another shell:\n  export MILLPOND_SERVER={server} MILLPOND_API={apis} MILLPOND_CA={ca}{}\n\
             Kill a broker to try a failover. Ctrl-C stops the cluster and {fate} its data.",
            token.unwrap_or_default()
        ))
    }
}

fn broker_json(broker: &BrokerProcess) -> Value {
    json!({
        "address": broker.slot.address,
        "peer_address": broker.slot.peer_address,
        "http": broker.slot.http,
        "api": broker.slot.api,
        "data": broker.slot.data.display().to_string(),
        "log": broker.slot.log.display().to_string(),
        "pid": broker.process.id(),
    })
}
