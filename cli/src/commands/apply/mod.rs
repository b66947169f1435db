//! `millpond apply`: makes a broker's topics and subscriptions match a topic file.
//!
//! It reads the file and the broker, plans every step, and refuses the plan if it can tell that a step would fail. Only
//! then does it change anything. Each step is atomic, but the plan is not: after a failure, another run does the rest.

mod adopt;
mod cautions;
mod order;
mod origins;
mod plan;
mod prune;
mod report;
mod rights;
mod schedules;
mod step;
mod together;

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use millpond_client::{Client, Error, ErrorCode};
use millpond_queue::counted;
use serde_json::json;

use self::plan::Plan;
use self::prune::PruneArgs;
use self::step::Step;
use crate::admin::change;
use crate::admin::confirm::{self, ConfirmArgs};
use crate::admin::settings;
use crate::admin::topic_file::live::{self, unless_deleted};
use crate::admin::topic_file::read::TopicFile;
use crate::connect;
use crate::failure::Failure;
use crate::global::GlobalArgs;
use crate::output::{self, Format, progress};
use crate::process::signal::Signals;

/// Create and update topics, subscriptions and schedules, so that they match a TOML file.
///
/// A setting that the file omits returns to its default. Objects that the file omits stay as they
/// are, unless --prune is given. Nothing is changed if the file has an error. `millpond export` writes such a file.
#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// The topic file, or `-` for standard input.
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// Check only the file's syntax and values, without a broker.
    #[arg(long, conflicts_with_all = ["dry_run", "prune"])]
    check: bool,
    #[command(flatten)]
    prune: PruneArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

pub async fn run(args: &ApplyArgs, global: &GlobalArgs) -> Result<(), Failure> {
    // Until the handlers are installed, a signal ends a wait for standard input.
    let file = TopicFile::load(&args.file)?;
    for (line, text) in &file.warnings {
        output::warn(global.output, format!("{}:{line}: {text}", file.name));
    }
    if args.check {
        return report_valid(&file, global.output);
    }
    let mut signals = Signals::listen()?;
    let applying = async {
        let client = connect::connect(global).await?;
        let result = apply(args, &file, &client, global.output).await;
        client.close().await?;
        result
    };
    tokio::select! {
        result = Box::pin(applying) => result,
        stop = signals.requested() => Err(Failure::Stopped(stop)),
    }
}

async fn apply(
    args: &ApplyArgs,
    file: &TopicFile,
    client: &Client,
    format: Format,
) -> Result<(), Failure> {
    let live = live::read(client, format).await?;
    let mut plan = Plan::new(file, &live, args.prune)?;
    match rights::check(&plan.steps, client).await? {
        None => {}
        // A read-only token may see the differences.
        Some(denied) if denied.is_read_only && args.confirm.is_dry_run() => {
            output::warn(
                format,
                "this token may read the differences, but make none of the changes",
            );
        }
        Some(denied) => {
            return Err(unapplied(file, denied.step, 0, plan.steps.len(), denied.error));
        }
    }
    if let Some((step, error)) = origins::check(&plan.steps, client).await? {
        return Err(unapplied(file, step, 0, plan.steps.len(), error));
    }
    count_messages(&mut plan.steps, client, args, format).await?;
    plan.warnings.iter().for_each(|text| output::warn(format, text));
    if args.confirm.is_dry_run() {
        adopt::schedules(file, &live, client, report::Run::Dry, format).await?;
        report::diff(&plan, format)?;
        return report::summary(&plan, report::Run::Dry, format);
    }
    // An output that cannot be written must not prevent the changes.
    let printed = report::diff(&plan, format);
    let losing = plan.steps.iter().filter(|step| step.losses().is_some()).count() as u64;
    if losing > 0 && args.confirm.asks(format) {
        if !std::io::IsTerminal::is_terminal(&std::io::stdout()) {
            output::note(report::diff_text(&plan));
        }
        let all = counted(plan.steps.len() as u64, "change");
        confirm::ask(&format!("Apply {all}, {losing} of them destructive?")).await?;
    }
    execute(&plan, file, client, format).await?;
    adopt::schedules(file, &live, client, report::Run::Applied, format).await?;
    printed.and_then(|()| report::summary(&plan, report::Run::Applied, format))
}

