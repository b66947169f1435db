//! The flags that `schedule create` and `schedule update` share.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::Args;
use clap::builder::PossibleValuesParser;
use millpond_client::{MissedSlots, Overlap, ScheduleSettings};
use millpond_protocol::cron;
use millpond_protocol::limits::SCHEDULE_MESSAGE_BYTES_MAX;
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::commands::send::parse_header;
use crate::failure::Failure;
use crate::values::duration;

#[derive(Debug, Args)]
pub struct SettingsArgs {
    /// Fire at the times of this cron expression: minute, hour, day of month, month and day of week.
    #[arg(long, value_name = "EXPRESSION")]
    cron: Option<String>,
    /// The IANA time zone of the cron expression, such as Europe/Berlin [default: UTC].
    #[arg(long, visible_alias = "time-zone", value_name = "ZONE", conflicts_with = "every")]
    tz: Option<String>,
    /// Fire at this interval, of at least 1s, counted from now.
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_ms, conflicts_with = "cron")]
    every: Option<u64>,
    /// After downtime or a full topic, `latest` fires once, for the newest occurrence. `skip` does so only if that occurrence is at
    /// most a minute old [default: latest].
    #[arg(long, value_name = "POLICY", value_parser = PossibleValuesParser::new(["latest", "skip"]))]
    missed: Option<String>,
    /// `skip` drops an occurrence while the schedule's last message is unfinished [default: allow].
    #[arg(long, value_name = "POLICY", value_parser = PossibleValuesParser::new(["allow", "skip"]))]
    overlap: Option<String>,
    /// Read the payload from this file, or from standard input for `-`. The message may have 64 KiB.
    #[arg(long, value_name = "FILE")]
    payload_file: Option<PathBuf>,
    /// The message's key. An empty one removes it.
    #[arg(short, long)]
    key: Option<String>,
    /// A header of the message. Can be repeated. In an update, these replace all earlier headers.
    #[arg(short = 'H', long = "header", value_name = "NAME=VALUE", value_parser = parse_header)]
    headers: Vec<(String, String)>,
    /// The message's priority, from 0 to 9, or `none`.
    #[arg(long, value_name = "N", value_parser = parse_priority)]
    priority: Option<Priority>,
}

#[derive(Copy, Clone, Debug)]
struct Priority(Option<u32>);

impl SettingsArgs {
    /// Returns the settings that are given. `text` is the payload, unless a file holds it.
    pub async fn read(self, text: Option<String>) -> Result<ScheduleSettings, Failure> {
        let mut settings = ScheduleSettings::new();
        settings.cron = self.cron.as_deref().map(cron::standard_expression);
        settings.time_zone = self.tz.as_deref().map(cron::standard_zone);
        settings.every_ms = self.every;
        settings.missed = self.missed.as_deref().and_then(MissedSlots::from_name);
        settings.overlap = self.overlap.as_deref().and_then(Overlap::from_name);
        settings.key = self.key.map(Bytes::from);
        settings.priority = self.priority.map(|priority| priority.0);
        settings.payload = match self.payload_file {
            Some(path) => {
                Some(read_payload(&path).await.map_err(|error| Failure::Read { path, error })?)
            }
            None => text.map(Bytes::from),
        };
        let headers = self.headers.into_iter();
        Ok(headers.fold(settings, |settings, (name, value)| settings.header(name, value)))
    }
}

async fn read_payload(path: &Path) -> std::io::Result<Bytes> {
    let input: Box<dyn AsyncRead + Unpin + Send> = if path == Path::new("-") {
        Box::new(tokio::io::stdin())
    } else {
        Box::new(tokio::fs::File::open(path).await?)
    };
    let mut payload = Vec::new();
    let mut input = input.take(SCHEDULE_MESSAGE_BYTES_MAX as u64 + 1);
    match input.read_to_end(&mut payload).await? {
        ..=SCHEDULE_MESSAGE_BYTES_MAX => Ok(payload.into()),
        _ => Err(std::io::Error::other(format!(
            "it has more than {SCHEDULE_MESSAGE_BYTES_MAX} bytes, the limit for a schedule's message"
        ))),
    }
}

fn parse_priority(text: &str) -> Result<Priority, &'static str> {
    match text.parse() {
        Ok(priority @ ..=9) => Ok(Priority(Some(priority))),
        _ if text == "none" => Ok(Priority(None)),
        _ => Err("expected a number from 0 to 9, or `none`"),
    }
}
