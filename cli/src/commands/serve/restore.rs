//! `millpond serve --restore-from`: a restore for platforms that run only one command.

use std::time::{Duration, Instant};

use clap::Args;
use millpond_broker::BrokerBuilder;
use millpond_broker::internal::backup::{Location, Moment};
use millpond_broker::internal::restore_once;
use millpond_protocol::Timestamp;
use parking_lot::Mutex;

use crate::args::{lost_messages, parse_time};
use crate::failure::Failure;

/// How often the progress is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub struct RestoreFromArgs {
    /// First restore the newest backup at this location into the data directory, which must be new or empty. It is
    /// ignored once that is done.
    #[arg(long, value_name = "URL", conflicts_with = "join")]
    restore_from: Option<String>,
    /// With --restore-from, restore the state at this time.
    #[arg(long, value_name = "TIME", value_parser = parse_time, requires = "restore_from")]
    restore_at: Option<Timestamp>,
    /// With --restore-from, restore even if some messages were corrupt on the broker's disk when they were backed up.
    #[arg(long, requires = "restore_from")]
    accept_loss: bool,
}

impl RestoreFromArgs {
    /// Restores the backup, if one is named and that has not been done.
    pub async fn run(&self, builder: &BrokerBuilder) -> Result<(), Failure> {
        let Some(url) = &self.restore_from else {
            return Ok(());
        };
        // An error of clap's would repeat a secret that the URL may hold.
        let invalid = |problem| Failure::Conflict(format!("--restore-from {problem}"));
        let from: Location = url.parse().map_err(invalid)?;
        let moment = self.restore_at.map_or(Moment::Newest, Moment::At);
        let lost = lost_messages(self.accept_loss);
        let logged = Mutex::new(Instant::now());
        let progress = |bytes: u64, total: u64| {
            let mut logged = logged.lock();
            if logged.elapsed() >= LOG_INTERVAL {
                *logged = Instant::now();
                tracing::info!(bytes, total, "downloading the backup");
            }
        };
        let restored =
            Box::pin(restore_once(builder.clone(), &from, moment, lost, &progress)).await;
        Ok(restored.map_err(|error| error.with_older_backup("--restore-at TIME"))?)
    }
}
