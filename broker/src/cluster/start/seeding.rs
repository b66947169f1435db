//! The step of a broker's startup that founds or joins a cluster through its seeds.

use std::io;
use std::net::{SocketAddr, UdpSocket};

use tokio::task::spawn_blocking;

use super::founding::{self, Origin};
use super::member;
use crate::cluster::ClusterSecret;
use crate::cluster::forming::seeds::{Formed, Newcomer};
use crate::cluster::forming::setup;
use crate::config::Config;
use crate::data_dir::{Store, first_token, shard_options};
use crate::health::{Health, Stage};
use crate::start_error::StartError;

/// Makes the data directory a member's, unless it is one already or no seeds are set. This waits for the other seeds
/// for as long as necessary. Returns the peer socket if it had to be bound.
pub(crate) async fn form(
    config: &Config,
    storage: &Store,
    listen: SocketAddr,
    secret: Option<ClusterSecret>,
    health: &Health,
) -> Result<Option<UdpSocket>, StartError> {
    let failed = |error| StartError::io("form a cluster with", &config.data, error);
    let seeds = config.cluster.seed_addresses()?;
    let Some(secret) = secret.filter(|_| !seeds.is_empty()) else {
        return Ok(None);
    };
    let options = shard_options(config).log;
    let Some(has_data) =
        setup::has_single_data(storage.clone(), options.clone()).await.map_err(failed)?
    else {
        return Ok(None);
    };
    let (socket, addresses) = member::bind_addresses(config, listen).map_err(failed)?;
    let newcomer = Newcomer {
        seeds,
        secret,
        addresses: addresses.clone(),
        has_data,
        dialled: Default::default(),
    };
    health.set_stage(Stage::Forming);
    let forming = newcomer.form(socket.try_clone().map_err(failed)?);
    let formed = Box::pin(forming).await.map_err(failed)?;
    health.set_stage(Stage::Recovering);
    if let Formed::Join(id, admission) = formed {
        let saved =
            setup::save_admission(&config.data, storage.clone(), options, id, addresses, admission)
                .await;
        return saved.map(|()| Some(socket)).map_err(failed);
    }

    let mut own = config.clone();
    own.cluster.advertise = Some(addresses.client);
    own.cluster.peer_advertise = Some(addresses.peer);
    let file = config.data.join(first_token::FILE);
    let storage = storage.clone();
    let found = move || {
        let founded = founding::found(&own, storage, Origin::SingleBroker, Some(&file))?;
        let token_file = file.exists().then(|| file.display().to_string());
        tracing::info!(cluster = founded.cluster_id, token_file, "founded the cluster");
        Ok(Some(socket))
    };
    let founded = spawn_blocking(found).await;
    founded.map_err(|error| failed(io::Error::other(error)))?
}
