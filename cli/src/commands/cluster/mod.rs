//! `millpond cluster`: founds, inspects and changes a replicated cluster.

mod dev;
mod found;
mod members;
mod status;
mod survivor;

use clap::Subcommand;

pub use self::dev::{Directory, LocalCluster, PORT_MAX};
use crate::admin::confirm::ConfirmArgs;
use crate::connect;
use crate::failure::Failure;
use crate::global::GlobalArgs;
use crate::process::signal::Signals;

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    // The variants without a doc comment take their help text from their argument structs.
    Init(found::InitArgs),
    #[command(flatten)]
    Request(ClusterRequest),
    Recover(found::RecoverArgs),
    Dev(dev::DevArgs),
}

/// The commands that the leader carries out.
#[derive(Debug, Subcommand)]
pub enum ClusterRequest {
    /// Print a token with which one new broker can join.
    ///
    /// Pass it to `millpond serve --join`. It works once, for an hour, and only while the same broker leads.
    Invite,
    /// Show the members, their roles and how far they lag behind the leader.
    #[command(visible_aliases = ["list", "show"])]
    Status,
    /// Hand leadership over to another member, and wait until it serves.
    Transfer {
        /// The ID, address or peer address of the next leader [default: the most current follower].
        member: Option<String>,
    },
    /// Remove a member for good.
    ///
    /// The member stops, and can return only with an empty data directory and a new invitation. The removal is refused
    /// if the remaining voters that respond would not be a majority.
    Remove {
        /// The member's ID, address or peer address.
        member: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Finish a rolling upgrade: let the cluster use the features of the version that all members now run.
    ///
    /// No member can go back to an older version afterwards.
    Upgrade {
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

/// Runs a `cluster` subcommand. A stop signal cancels it immediately, except that `dev` first stops its brokers.
pub async fn run(command: ClusterCommand, global: &GlobalArgs) -> Result<(), Failure> {
    let mut signals = Signals::listen()?;
    let cancellable: futures_util::future::LocalBoxFuture<'_, _> = match command {
        ClusterCommand::Dev(args) => return Box::pin(dev::run(&args, global, signals)).await,
        ClusterCommand::Init(args) => Box::pin(found::init(args, global)),
        ClusterCommand::Recover(args) => Box::pin(found::recover(args, global)),
        ClusterCommand::Request(request) => Box::pin(send(request, global)),
    };
    tokio::select! {
        result = cancellable => result,
        stop = signals.requested() => Err(Failure::Stopped(stop)),
    }
}

async fn send(request: ClusterRequest, global: &GlobalArgs) -> Result<(), Failure> {
    let client = connect::connect(global).await?;
    let format = global.output;
    let result = match request {
        ClusterRequest::Invite => members::invite(&client, format).await,
        ClusterRequest::Upgrade { confirm } => members::upgrade(&client, confirm, format).await,
        ClusterRequest::Status => status::run(&client, format).await,
        ClusterRequest::Transfer { member } => {
            members::transfer(&client, member.as_deref(), format).await
        }
        ClusterRequest::Remove { member, confirm } => {
            members::remove(&client, &member, confirm, format).await
        }
    };
    client.close().await?;
    result
}
