//! `millpond cluster dev`: runs a cluster of three brokers on this machine, as child processes.
//!
//! The brokers are ordinary members, started with `millpond serve`. A broker that exits is not restarted, so that users can
//! watch a failover. None outlives this process: they are stopped on the way out, and the kernel kills them if this
//! process is killed.

mod directory;
mod process;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use futures_util::future::{join_all, select_all};
use millpond_broker::{BrokerBuilder, tls};
use millpond_client::Client;
use millpond_protocol::call::ClusterView;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use self::directory::{Directory, PORT_MAX, Slot};
use self::process::BrokerProcess;
use super::{found, status};
use crate::connect;
use crate::failure::{ClusterError, Failure};
use crate::global::GlobalArgs;
use crate::output::{self, Column, Format};
use crate::process::signal::Signals;
use crate::values::text;

/// The time limit for each step that waits for a leader or for a broker's vote.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause before such a step is tried again.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often a broker is invited. An election makes its token invalid.
const JOIN_ATTEMPTS: u32 = 3;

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
    let builder = BrokerBuilder::load(args.config.as_deref())?;
    let directory = Directory::open(global.data.as_deref(), args.port)?;
    let mut cluster = DevCluster {
        directory: &directory,
        config: args.config.as_deref(),
        global: global.clone(),
        first_token: None,
        brokers: Vec::new(),
    };
    let result = tokio::select! {
        result = cluster.run(builder) => result,
        _ = signals.requested() => Ok(()),
    };
    join_all(cluster.brokers.iter_mut().map(BrokerProcess::stop)).await;
    result
}

struct DevCluster<'a> {
    directory: &'a Directory,
    config: Option<&'a Path>,
    /// The options with which this process connects to the cluster.
    global: GlobalArgs,
    /// The API token that was created, if the configuration asks for one.
    first_token: Option<String>,
    /// The brokers that have started and have not been seen to exit.
    brokers: Vec<BrokerProcess>,
}

impl DevCluster<'_> {
    /// Starts the brokers, and then reports each one that exits. Returns only on a failure.
    async fn run(&mut self, builder: BrokerBuilder) -> Result<(), Failure> {
        let view = self.start(builder).await?;
        self.report(&view)?;
        while !self.brokers.is_empty() {
            let exits = self.brokers.iter_mut().map(|one| Box::pin(one.exited()));
            let (how, index, _) = select_all(exits).await;
            let slot = self.brokers.remove(index).slot;
            let message = format!(
                "broker {} has stopped ({how}); you can run it yourself with: {}",
                slot.address,
                process::command_line(&slot, self.config)
            );
            output::warn(self.global.output, message);
        }
        // The user may have started them again, and they need their directories.
        std::future::pending().await
    }

    /// Starts the existing members, adds the missing ones, and waits until all three vote.
    async fn start(&mut self, builder: BrokerBuilder) -> Result<ClusterView, Failure> {
        let slots = self.directory.slots().into_iter();
        let (mut members, mut missing): (Vec<_>, Vec<_>) = slots.partition(Slot::is_member);
        if members.is_empty() {
            let founder = missing.remove(0);
            self.found(builder, &founder).await?;
            members.push(founder);
        }
        self.global.server = self.directory.server();
        self.global.ca = Some(tls::ca_path(&members[0].data));
        for slot in members {
            let started = BrokerProcess::start(slot, self.config, None).await?;
            self.brokers.push(started);
        }
        let connect = async || connect::connect(&self.global).await.map(Some);
        let client = self.wait_for("elect a leader", connect).await?;
        for slot in missing {
            let started = self.join(&client, slot).await?;
            self.brokers.push(started);
        }
        self.brokers.sort_by_key(|broker| broker.slot.address);
        let all_vote = async || {
            let view = client.cluster_status().await?;
            Ok((status::voters(&view) >= status::VOTERS_MIN).then_some(view))
        };
        let view = self.wait_for("get three voters", all_vote).await?;
        client.close().await;
        Ok(view)
    }

    async fn found(&mut self, mut builder: BrokerBuilder, slot: &Slot) -> Result<(), Failure> {
        builder.config_mut().data.clone_from(&slot.data);
        builder.config_mut().listen = slot.address;
        builder.cluster_mut().advertise = Some(slot.address.to_string());
        builder.cluster_mut().peer_advertise = Some(slot.peer_address.to_string());
        let format = self.global.output;
        let founded = found::with_progress(builder, BrokerBuilder::found_cluster, format).await?;
        // A token in the environment belongs to some other broker.
        (self.global.token, self.global.token_file) = (founded.first_token.clone(), None);
        self.first_token = founded.first_token;
        Ok(())
    }

    /// Starts a broker on an empty directory. It replaces the member at its address, if there is one: that member's
    /// directory was deleted, or an earlier run ended while it was joining.
    async fn join(&self, client: &Client, slot: Slot) -> Result<BrokerProcess, Failure> {
        let address = slot.address.to_string();
        let invite = async || {
            let view = client.cluster_status().await?;
            if let Some(old) = view.members.iter().find(|one| one.address == address) {
                client.remove_member(&old.id).await?;
            }
            Ok(Some(client.invite_member().await?.token))
        };
        let mut attempt = 1;
        loop {
            let token = self.wait_for("invite a broker", &invite).await?;
            match BrokerProcess::start(slot.clone(), self.config, Some(&token)).await {
                Err(_) if attempt < JOIN_ATTEMPTS && !slot.is_member() => attempt += 1,
                result => return result,
            }
        }
    }

    /// Repeats `step` until it has a result, or fails in a way that waiting cannot cure.
    async fn wait_for<T>(
        &self,
        goal: &'static str,
        step: impl AsyncFn() -> Result<Option<T>, Failure>,
    ) -> Result<T, Failure> {
        let repeat = async {
            loop {
                match step().await {
                    Ok(Some(result)) => return Ok(result),
                    Err(failure) if !failure.is_retriable() => return Err(failure),
                    _ => sleep(POLL_INTERVAL).await,
                }
            }
        };
        timeout(STEP_TIMEOUT, repeat).await.unwrap_or_else(|_| {
            let logs = self.brokers.iter().map(|broker| {
                format!("\n  {}: {}", broker.slot.address, broker.slot.last_logged())
            });
            Err(Failure::Cluster(ClusterError::DevStalled {
                goal,
                waited: STEP_TIMEOUT,
                logs: logs.collect(),
            }))
        })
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
                broker.pid.to_string(),
                broker.slot.http.to_string(),
                broker.slot.api.to_string(),
                broker.slot.log.display().to_string(),
            ]
        };
        output::table(&columns, self.brokers.iter().map(row), "no brokers")?;
        let ca = text::shell_word(ca);
        let token = self.first_token.as_ref();
        let token = token.map(|token| format!(" MILLPOND_TOKEN={token}"));
        let fate = match self.directory.is_temporary() {
            true => "deletes",
            false => "keeps",
        };
        output::line(format!(
            "\nThe cluster is ready. Give client commands these options:\n  --server {server} --ca {ca}\n\
             or set them once in another shell:\n  export MILLPOND_SERVER={server} MILLPOND_CA={ca}{}\n\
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
        "pid": broker.pid,
    })
}
