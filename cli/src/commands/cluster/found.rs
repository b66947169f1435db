//! `millpond cluster init` and `recover`: found a cluster on the data directory of a stopped broker.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use clap::Args;
use millpond_broker::internal::backup::OLD_PREFIX_NOTE;
use millpond_broker::internal::{FoundingPlan, LOG_FOLDER, found_on_damaged, plan_on_damaged};
use millpond_broker::{BrokerBuilder, Config, Founded, StartError};
use serde_json::json;

use super::survivor::ComparisonArgs;
use crate::args::DryRunArgs;
use crate::commands::serve::{self, AdvertiseArgs};
use crate::failure::{ClusterError, Failure};
use crate::global::GlobalArgs;
use crate::output::{self, Format};
use crate::process::service_environment;
use crate::process::user::OwnerGuard;
use crate::values::{size, text};

/// Found a cluster on an empty data directory, or on that of a stopped single broker.
///
/// All data stays, and the whole log is verified first. There is no way back to a single broker.
#[derive(Debug, Args)]
pub struct InitArgs {
    #[command(flatten)]
    member: MemberArgs,
    /// Create an API token with this name if no valid token has full rights, and print it once. Without this option, a
    /// token named `admin` is created unless the cluster is on loopback.
    #[arg(long, value_name = "NAME")]
    first_token: Option<String>,
    /// Go on even if some messages in the log are lost or corrupt. Other members can join once none of those is needed.
    #[arg(long)]
    accept_loss: bool,
}

/// Found a new cluster on the data directory of a stopped member, after the majority is lost for good.
///
/// Acknowledged writes that this member had not received are lost, and unacknowledged ones may take effect. The other
/// members must never run again with their data. It refuses if the newest backup has more than this member.
#[derive(Debug, Args)]
pub struct RecoverArgs {
    #[command(flatten)]
    member: MemberArgs,
    /// Confirm that acknowledged writes may be lost. Without it, nothing is changed.
    #[arg(long)]
    accept_loss: bool,
    #[command(flatten)]
    comparison: ComparisonArgs,
}

#[derive(Debug, Args)]
struct MemberArgs {
    /// The broker's TOML configuration file. Command-line flags override it.
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    advertise: AdvertiseArgs,
    #[command(flatten)]
    preview: DryRunArgs,
}

/// Runs `cluster init`.
pub async fn init(args: InitArgs, global: &GlobalArgs) -> Result<(), Failure> {
    let mut builder = args.member.builder(global)?;
    if args.first_token.is_some() {
        builder.config_mut().first_token = args.first_token;
    }
    if args.member.preview.dry_run {
        let effect = "there is no way back to a single broker";
        let plan = if args.accept_loss { plan_on_damaged } else { BrokerBuilder::plan_founding };
        return dry_run(builder, plan, effect, global.output).await;
    }
    let config = builder.config().clone();
    let _owner = OwnerGuard::new(&config.data, global.output);
    let found = if args.accept_loss { found_on_damaged } else { BrokerBuilder::found_cluster };
    let founded = with_progress(builder, found, global.output).await?;
    let then = "Then add two more members, each with a token of its own:";
    args.member.report(&founded, &config, then, global.output)
}

/// Runs `cluster recover`.
pub async fn recover(args: RecoverArgs, global: &GlobalArgs) -> Result<(), Failure> {
    if !args.accept_loss && !args.member.preview.dry_run {
        return Err(ClusterError::LossNotAccepted.into());
    }
    let builder = args.member.builder(global)?;
    let config = builder.config().clone();
    // A mistyped path must not leave a new directory behind.
    let path = config.data.join(LOG_FOLDER);
    std::fs::read_dir(&path).map_err(|error| Failure::Read { path, error })?;
    args.comparison.compare(&builder, global.output).await?;
    if args.member.preview.dry_run {
        let effect = "acknowledged writes that it had not received would be lost";
        return dry_run(builder, BrokerBuilder::plan_recovery, effect, global.output).await;
    }
    let _owner = OwnerGuard::new(&config.data, global.output);
    let founded = with_progress(builder, BrokerBuilder::recover_cluster, global.output).await?;
    let then = format!(
        "Receipts from before the recovery are refused.\n{OLD_PREFIX_NOTE}\n\
                Push subscriptions are paused until `millpond subscription resume`.\n\
                Never start the other members of the old cluster again. Replace them, each with an empty data\n\
                directory and a token of its own:"
    );
    args.member.report(&founded, &config, &then, global.output)
}

/// Makes the checks of `plan`, and prints the cluster that would be founded, with its `effect`.
async fn dry_run(
    builder: BrokerBuilder,
    plan: fn(BrokerBuilder) -> Result<FoundingPlan, StartError>,
    effect: &str,
    format: Format,
) -> Result<(), Failure> {
    let data = builder.config().data.display().to_string();
    let FoundingPlan { address, peer_address, .. } = on_thread(builder, plan, "", format).await?;
    let action = format!(
        "found a cluster on {data}, with one member at {address} (peer address {peer_address}); {effect}"
    );
    let object = json!({"address": address, "peer_address": peer_address, "data": data});
    output::dry_run(format, &action, object)
}

