//! `millpond token`: creates, lists and revokes API tokens on a running broker.

use std::io::IsTerminal;
use std::time::Duration;

use clap::{Args, Subcommand};
use millpond_api::json;
use millpond_client::{
    Action, Client, Error, Request, Scope, SqsKeyPair, TokenDetails, TokenOptions,
};
use millpond_protocol::{ErrorCode, Timestamp, WireError};
use serde_json::json;

use crate::admin::confirm::{self, ConfirmArgs};
use crate::admin::existence;
use crate::args::{Kinds, LimitArgs};
use crate::failure::Failure;
use crate::output::{self, Column, Format};
use crate::values::{duration, timestamp};

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token and print it. It cannot be shown again.
    ///
    /// Only the token goes to standard output. Its SQS key pair is shown on a terminal, and is part of the JSON.
    New(NewArgs),
    /// List the tokens with their scopes, expiry and publish rate.
    List(LimitArgs),
    /// Print the SQS key pair of the token that this command connects with.
    Sqs,
    /// Revoke a token and close the connections that use it.
    #[command(visible_alias = "delete")]
    Revoke {
        name: String,
        /// Succeed if the token does not exist.
        #[arg(long)]
        if_exists: bool,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

#[derive(Debug, Args)]
pub struct NewArgs {
    name: String,
    /// Copy the scopes, the publish rate and the lifetime of this token, in order to replace it. The lifetime starts
    /// anew. --expires-in and --publish-rate take precedence.
    #[arg(long, value_name = "TOKEN", conflicts_with = "allow")]
    like: Option<String>,
    /// Allow only this; repeat it for more, up to 32. ACTION is publish, consume, read or admin. TOPICS is a name, a
    /// prefix followed by `*`, or `*`. Without it or --like, the token has full rights.
    #[arg(long, value_name = "ACTION:TOPICS")]
    allow: Vec<Scope>,
    /// Refuse the token after this time, such as `12h` or `90d`, and close its connections.
    #[arg(long, visible_alias = "expires", value_name = "DURATION", value_parser = duration::parse)]
    expires_in: Option<Duration>,
    /// Maximum messages published per second, over all connections of the token: `100` or `100/s`.
    #[arg(long, visible_alias = "rate", per_second())]
    publish_rate: Option<u32>,
}

/// Runs a `token` subcommand.
pub async fn run(command: TokenCommand, client: &Client, format: Format) -> Result<(), Failure> {
    match command {
        TokenCommand::New(args) => new(args, client, format).await,
        TokenCommand::List(limit) => {
            let tokens = limit.first(client.token_details().await?);
            match format {
                Format::Json => output::json_list(tokens.iter().map(json::Token::from)),
                Format::Human => table(&tokens),
            }
        }
        TokenCommand::Sqs => {
            let pair = client.sqs_key_pair().await?;
            match format {
                Format::Json => output::json(&json::SqsKeyPair::from(&pair)),
                Format::Human => output::line(pair_text(&pair)),
            }
        }
        TokenCommand::Revoke { name, if_exists, confirm } => {
            match revoke(client, &name, confirm, format).await {
                Err(failure) if if_exists && existence::is_missing(&failure) => {
                    existence::report_missing(format, "token", &name, confirm)
                }
                result => result,
            }
        }
    }
}

async fn new(mut args: NewArgs, client: &Client, format: Format) -> Result<(), Failure> {
    if let Some(name) = &args.like {
        let old = find(client, name).await?;
        // The expiry was computed a moment before the token was stored.
        let seconds = |at: Timestamp| at.ms_since(old.created_at).div_ceil(1_000).max(1);
        let lifetime = old.limits.expires_at.map(seconds).map(Duration::from_secs);
        args.expires_in = args.expires_in.or(lifetime);
        args.publish_rate = args.publish_rate.or(old.limits.publish_rate_per_s);
        args.allow = old.limits.allow;
    }
    let name = args.name;
    let scopes = args.allow.into_iter();
    let mut options = scopes.fold(TokenOptions::new(), TokenOptions::allow);
    if let Some(lifetime) = args.expires_in {
        options = options.expires_in(lifetime);
    }
    if let Some(per_s) = args.publish_rate {
        options = options.publish_rate(per_s);
    }
    let created = client.new_token_with(&name, options).await?;
    if format == Format::Json {
        return output::json(&json::SecretToken::new(&name, &created));
    }
    output::line(&created.token)?;
    // A script that captures the token may leave standard error to a log, where no secret belongs.
    match &created.sqs {
        Some(pair) if std::io::stderr().is_terminal() => {
            output::note("SQS key pair, which `millpond token sqs` shows again:");
            output::note(pair_text(pair));
        }
        Some(_) => {
            output::note("to see its SQS key pair, run `millpond token sqs` with this token")
        }
        None => {}
    }
    Ok(())
}

async fn find(client: &Client, name: &str) -> Result<TokenDetails, Error> {
    let found = client.token_details().await?.into_iter().find(|it| it.name == name);
    found.ok_or_else(|| {
        let text =
            format!("there is no token {name:?}; list the tokens with `millpond token list`");
        WireError::new(ErrorCode::UnknownToken, text).into()
    })
}

async fn revoke(
    client: &Client,
    name: &str,
    confirm: ConfirmArgs,
    format: Format,
) -> Result<(), Failure> {
    let tokens = client.token_details().await?;
    let admins: Vec<_> = tokens.iter().filter(|token| is_admin(token)).collect();
    let is_last = matches!(admins[..], [only] if only.name == name);
    let last = match tokens.len() {
        1 => "the last token",
        _ => "the last token with full rights",
    };
    let refused = match tokens.len() {
        1 => "client",
        _ => "administrator",
    };
    let lockout = if is_last && client.cluster_status().await.is_ok() {
        format!(
            "a cluster that requires tokens accepts no {refused} until its members are restarted on loopback"
        )
    } else {
        format!(
            "a broker that requires tokens accepts no {refused} until it is restarted with `--first-token NAME`"
        )
    };
    if confirm.is_dry_run() {
        let request = Request::TokenRevoke { name: name.to_owned() };
        client.dry_run_request(request).await?;
        if is_last {
            output::warn(format, format!("this is {last}; without one, {lockout}"));
        }
        let action = format!("revoke token {name} and close its connections");
        return output::dry_run(format, &action, json!({"existed": true}));
    }
    let asks = is_last && confirm.asks(format);
    if asks {
        confirm::ask(&format!("This is {last}. Without one, {lockout}.\nRevoke token {name}?"))
            .await?;
    }
    client.revoke_token(name).await?;
    if is_last && !asks {
        output::warn(format, format!("that was {last}; {lockout}"));
    }
    match format {
        Format::Json => output::json(&json::Deleted::EXISTED),
        Format::Human => output::line(format!("revoked token {name}")),
    }
}

/// Returns whether the token can administer the whole broker.
fn is_admin(token: &TokenDetails) -> bool {
    !token.expired && token.limits.allows(Action::Admin, None)
}

/// Formats a pair as the environment variables that AWS clients read.
fn pair_text(pair: &SqsKeyPair) -> String {
    format!(
        "AWS_ACCESS_KEY_ID={}\nAWS_SECRET_ACCESS_KEY={}",
        pair.access_key_id, pair.secret_access_key
    )
}

fn table(tokens: &[TokenDetails]) -> Result<(), Failure> {
    let columns = ["TOKEN", "CREATED", "EXPIRES", "RATE", "ALLOW"].map(Column::Left);
    let row = |token: &TokenDetails| {
        let limits = &token.limits;
        let expires = match limits.expires_at {
            None => "never".to_owned(),
            Some(_) if token.expired => "expired".to_owned(),
            Some(at) => timestamp::short(at),
        };
        let rate = limits.publish_rate_per_s;
        vec![
            token.name.clone(),
            timestamp::short(token.created_at),
            expires,
            rate.map_or("-".to_owned(), |per_s| format!("{per_s}/s")),
            json::scopes(limits).join(" "),
        ]
    };
    output::table(&columns, tokens.iter().map(row), "no tokens")
}
