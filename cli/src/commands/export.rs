//! `millpond export`: prints the topic file that describes a broker.

use clap::Args;
use millpond_client::Client;
use millpond_protocol::push;

use crate::admin::change::counted;
use crate::admin::topic_file::{SQS_SUBSCRIPTION, live, write};
use crate::failure::Failure;
use crate::output::{self, Format};

/// Print the topics, subscriptions and schedules as a TOML file for `millpond apply`.
///
/// The file has every setting that differs from its default. It has no stored messages, positions or tokens,
/// and no pauses or limits of tasks.
#[derive(Debug, Args)]
pub struct ExportArgs {
    /// The topics to export [default: all].
    #[arg(value_name = "TOPIC")]
    topics: Vec<String>,
}

pub async fn run(args: &ExportArgs, client: &Client, format: Format) -> Result<(), Failure> {
    for name in &args.topics {
        client.topic(name).await?;
    }
    let mut live = live::read(client, format).await?;
    match args.topics.is_empty() {
        true => write::remove_implied(&mut live),
        false => live.retain(|name, _| args.topics.contains(name)),
    }
    let queues = live
        .values()
        .filter(|topic| topic.subscriptions.contains_key(SQS_SUBSCRIPTION));
    if let count @ 1.. = queues.count() as u64 {
        let queues = counted(count, "SQS queue");
        output::warn(
            format,
            format!(
                "the attributes and tags of {queues} are not exported, because only the SQS API has them"
            ),
        );
    }
    let subscriptions = live.values().flat_map(|topic| topic.subscriptions.values());
    let urls = subscriptions.filter_map(|one| one.settings.push_url());
    if let count @ 1.. = urls.filter(|url| push::is_hidden(url)).count() as u64 {
        let urls = counted(count, "push URL");
        output::warn(
            format,
            format!("the file has only the origin of {urls}, because this token lacks `admin`"),
        );
    }
    match format {
        Format::Json => output::json(&write::json(&live)),
        Format::Human => output::bytes(write::toml(&live).as_bytes()),
    }
}
