//! Tells the operator of `cluster recover` how old the survivor is, and whether a restore would keep more.

use std::time::Duration;

use clap::Args;
use millpond_broker::BrokerBuilder;
use millpond_broker::internal::backup::{
    Backup, BackupError, Location, Moment, RecoverySource, Repository,
};
use millpond_broker::internal::inspect_survivor;
use millpond_protocol::Timestamp;

use crate::failure::Failure;
use crate::output::{self, Format};
use crate::values::{duration, text, timestamp};

/// The longest wait for the backups. Their store may have been lost together with the members.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub struct ComparisonArgs {
    /// The location of the backups to compare this member with [default: the setting `backup.to`].
    #[arg(long, value_name = "URL")]
    backups: Option<String>,
    /// Recover from this member even if the newest backup has writes that it lacks.
    #[arg(long)]
    ignore_backups: bool,
}

impl ComparisonArgs {
    /// Prints the ages of the survivor and of the newest backup. Fails if the backup has more, unless that is ignored.
    pub async fn compare(&self, builder: &BrokerBuilder, format: Format) -> Result<(), Failure> {
        let url = self.backups.as_ref().or(builder.config().backup.to.as_ref());
        // An error of clap's would repeat a secret that the URL may hold.
        let invalid = |problem| Failure::Conflict(format!("the location of the backups {problem}"));
        let location = url.map(|url| url.parse::<Location>()).transpose().map_err(invalid)?;
        let backup = match &location {
            Some(location) => newest_backup(location, format).await,
            None => None,
        };
        let Some(survivor) = inspect_survivor(builder.clone(), backup.as_ref())? else {
            return Ok(());
        };
        let last_write = survivor.last_write.map_or_else(|| "unknown".to_owned(), with_age);
        let mut summary = format!("this member's last write: {last_write}");
        if let Some((backup, location)) = backup.zip(location) {
            let time = with_age(backup.time);
            let verdict = match survivor.better_source {
                Some(RecoverySource::Survivor) => {
                    "this member has all of it, and is the better source"
                }
                Some(RecoverySource::Backup) => "it has writes that this member lacks",
                None => "it is of another cluster",
            };
            summary = format!("{summary}; backup {}: {time}; {verdict}", backup.number);
            if survivor.better_source == Some(RecoverySource::Backup) && !self.ignore_backups {
                return Err(Failure::Refused(format!(
                    "nothing was changed, because the backup is the better source ({summary}); run `millpond backup \
                     restore --from {} --data DIR` with an empty directory, or pass --ignore-backups to lose those writes",
                    text::shell_word(location.to_string())
                )));
            }
        }
        if format == Format::Human {
            output::note(summary);
        }
        Ok(())
    }
}

/// Returns the newest backup, if there is one. Backups that cannot be read must not prevent a recovery, so it only warns.
async fn newest_backup(location: &Location, format: Format) -> Option<Backup> {
    let reading = async { Repository::open(location)?.select(Moment::Newest).await };
    let problem = match tokio::time::timeout(BACKUP_TIMEOUT, Box::pin(reading)).await {
        Ok(Ok(selected)) => return Some(selected.base),
        Ok(Err(BackupError::Empty { .. })) => return None,
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("{location} has not responded within {BACKUP_TIMEOUT:?}"),
    };
    let text = format!(
        "a restore may keep more than this member has, but the backups cannot be read: {problem}"
    );
    output::warn(format, text);
    None
}

fn with_age(time: Timestamp) -> String {
    let now_us = u64::try_from(jiff::Timestamp::now().as_microsecond()).unwrap_or_default();
    let age = duration::format_ms(now_us.saturating_sub(time.0) / 1_000);
    format!("{}, {age} ago", timestamp::rfc3339(time))
}
