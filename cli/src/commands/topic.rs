//! `millpond topic`: creates, lists, shows, updates, purges and deletes topics.

use clap::Subcommand;
use millpond_api::json;
use millpond_api::settings::{Spelling, TopicChange, TopicSettings};
use millpond_client::{Client, ErrorCode, Request, Response, SubscriptionRules, TopicDetails};
use millpond_protocol::control::TopicView;
use millpond_protocol::policy::OnLimit;
use serde_json::json;

use crate::admin::change::{self, Changed};
use crate::admin::confirm::ConfirmArgs;
use crate::admin::settings::{self, SETTINGS, SettingsArgs};
use crate::admin::{details, existence};
use crate::args::LimitArgs;
use crate::failure::Failure;
use crate::output::{self, Column, Format};
use crate::values::{duration, size, timestamp};

#[derive(Debug, Subcommand)]
pub enum TopicCommand {
    /// Create a topic.
    Create {
        name: String,
        /// Succeed if the topic exists. It is not changed, and settings that differ are reported.
        #[arg(long)]
        if_not_exists: bool,
        #[command(flatten)]
        settings: SettingsArgs<TopicSettings>,
    },
    /// List every topic.
    List(LimitArgs),
    /// Show one topic.
    Show { name: String },
    /// Change a topic's policy. Omitted options keep their values.
    #[command(mut_group(SETTINGS, |group| group.required(true)))]
    Update {
        name: String,
        #[command(flatten)]
        settings: SettingsArgs<TopicSettings>,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Remove every message from a topic. Offsets are not reset.
    Purge {
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Delete a topic and its subscriptions.
    Delete {
        name: String,
        /// Delete the topic even if its subscriptions still have dead letters.
        #[arg(short, long)]
        force: bool,
        /// Succeed if the topic does not exist.
        #[arg(long)]
        if_exists: bool,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

/// Runs a `topic` subcommand.
pub async fn run(command: TopicCommand, client: &Client, format: Format) -> Result<(), Failure> {
    match command {
        TopicCommand::Create { name, if_not_exists, settings } => {
            create(client, &name, &settings.change, if_not_exists, format).await
        }
        TopicCommand::List(limit) => {
            let views = limit.first(client.list_topics().await?);
            match format {
                Format::Json => output::json_list(views.iter().map(json::Topic::from)),
                Format::Human => output::line(table(&views)),
            }
        }
        TopicCommand::Show { name } => {
            let topic = client.topic_details(&name).await?;
            match format {
                Format::Json => {
                    let details = json::TopicDetails::new(&topic.view, &topic.rules);
                    let report =
                        json::TopicReport::new(details, topic.unclaimed, topic.ledger.as_ref());
                    output::json(&json::value(&report))
                }
                Format::Human => show(&topic),
            }
        }
        TopicCommand::Update { name, settings, confirm } => {
            update(client, name, &settings.change, confirm, format).await
        }
        TopicCommand::Purge { name, confirm } => {
            let request = Request::TopicPurge { name };
            change::run_and_print(client, request, confirm, json::value(&json::Done::YES), format)
                .await
        }
        TopicCommand::Delete { name, force, if_exists, confirm } => {
            let request = Request::TopicDelete { name: name.clone(), force };
            let object = json::value(&json::Deleted::EXISTED);
            match change::run_and_print(client, request, confirm, object, format).await {
                Err(failure) if if_exists && existence::is_missing(&failure) => {
                    existence::report_missing(format, "topic", &name, confirm)
                }
                result => result,
            }
        }
    }
}

async fn create(
    client: &Client,
    name: &str,
    change: &TopicChange,
    if_not_exists: bool,
    format: Format,
) -> Result<(), Failure> {
    let resolved = settings::resolve_new(change)?;
    let view = match settings::create_topic(client, name, &resolved.settings).await {
        Err(error) if if_not_exists && error.code() == Some(ErrorCode::AlreadyExists) => {
            let TopicDetails { view, rules, .. } = client.topic_details(name).await?;
            let change = change.clone().accepting_history_of(&rules);
            let requested = json!(settings::resolve_new(&change)?.settings);
            let what = format!("topic {name}");
            let existing = json::value(&json::TopicDetails::new(&view, &rules));
            return existence::report_existing(format, &what, existing, &requested);
        }
        view => view?,
    };
    for text in resolved.warnings(view.dead_letters, [], Spelling::Flags) {
        output::warn(format, text);
    }
    let object = json::Created { object: json::Topic::from(&view), created: true };
    match format {
        Format::Json => output::json(&object),
        Format::Human => output::line(format!("created topic {name}")),
    }
}

async fn update(
    client: &Client,
    name: String,
    change: &TopicChange,
    confirm: ConfirmArgs,
    format: Format,
) -> Result<(), Failure> {
    let TopicDetails { view: old, rules, .. } = client.topic_details(&name).await?;
    let config = old.config;
    let resolved = settings::resolve_update(&TopicSettings { config, rules }, change)?;
    let (patch, rules) = resolved.update();
    // The subscriptions only add warnings. A list that is too long for one response must not prevent the update.
    let subscriptions = match client.subscriptions(&name).await {
        Err(error) if error.code() == Some(ErrorCode::TooLarge) => Vec::new(),
        subscriptions => subscriptions?,
    };
    let configs = subscriptions.iter().map(|one| (&*one.name, &one.config));
    let mut warnings = resolved.warnings(old.dead_letters, configs, Spelling::Flags);
    warnings.extend(crate::admin::replay::lost_history(&resolved));
    for text in warnings {
        output::warn(format, text);
    }
    let request = Request::TopicUpdate { name: name.clone(), patch: patch.clone() };
    if confirm.is_dry_run() {
        return change::dry_run(client, &request, &SubscriptionRules::new(), json!({}), format)
            .await;
    }
    let changed = if rules.is_empty() {
        change::run(client, request, confirm, format).await?
    } else {
        change::ask(client, &request, &SubscriptionRules::new(), confirm, format).await?;
        let (view, impact) = client.update_topic_with(&name, patch, rules).await?;
        Changed::new(request, Response::Topic(view), impact)
    };
    let Response::Topic(view) = &changed.response else {
        return Err(Changed::unexpected());
    };
    if changed.impact.blocks_publishes {
        output::warn(
            format,
            "the topic is at or over its limit, so publishes are refused until consumers catch up",
        );
    }
    changed.print(format, json::value(&json::Topic::from(view)))
}

/// Formats topics as a table.
pub fn table(views: &[TopicView]) -> String {
    let columns = [
        Column::Left("TOPIC"),
        Column::Right("FIRST"),
        Column::Right("NEXT"),
        Column::Right("SIZE"),
        Column::Right("DELAYED"),
        Column::Right("SUBSCRIPTIONS"),
        Column::Right("DEAD LETTERS"),
    ];
    let row = |view: &TopicView| {
        vec![
            view.name.clone(),
            view.first.to_string(),
            view.next.to_string(),
            size::format(view.bytes),
            view.delayed.to_string(),
            view.subscriptions.to_string(),
            view.dead_letters.map_or_else(String::new, |n| n.to_string()),
        ]
    };
    output::table_text(&columns, views.iter().map(row), "no topics")
}

fn show(topic: &TopicDetails) -> Result<(), Failure> {
    let view = &topic.view;
    let rules = &topic.rules;
    let unclaimed = topic.unclaimed;
    let config = &view.config;
    let none = || "none".to_owned();
    let mut fields = vec![
        ("topic", view.name.clone()),
        ("first offset", view.first.to_string()),
        ("next offset", view.next.to_string()),
        ("size", size::format(view.bytes)),
        ("delayed", view.delayed.to_string()),
        ("subscriptions", view.subscriptions.to_string()),
        ("created", timestamp::short(view.created_at)),
        ("retention", duration::format_ms(config.retention_ms)),
        ("max bytes", config.max_bytes.map_or_else(none, size::format)),
        ("max messages", config.max_messages.map_or_else(none, |n| n.to_string())),
        ("on limit", on_limit(config.on_limit).to_owned()),
        ("ttl", config.ttl_ms.map_or_else(none, duration::format_ms)),
    ];
    if let Some(letters) = view.dead_letters {
        fields.push(("dead letters", letters.to_string()));
    }
    if unclaimed > 0 {
        fields.push(("unclaimed", format!("{unclaimed}, which no subscription awaits")));
    }
    if let Some(ledger) = &topic.ledger {
        fields.extend_from_slice(&details::ledger_fields(ledger));
    }
    let rules =
        details::rule_fields(&TopicSettings { config: config.clone(), rules: rules.clone() });
    fields.extend(rules.iter().map(|(label, value)| (&**label, value.clone())));
    output::fields(&fields)
}

const fn on_limit(policy: OnLimit) -> &'static str {
    match policy {
        OnLimit::RefusePublish => "refuse-publish",
        OnLimit::DeadLetter => "dead-letter",
        OnLimit::Drop => "drop",
    }
}