/// Asks the broker how many messages each step would affect.
async fn count_messages(
    steps: &mut [Step],
    client: &Client,
    args: &ApplyArgs,
    format: Format,
) -> Result<(), Failure> {
    // Each step is counted by itself, against the present state.
    let topics = |is_wanted: fn(&Step) -> bool| -> BTreeSet<String> {
        let wanted = steps.iter().filter(|step| is_wanted(step));
        wanted.map(|step| step.topic.clone()).collect()
    };
    let shared = &topics(|step| step.timing.tightens)
        & &topics(|step| step.subscription.is_some() && step.action() != "create");
    for step in steps.iter_mut() {
        step.is_estimate = shared.contains(&step.topic);
    }
    let bar = progress::bar(format, steps.len() as u64, "counting affected messages");
    for step in bar.wrap_iter(steps.iter_mut()).filter(|step| step.is_destructive_kind()) {
        let Some(request) = step.request() else {
            continue;
        };
        step.impact = match change::preview(client, request, &step.subscription_rules).await {
            // A read-only token may see the differences, but not preview them.
            Err(error)
                if args.confirm.is_dry_run() && error.code() == Some(ErrorCode::Unauthorized) =>
            {
                None
            }
            impact => Some(impact?),
        };
    }
    Ok(())
}

async fn execute(
    plan: &Plan,
    file: &TopicFile,
    client: &Client,
    format: Format,
) -> Result<(), Failure> {
    let total = plan.steps.len();
    let bar = progress::bar(format, total as u64, "applying");
    for step in &plan.steps {
        if let Some(patch) = step.timing.loosening.clone() {
            let loosened = client.update_topic(&step.topic, patch).await;
            loosened.map_err(|error| unapplied(file, step, 0, total, error))?;
        }
    }
    let steps = order::of_execution(&plan.steps);
    let mut tried_to = 0;
    for (done, step) in bar.wrap_iter(steps.iter().enumerate()) {
        let failure = |error| unapplied(file, step, done, total, error);
        if done >= tried_to
            && let all = together::leading(&steps[done..])
            && all.len() > 1
        {
            tried_to = done + all.len();
            together::create(client, all).await.map_err(failure)?;
        }
        let made = if done < tried_to {
            together::complete(client, step).await
        } else {
            step.execute(client).await
        };
        made.map_err(failure)?;
    }
    // The broker removes an unused default dead-letter topic together with its subscription, even if the file has it.
    let may_be_gone = file.topics.iter().filter(|(name, _)| total > 0 && name.ends_with(".dead"));
    for (name, topic) in may_be_gone {
        if unless_deleted(client.topic(name).await)?.is_none() {
            settings::create_topic(client, name, &topic.settings).await?;
        }
    }
    Ok(())
}

fn unapplied(file: &TopicFile, step: &Step, done: usize, total: usize, error: Error) -> Failure {
    let place = step.line.map(|line| format!("{}:{line}: ", file.name));
    let place = place.unwrap_or_default();
    Failure::Unapplied {
        step: format!("{place}cannot {} {}", step.action(), step.object()),
        done,
        total,
        cause: Box::new(error.into()),
    }
}

fn report_valid(file: &TopicFile, format: Format) -> Result<(), Failure> {
    let topics = file.topics.len() as u64;
    let subscriptions = file.topics.values().map(|topic| topic.subscriptions.len() as u64).sum();
    let schedules = file.topics.values().map(|topic| topic.schedules.len() as u64).sum();
    match format {
        Format::Json => output::json(
            &json!({"valid": true, "topics": topics, "subscriptions": subscriptions, "schedules": schedules}),
        ),
        Format::Human if schedules > 0 => output::line(format!(
            "{} is valid: {}, {} and {}",
            file.name,
            counted(topics, "topic"),
            counted(subscriptions, "subscription"),
            counted(schedules, "schedule")
        )),
        Format::Human => output::line(format!(
            "{} is valid: {} and {}",
            file.name,
            counted(topics, "topic"),
            counted(subscriptions, "subscription")
        )),
    }
}
