//! `millpond export`: prints the topic file that describes a broker.

use clap::Args;
use millpond_client::Client;
use millpond_protocol::push;
use millpond_queue::counted;

use crate::admin::topic_file::{SQS_SUBSCRIPTION, live, schedules, write};
use crate::failure::Failure;
use crate::output::{self, Format};

/// Print the topics, subscriptions and schedules as a TOML file for `millpond apply`.
///
/// The file has every setting that differs from its default. It has no stored messages, positions or tokens,
/// no pauses or limits of tasks, and no schedules that applications keep at run time.
#[derive(Debug, Args)]
pub struct ExportArgs {
    /// The topics to export [default: all].
    #[arg(value_name = "TOPIC")]
    topics: Vec<String>,
    /// Include the schedules that applications keep at run time. Applying the file then undoes later changes to them.
    #[arg(long)]
    run_time_schedules: bool,
}

pub async fn run(args: &ExportArgs, client: &Client, format: Format) -> Result<(), Failure> {
    for name in &args.topics {
        client.topic(name).await?;
    }
    let mut live = live::read(client, format).await?;
    if args.topics.is_empty() {
        write::remove_implied(&mut live)
    } else {
        live.retain(|name, _| args.topics.contains(name))
    }
    let mut left_out = 0;
    for (name, topic) in live.iter_mut().filter(|_| !args.run_time_schedules) {
        let is_run_time = |schedule: &String| schedules::is_run_time(name, schedule);
        let count = topic.schedules.len();
        topic.schedules.retain(|schedule, _| !is_run_time(schedule));
        left_out += (count - topic.schedules.len()) as u64;
    }
    if left_out > 0 {
        let count = counted(left_out, "schedule");
        output::warn(
            format,
            format!(
                "the file leaves out {count} that applications keep at run time; --run-time-schedules includes them"
            ),
        );
    }
    let queues = live.values().filter(|topic| topic.subscriptions.contains_key(SQS_SUBSCRIPTION));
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
