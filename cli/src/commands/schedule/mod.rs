//! `millpond schedule`: manages the schedules with which the broker publishes messages at set times.

mod settings;
pub(super) mod show;

use clap::{ArgGroup, Subcommand};
use millpond_api::json::{self, Schedule};
use millpond_client::{Client, ErrorCode, ScheduleDetails, ScheduleSettings};
use millpond_protocol::call::DeleteSchedule;
use serde_json::json;

use self::settings::SettingsArgs;
use crate::admin::confirm::{self, ConfirmArgs};
use crate::admin::existence;
use crate::admin::losses;
use crate::admin::topic_file::schedules;
use crate::args::LimitArgs;
use crate::failure::Failure;
use crate::output::{self, Format, progress};

#[derive(Debug, Subcommand)]
pub enum ScheduleCommand {
    /// Create a schedule that publishes a message by a cron expression or at an interval.
    #[command(group = ArgGroup::new("timing").args(["cron", "every"]).required(true))]
    Create {
        /// The schedule's name, which must be unique among all topics.
        name: String,
        /// The topic to publish to.
        topic: String,
        /// The payload [default: empty].
        #[arg(conflicts_with = "payload_file")]
        text: Option<String>,
        #[command(flatten)]
        settings: SettingsArgs,
        /// Create it paused.
        #[arg(long)]
        paused: bool,
        /// Succeed without a change if the schedule exists.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// List the schedules with their next occurrences.
    List {
        /// Only the schedules of this topic.
        topic: Option<String>,
        #[command(flatten)]
        limit: LimitArgs,
    },
    /// Show a schedule's settings, its counts and its next five occurrences.
    Show {
        /// The schedule's name.
        name: String,
    },
    /// Change the settings that are given. Only a different timing moves the next occurrence.
    Update {
        /// The schedule's name.
        name: String,
        /// The new payload.
        #[arg(conflicts_with = "payload_file")]
        text: Option<String>,
        #[command(flatten)]
        settings: SettingsArgs,
        /// Remove all headers.
        #[arg(long, conflicts_with = "headers")]
        no_headers: bool,
        /// Accept an empty payload in place of one that is not empty.
        #[arg(long)]
        allow_empty: bool,
    },
    /// Drop the schedule's occurrences until it is resumed.
    Pause {
        /// The schedule's name.
        name: String,
    },
    /// Go on with the first occurrence from now on.
    Resume {
        /// The schedule's name.
        name: String,
    },
    /// Publish the schedule's message now, even if it is paused. No occurrence is used up.
    RunNow {
        /// The schedule's name.
        name: String,
    },
    /// Delete a schedule. The messages that it has published stay.
    Delete {
        /// The schedule's name.
        name: String,
        /// Succeed if the schedule does not exist.
        #[arg(long)]
        if_exists: bool,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

/// Runs a `schedule` subcommand.
pub async fn run(command: ScheduleCommand, client: &Client, format: Format) -> Result<(), Failure> {
    match command {
        ScheduleCommand::Create { name, topic, text, settings, paused, if_not_exists } => {
            let mut settings = settings.read(text).await?;
            settings.paused = paused.then_some(true);
            match client.create_schedule(&name, &topic, settings.clone()).await {
                Err(error) if if_not_exists && error.code() == Some(ErrorCode::AlreadyExists) => {
                    report_existing(&client.schedule(&name).await?, &topic, settings, format)
                }
                created => show::changed(&created?, "created", format),
            }
        }
        ScheduleCommand::List { topic, limit } => {
            let spinner = progress::spinner(format, "reading schedules");
            let all = client.schedules(topic.as_deref()).await;
            spinner.finish_and_clear();
            show::list(&limit.first(all?), format)
        }
        ScheduleCommand::Show { name } => show::one(&client.schedule(&name).await?, format),
        ScheduleCommand::Update { name, text, settings, no_headers, allow_empty } => {
            let mut settings = settings.read(text).await?;
            settings.headers = settings.headers.or(no_headers.then(Vec::new));
            if settings == ScheduleSettings::new() {
                let text = "no setting is given; `millpond schedule update --help` lists them";
                return Err(Failure::Conflict(text.to_owned()));
            }
            if let Some(new) =
                settings.payload.as_ref().filter(|new| new.is_empty() && !allow_empty)
            {
                let old = client.schedule(&name).await?.message.unwrap_or_default().payload;
                losses::refuse_emptied_payload(&format!("schedule {name}"), &old, new)?;
            }
            show::changed(&client.update_schedule(&name, settings).await?, "updated", format)
        }
        ScheduleCommand::Pause { name } => {
            show::changed(&client.pause_schedule(&name).await?, "paused", format)
        }
        ScheduleCommand::Resume { name } => {
            show::changed(&client.resume_schedule(&name).await?, "resumed", format)
        }
        ScheduleCommand::RunNow { name } => {
            show::ran(&client.run_schedule_now(&name).await?, format)
        }
        ScheduleCommand::Delete { name, if_exists, confirm } => {
            match delete(client, &name, confirm, format).await {
                Err(Failure::Client(error)) if if_exists && schedules::is_missing(&error) => {
                    existence::report_missing(format, "schedule", &name, confirm)
                }
                result => result,
            }
        }
    }
}

async fn delete(
    client: &Client,
    name: &str,
    confirm: ConfirmArgs,
    format: Format,
) -> Result<(), Failure> {
    if confirm.is_dry_run() {
        let mut call = DeleteSchedule::default();
        name.clone_into(&mut call.schedule.name);
        client.dry_run(&call).await?;
        let topic = client.schedule(name).await?.topic;
        let action = format!("delete schedule {name}, which publishes to {topic}");
        return output::dry_run(format, &action, json!({"existed": true}));
    }
    if confirm.asks(format) {
        let topic = client.schedule(name).await?.topic;
        confirm::ask(&format!("Delete schedule {name}, which publishes to {topic}?")).await?;
    }
    client.delete_schedule(name).await?;
    match format {
        Format::Json => output::json(&json::Deleted::EXISTED),
        Format::Human => output::line(format!("deleted schedule {name}")),
    }
}

/// Reports that a schedule exists already, and warns about the settings in which it differs from the `wanted` ones.
fn report_existing(
    found: &ScheduleDetails,
    topic: &str,
    wanted: ScheduleSettings,
    format: Format,
) -> Result<(), Failure> {
    let differences = schedules::differences(&schedules::of(found), &schedules::normalized(wanted));
    let keys = differences.iter().map(|one| one.key);
    let keys: Vec<_> = keys.chain((found.topic != topic).then_some("topic")).collect();
    if !keys.is_empty() {
        let text = format!(
            "schedule {} has different settings, which were not changed: {}",
            found.name,
            keys.join(", ")
        );
        output::warn(format, text);
    }
    let mut object = json::value(&Schedule::from(found));
    (object["created"], object["differences"]) = (json!(false), json!(keys));
    match format {
        Format::Json => output::json(&object),
        Format::Human => output::line(format!("schedule {} already exists", found.name)),
    }
}
