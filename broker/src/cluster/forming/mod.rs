//! Decides which brokers are members of the cluster, and at which feature level it runs.
//!
//! | module | purpose |
//! |---|---|
//! | `setup` | founds, joins and recovers a cluster, before the broker starts |
//! | `seeds` | finds the brokers with which to form a cluster, and admits those that know its secret |
//! | `membership` | invites, promotes and removes members |
//! | `former` | stops the members of the cluster from before a recovery |
//! | `upgrade` | raises the feature level after a rolling upgrade |

pub mod former;
pub mod membership;
pub mod seeds;
pub mod setup;
pub mod upgrade;