/// Runs `found` on a blocking thread, and shows its progress.
pub async fn with_progress(
    builder: BrokerBuilder,
    found: fn(BrokerBuilder) -> Result<Founded, StartError>,
    format: Format,
) -> Result<Founded, Failure> {
    on_thread(builder, found, " and taking a snapshot", format).await
}

/// Runs `work` on a blocking thread. On a terminal, a spinner shows the size of the log and the elapsed time. `more`
/// names what the work does besides verifying.
async fn on_thread<T: Send + 'static>(
    builder: BrokerBuilder,
    work: fn(BrokerBuilder) -> Result<T, StartError>,
    more: &str,
    format: Format,
) -> Result<T, Failure> {
    let bytes = file_bytes(&builder.config().data.join(LOG_FOLDER));
    let message = format!("verifying the log ({}){more}", size::format(bytes));
    let mut _spinner = None;
    if bytes > 0 && format == Format::Human {
        if io::stderr().is_terminal() {
            _spinner = Some(output::progress::spinner(format, message))
        } else {
            output::note(message)
        }
    }
    let done = tokio::task::spawn_blocking(move || work(builder)).await;
    Ok(done.map_err(|error| Failure::System {
        what: "cannot found the cluster",
        error: error.into(),
    })??)
}

impl MemberArgs {
    fn builder(&self, global: &GlobalArgs) -> Result<BrokerBuilder, Failure> {
        service_environment::adopt(self.config.as_deref(), global.output)?;
        let mut builder = serve::load(self.config.as_deref(), global)?;
        self.advertise.apply(&mut builder);
        Ok(builder)
    }

    /// Prints the new cluster, and the commands to run next. `then` introduces the command that adds a member.
    fn report(
        &self,
        founded: &Founded,
        config: &Config,
        then: &str,
        format: Format,
    ) -> Result<(), Failure> {
        let data = &config.data;
        let ca = millpond_broker::internal::tls::ca_path(data);
        // With a certificate of the operator's own, the broker has no CA.
        let ca = ca.exists().then(|| ca.display().to_string());
        if format == Format::Json {
            return output::json(&json!({
                "id": founded.cluster_id,
                "member_id": founded.member_id,
                "address": founded.address,
                "peer_address": founded.peer_address,
                "data": data.display().to_string(),
                "ca": ca,
                "first_token": founded.first_token,
            }));
        }
        // The token is first, so that a closed standard output cannot lose it.
        if let Some(token) = &founded.first_token {
            output::note(format!("API token, shown only once: {token}"));
        }
        let mut fields = vec![
            ("cluster", founded.cluster_id.clone()),
            ("member", founded.member_id.clone()),
            ("address", founded.address.clone()),
            ("peer address", founded.peer_address.clone()),
        ];
        fields.extend(ca.map(|ca| ("CA", ca)));
        output::fields(&fields)?;
        output::line(format!(
            "\nStart this member:\n  {}\n{then}\n  millpond cluster invite --data {} --server {}\n  \
             millpond serve --data DIR --listen ADDR --peer-listen ADDR --join TOKEN",
            self.serve_line(founded, config),
            text::shell_word(data),
            founded.address
        ))
    }

    /// Returns the command that starts the new member. It does not override a configured `listen`.
    fn serve_line(&self, founded: &Founded, config: &Config) -> String {
        let mut words = vec!["millpond serve".to_owned()];
        let file = self.config.as_deref();
        words.extend(file.map(|file| format!("--config {}", text::shell_word(file))));
        words.push(format!("--data {}", text::shell_word(&config.data)));
        if config.listen == Config::default().listen {
            words.push(format!("--listen {}", listen_address(&founded.address)));
            words.push(format!("--peer-listen {}", listen_address(&founded.peer_address)));
        }
        words.join(" ")
    }
}

/// Suggests the address to listen on for an advertised one: the same on loopback, and otherwise all interfaces, because
/// the advertised host may be a name or lie behind NAT.
fn listen_address(advertised: &str) -> String {
    let (host, port) = advertised.rsplit_once(':').unwrap_or_default();
    let ip = host.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
    match ip {
        Ok(ip) if ip.is_loopback() => advertised.to_owned(),
        Ok(ip) if ip.is_ipv6() => format!("'[::]:{port}'"),
        Err(_) if host == "localhost" => advertised.to_owned(),
        _ => format!(":{port}"),
    }
}

/// Returns the total size of the files in a directory, or 0 if it cannot be read.
fn file_bytes(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let sizes = entries.filter_map(|entry| Some(entry.metadata().ok()?.len()));
    sizes.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_loopback_address_is_suggested_for_listening_as_it_is() {
        for (advertised, listen) in [
            ("127.0.0.1:7400", "127.0.0.1:7400"),
            ("localhost:7400", "localhost:7400"),
            ("a.example:7401", ":7401"),
            ("10.0.0.1:7400", ":7400"),
            ("[2001:db8::1]:7400", "'[::]:7400'"),
        ] {
            assert_eq!(listen_address(advertised), listen);
        }
    }
}
