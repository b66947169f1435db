//! `millpond subscription replay`: delivers finished messages again, and skips none.

use clap::Args;
use millpond_api::json::{Change, ReplayCounts};
use millpond_client::{Client, Impact, StartAt};
use millpond_queue::counted;

use crate::admin::confirm::{self, ConfirmArgs};
use crate::admin::{position, replay};
use crate::failure::Failure;
use crate::output::{self, Format};
use crate::values::timestamp;

#[derive(Debug, Args)]
pub struct ReplayArgs {
    topic: String,
    name: String,
    /// `earliest`, an offset, or a time. A plain number is an offset, not a Unix time.
    #[arg(value_name = "POSITION", value_parser = timestamp::parse_start)]
    from: StartAt,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// Replays a subscription. It asks first only if replayed messages would expire at once.
pub async fn run(args: ReplayArgs, client: &Client, format: Format) -> Result<(), Failure> {
    let ReplayArgs { topic, name, from, confirm } = args;
    position::check(client, &topic, from, format).await?;
    replay::warn_of_removed(client, &topic, &name, from, format).await;
    replay::warn_of_known_ids(client, &topic, &name, format).await;
    let describe = |impact: &Impact| summary(&format!("{topic}/{name}"), impact);
    if confirm.is_dry_run() {
        let impact = client.preview_replay(&topic, &name, from).await?;
        let action = format!("replay {}", describe(&impact));
        return output::dry_run(format, &action, Change::<ReplayCounts>::preview(&impact));
    }
    if confirm.asks(format) {
        let impact = client.preview_replay(&topic, &name, from).await?;
        if impact.dead_lettered + impact.dropped > 0 {
            confirm::ask(&format!("Replay {}?", describe(&impact))).await?;
        }
    }
    let impact = client.replay(&topic, &name, from).await?;
    match format {
        Format::Json => output::json(&Change::<ReplayCounts>::done(&impact)),
        Format::Human => output::line(format!("replayed {}", describe(&impact))),
    }
}

fn summary(subscription: &str, impact: &Impact) -> String {
    let messages = counted(impact.replayed, "message");
    let from = impact.to.unwrap_or_default();
    let mut text = format!("{messages} of subscription {subscription} from offset {from}");
    for (count, fate) in [(impact.dead_lettered, "dead-lettered"), (impact.dropped, "dropped")] {
        if count > 0 {
            text += &format!(", {count} of them expired and so {fate}");
        }
    }
    if impact.depends_on_filter {
        text += " (a filter will skip the messages that do not match it)";
    }
    text
}
