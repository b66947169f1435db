//! `millpond subscription create` and `update`: the two commands that take settings.

use millpond_api::json::{self, attempts_warning};
use millpond_api::settings::{Resolved, Settings, Spelling, SubscriptionSettings};
use millpond_client::{
    Client, ErrorCode, Request, Response, StartAt, SubscriptionDetails, SubscriptionMode,
};
use millpond_queue::counted;
use serde_json::json;

use crate::admin::change::{self, Changed};
use crate::admin::confirm::ConfirmArgs;
use crate::admin::settings::{self, SETTINGS, SettingsArgs};
use crate::admin::topic_file::live;
use crate::admin::{existence, position, replay};
use crate::failure::Failure;
use crate::output::{self, Format};

#[derive(Debug, clap::Args)]
pub struct CreateArgs {
    topic: String,
    name: String,
    /// Where the subscription starts: `earliest`, `latest`, an offset, or a time.
    #[arg(long, value_name = "POSITION", value_parser = crate::values::timestamp::parse_start, default_value = "earliest")]
    from: StartAt,
    /// Succeed if the subscription exists. It is not changed, and settings that differ are reported.
    #[arg(long)]
    if_not_exists: bool,
    #[command(flatten)]
    settings: SettingsArgs<SubscriptionSettings>,
}

#[derive(Debug, clap::Args)]
pub struct UpdateArgs {
    topic: String,
    name: String,
    #[command(flatten)]
    settings: SettingsArgs<SubscriptionSettings>,
    /// Remove the filter. Messages that it has excluded stay finished.
    #[arg(long, group = SETTINGS, conflicts_with = "filter")]
    no_filter: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

pub async fn create(args: &CreateArgs, client: &Client, format: Format) -> Result<(), Failure> {
    let CreateArgs { topic, name, .. } = args;
    let resolved = settings::resolve_new(&args.settings.change)?;
    let wanted = &resolved.settings;
    if let Some(conflict) = millpond_queue::rule_conflict(None, &wanted.rules) {
        return Err(Failure::Conflict(conflict.to_owned()));
    }
    if args.if_not_exists {
        // An existing subscription keeps its position, so `--from` does not have to be valid for it.
        match client.subscription_details(topic, name).await {
            Ok(existing) => return report_existing(&existing, wanted, format),
            Err(error) if error.code() == Some(ErrorCode::UnknownSubscription) => {}
            Err(error) => return Err(error.into()),
        }
    }
    position::check(client, topic, args.from, format).await?;
    let before = live::topic_alone(client, topic).await?;
    let view = match settings::create_subscription(client, topic, name, wanted, args.from).await {
        Err(error) if args.if_not_exists && error.code() == Some(ErrorCode::AlreadyExists) => {
            let existing = client.subscription_details(topic, name).await?;
            return report_existing(&existing, wanted, format);
        }
        created => created?,
    };
    for text in resolved.warnings(&before.view.config, Spelling::Flags) {
        output::warn(format, text);
    }
    if let Some(unhandled) = before.unhandled
        && let bound =
            replay::finished_in_backlog(&before.view, unhandled, &wanted.config, args.from)
        && let finished @ 1.. = bound.min(view.backlog.saturating_sub(unhandled))
    {
        let text = format!(
            "its backlog of {} includes {} that the topic still stores; --from sets a later start, and `millpond \
             subscription seek` skips messages",
            view.backlog,
            counted(finished, "already finished message")
        );
        output::warn(format, text);
    }
    // The subscription exists by now, so a failure to count must not fail the command.
    if args.from != millpond_client::StartAt::Earliest
        && let Ok(details) = client.topic_details(topic).await
        && let Some(text) = json::unclaimed_warning(details.unclaimed)
    {
        output::warn(format, text);
    }
    if format == Format::Json {
        let object = json::Subscription::from(&view);
        return output::json(&json::Created { object, created: true });
    }
    output::line(format!("created subscription {topic}/{name}"))?;
    report_raised_deliveries(&resolved)
}

pub async fn update(args: &UpdateArgs, client: &Client, format: Format) -> Result<(), Failure> {
    let UpdateArgs { topic, name, .. } = args;
    let mut given = args.settings.change.clone();
    if args.no_filter {
        given.clear(SubscriptionSettings::setting("filter").expect("the table has the filter"));
    }
    let current = client.subscription_details(topic, name).await?;
    let config = current.view.config;
    let rules = current.rules;
    let resolved = settings::resolve_update(&SubscriptionSettings { config, rules }, &given)?;
    // The warnings come before the question whether to go on.
    let mut warnings = resolved.warnings(&client.topic(topic).await?.config, Spelling::Flags);
    warnings.extend(attempts_warning(&current.declared, &given));
    for text in warnings {
        output::warn(format, text);
    }
    let (patch, rules) = resolved.update(topic, name);
    let request = Request::SubscriptionUpdate {
        topic: topic.clone(),
        name: name.clone(),
        patch: patch.clone(),
    };
    if args.confirm.is_dry_run() {
        return change::dry_run(client, &request, &rules, json!({}), format).await;
    }
    let changed = if rules.is_empty() {
        change::run(client, request, args.confirm, format).await?
    } else {
        change::ask(client, &request, &rules, args.confirm, format).await?;
        let (view, impact) = client.update_subscription_with(topic, name, patch, rules).await?;
        Changed::new(request, Response::Subscription(view), impact)
    };
    let Response::Subscription(view) = &changed.response else {
        return Err(Changed::unexpected());
    };
    changed.print(format, json::value(&json::Subscription::from(view)))?;
    if format == Format::Json {
        return Ok(());
    }
    if given.sets("filter") && view.backlog > 0 {
        output::line("the new filter applies to messages that are published from now on")?;
    }
    report_raised_deliveries(&resolved)
}

fn report_existing(
    SubscriptionDetails { view, rules, .. }: &SubscriptionDetails,
    requested: &SubscriptionSettings,
    format: Format,
) -> Result<(), Failure> {
    let what = format!("subscription {}/{}", view.topic, view.name);
    let existing = json::value(&json::SubscriptionDetails::new(view, rules));
    existence::report_existing(format, &what, existing, &json!(requested))
}

fn report_raised_deliveries(resolved: &Resolved<SubscriptionSettings>) -> Result<(), Failure> {
    let config = &resolved.settings.config;
    let attempts = config.max_attempts;
    let deliveries = config.max_deliveries;
    match resolved.raised_deliveries_from() {
        Some(before) if config.mode == SubscriptionMode::Queue => output::line(format!(
            "raised max deliveries from {before} to {deliveries}, so that all {attempts} attempts can happen"
        )),
        _ => Ok(()),
    }
}
