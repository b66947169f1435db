//! `millpond subscription push-secret`: prints, rotates and retires the secrets that sign a subscription's pushes.

use millpond_api::json;
use millpond_client::Client;
use millpond_protocol::call::{RetirePushSecret, RotatePushSecret};
use serde_json::json;

use crate::args::DryRunArgs;
use crate::failure::Failure;
use crate::output::{self, Format};

#[derive(Debug, clap::Args)]
pub struct PushSecretArgs {
    topic: String,
    name: String,
    /// Add a new secret. Requests are signed with both until the older one is retired.
    #[arg(long, conflicts_with = "retire")]
    rotate: bool,
    /// Drop the older of two secrets. An endpoint that knows only that one then refuses every request.
    #[arg(long)]
    retire: bool,
    #[command(flatten)]
    preview: DryRunArgs,
}

pub async fn run(args: &PushSecretArgs, client: &Client, format: Format) -> Result<(), Failure> {
    let PushSecretArgs { topic, name, .. } = args;
    if args.preview.dry_run && (args.rotate || args.retire) {
        return dry_run(args, client, format).await;
    }
    let active = match (args.rotate, args.retire) {
        (true, _) => client.rotate_push_secret(topic, name).await?,
        (_, true) => client.retire_push_secret(topic, name).await?,
        _ => client.push_secrets(topic, name).await?,
    };
    if format == Format::Json {
        return output::json(&json::PushSecrets::from(&active));
    }
    for one in &active.secrets {
        output::line(&one.secret)?;
    }
    if active.secrets.len() > 1 {
        output::note(format!(
            "The first secret is the new one. Once the endpoint has it, run:\n  millpond subscription push-secret {topic} {name} --retire"
        ));
    }
    Ok(())
}

async fn dry_run(args: &PushSecretArgs, client: &Client, format: Format) -> Result<(), Failure> {
    let topic = args.topic.clone();
    let subscription = args.name.clone();
    let path = format!("{topic}/{subscription}");
    let action = if args.rotate {
        let rotate = RotatePushSecret { topic, subscription };
        client.dry_run(&rotate).await?;
        format!("add a second secret to subscription {path}")
    } else {
        let retire = RetirePushSecret { topic, subscription };
        client.dry_run(&retire).await?;
        format!("retire the older secret of subscription {path}")
    };
    output::dry_run(format, &action, json!({}))
}
