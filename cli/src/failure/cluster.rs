//! The failures of the `cluster` commands that do not come from a broker.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    #[error(
        "recovery loses every acknowledged write that this member had not received, and the other members can never \
         rejoin with their data; if a majority of them cannot be started again, repeat the command with --accept-loss"
    )]
    LossNotAccepted,
    #[error("{successor} has not taken over within {waited:?}; see `millpond cluster status`")]
    NotTransferred { successor: String, waited: Duration },
    #[error(
        "{} is not empty and was not created by `millpond cluster dev`; name a new directory with --data, or omit \
         --data and unset MILLPOND_DATA to use a temporary one", .0.display()
    )]
    DevForeignDirectory(PathBuf),
    #[error(
        "the cluster in {} was founded with --port {port}, and its members cannot move; use that port, or another \
         directory", path.display()
    )]
    DevPortChanged { path: PathBuf, port: u16 },
    #[error("broker {address} did not start: {cause}{}", port_hint(cause))]
    DevStart { address: SocketAddr, cause: String },
    #[error("the cluster could not {goal} within {waited:?}; the brokers last logged:{logs}")]
    DevStalled { goal: &'static str, waited: Duration, logs: String },
}

/// A broker's error about an address names a flag of `serve`, which `cluster dev` and `demo` do not have.
fn port_hint(cause: &str) -> &'static str {
    if cause.contains("already in use") { " (for `cluster dev`, use --port)" } else { "" }
}
