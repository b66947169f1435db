//! Founds, starts and stops a cluster of three child processes on loopback.

use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use millpond_broker::BrokerBuilder;
use millpond_broker::internal::tls;
use millpond_client::Client;
use millpond_protocol::call::ClusterView;
use tokio::time::{sleep, timeout};

use super::directory::{Directory, Slot};
use super::process::BrokerProcess;
use crate::commands::cluster::{found, status};
use crate::connect;
use crate::failure::{ClusterError, Failure};
use crate::global::{GlobalArgs, ServerSource};

/// The time limit for each step that waits for a leader or for a broker's vote.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause before such a step is tried again.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often a broker is invited. An election makes its token invalid.
const JOIN_ATTEMPTS: u32 = 3;

pub struct LocalCluster {
    /// The brokers that have started and have not been seen to exit, by address. They are dropped before the directory.
    pub brokers: Vec<BrokerProcess>,
    pub directory: Directory,
    /// The options with which this process connects to the cluster, once it has started.
    pub global: GlobalArgs,
    pub(super) config: Option<PathBuf>,
    /// The API token that was created, if the configuration asks for one.
    pub(super) first_token: Option<String>,
}

impl LocalCluster {
    /// Prepares a cluster whose brokers read the configuration file `config`. Starts nothing.
    pub fn new(directory: Directory, config: Option<PathBuf>, global: &GlobalArgs) -> Self {
        Self { brokers: Vec::new(), directory, global: global.clone(), config, first_token: None }
    }

    /// Like [`new`](Self::new), but writes the configuration file into a temporary directory first.
    pub fn temporary(
        directory: Directory,
        config: &str,
        global: &GlobalArgs,
    ) -> Result<Self, Failure> {
        let file = directory.path().join("millpond.toml");
        std::fs::write(&file, config).map_err(|error| Failure::System {
            what: "cannot write the cluster's configuration",
            error,
        })?;
        Ok(Self::new(directory, Some(file), global))
    }

    /// Starts the existing members, adds the missing ones, and waits until all three vote.
    pub async fn start(&mut self) -> Result<ClusterView, Failure> {
        let slots = self.directory.slots().into_iter();
        let (mut members, mut missing): (Vec<_>, Vec<_>) = slots.partition(Slot::is_member);
        if members.is_empty() {
            let founder = missing.remove(0);
            self.found(&founder).await?;
            members.push(founder);
        }
        self.global.server = self.directory.server();
        self.global.server_source = ServerSource::Given;
        self.global.ca = Some(tls::ca_path(&members[0].data));
        for slot in members {
            let started = BrokerProcess::start(slot, self.config.as_deref(), None).await?;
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
        client.close().await?;
        Ok(view)
    }

    /// Starts a member again whose process has exited.
    pub async fn restart(&mut self, index: usize) -> Result<(), Failure> {
        let slot = self.brokers[index].slot.clone();
        self.brokers[index] = BrokerProcess::start(slot, self.config.as_deref(), None).await?;
        Ok(())
    }

    /// Shuts all brokers down.
    pub async fn stop(&mut self) {
        join_all(self.brokers.iter_mut().map(BrokerProcess::stop)).await;
    }

    async fn found(&mut self, slot: &Slot) -> Result<(), Failure> {
        let mut builder = BrokerBuilder::load(self.config.as_deref())?;
        builder.config_mut().data.clone_from(&slot.data);
        builder.config_mut().listen = slot.address;
        builder.cluster_mut().advertise = Some(slot.address.to_string());
        builder.cluster_mut().peer_advertise = Some(slot.peer_advertise.to_string());
        let format = self.global.output;
        let founded = found::with_progress(builder, BrokerBuilder::found_cluster, format).await?;
        // A token in the environment belongs to some other broker.
        self.global.token = founded.first_token.clone();
        self.global.token_file = None;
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
            match BrokerProcess::start(slot.clone(), self.config.as_deref(), Some(&token)).await {
                Err(_) if attempt < JOIN_ATTEMPTS && !slot.is_member() => attempt += 1,
                result => return result,
            }
        }
    }

    /// Repeats `step` until it has a result, or fails in a way that waiting cannot cure.
    pub async fn wait_for<T>(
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
}
