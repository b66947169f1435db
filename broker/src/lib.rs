//! The Millpond broker as a library.
//!
//! [`Broker::builder`] runs a broker in this process, as the `millpond serve` command does. [`EmbeddedBroker`] runs one
//! in a temporary directory, for tests.

// ARCHITECTURE.md draws the layers of these modules. System calls that only Linux has are in `host::platform`, beside
// their fallbacks, here as in `wal` and `cli`.

// Imports point down only, which `tests/e2e/layering/` checks. `shard` and `internal` are public for the project's own
// tools and tests.

mod backup;
mod bodies;
mod cluster;
#[warn(missing_docs)]
pub mod config;
mod control_frames;
mod data_dir;
#[warn(missing_docs)]
pub mod embedded;
mod health;
mod host;
mod http;
mod observe;
mod outbound;
mod push;
mod quic;
#[cfg(test)]
#[cfg(repository)]
mod reference_tests;
mod resources;
mod runner;
mod security;
#[warn(missing_docs)]
mod server;
mod service;
#[doc(hidden)]
pub mod shard;
#[warn(missing_docs)]
mod start_error;
mod status;

/// Exports for the project's own programs. They may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::backup::{LostMessages, PurgedMessage, PurgedTopic, Restored, verify_backups};
    pub use crate::cluster::FoundingPlan;
    pub use crate::config::named_files::named_files;
    pub use crate::data_dir::LOG_FOLDER;
    pub use crate::data_dir::cutting::{Cut, CutAt};
    pub use crate::health::backup::versioned_bucket;
    pub use crate::health::problems::{RemedyStep, remedy, task_remedy};
    pub use crate::host::clock;
    pub use crate::http::wire::{WIRE_MEDIA_TYPE, WIRE_PATH};
    pub use crate::observe::metrics::log_lines::{count_dropped_log_line, log_metrics};
    pub use crate::outbound::causes;
    pub use crate::quic::transport;
    pub use crate::resources::disk;
    pub use crate::security::tls;
    pub use crate::server::environment::{Loaded, load_settings, unquote, variable_names};
    pub use crate::server::offline::{
        add_token_at_restore, cut_log, found_on_damaged, inspect_survivor, plan_cut,
        plan_on_damaged, restore, restore_once,
    };
    pub use crate::server::runtime::configured_workers;
    pub use crate::server::stop::{Stopped, shut_down};
    pub use crate::shard::admin::declared::{
        DeclaredPart, Name as DeclaredName, observe as observe_declared,
    };
    pub use crate::shard::records::applying::{LoggedRecord, Position, RecordStep, current_record};
    pub use crate::shard::records::subject::Subject;
    pub use crate::shard::recovery::cut::{Tail, TailRecords};
    pub use crate::shard::requests::direct;
    pub use crate::shard::time::calendar;
    pub use crate::shard::time::clock_steps::ClockStep;
    pub use crate::status::packet_loss::LOSS_PERCENT_MIN;

    pub mod backup {
        pub use crate::backup::*;
    }

    pub mod bodies {
        pub use crate::bodies::{BodyError, read_log};
    }

    pub mod http {
        pub use crate::http::*;
    }

    pub mod command {
        pub use crate::shard::admin::command::*;
    }
}

pub use cluster::Founded;
pub use config::{
    AlertFormat, AlertsConfig, ApiConfig, ApiTls, BackupConfig, ClusterConfig, Config, ConfigError,
    ErasureConfig, ProblemsConfig, PushConfig, PushOriginConfig, TracesConfig,
};
pub use embedded::{ClockError, DrainError, EmbeddedBroker};
pub use server::runtime::runtime;
pub use server::{Broker, BrokerBuilder, BrokerError};
pub use start_error::{Listener, StartError};
