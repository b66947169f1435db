//! `millpond serve`: runs the broker in this process. Prints one line to standard output when it is ready, and logs to
//! standard error.

mod container;
mod inspect;
mod owner;
mod restore;

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use millpond_broker::internal::{Loaded, load_settings, shut_down, variable_names};
use millpond_broker::{ApiTls, Broker, BrokerBuilder};
use millpond_parse::address::{self, AddressError};
use serde_json::json;

use crate::failure::Failure;
use crate::global::{GlobalArgs, unless_empty};
use crate::output::{self, Format};
use crate::process::logging::{self, LogFormat, log_to_stderr};
use crate::process::restart::restart;
use crate::process::signal::Signals;
use crate::process::{build, parent, service_environment};

/// Run the broker.
///
/// SIGTERM, SIGHUP or Ctrl-C starts a graceful shutdown. A second SIGTERM or Ctrl-C exits immediately. The
/// leader of a cluster first hands over to another member.
///
/// Each setting of the configuration file also has a variable: MILLPOND_BROKER_BACKUP_TO sets `backup.to`.
/// MILLPOND_BROKER_ADMIN_TOKEN chooses the first token of an empty data directory.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct ServeArgs {
    /// TOML configuration file. Variables and command-line flags override it.
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Check the configuration and exit, without starting the broker or changing any file.
    #[arg(long, conflicts_with = "print_config")]
    check_config: bool,
    /// Print the effective configuration, including defaults, variables and flags, and exit.
    #[arg(long)]
    print_config: bool,
    /// The UDP address for clients: HOST:PORT, or :PORT for all interfaces [default: 127.0.0.1:7400].
    #[arg(short, long, value_name = "ADDR", value_parser = address::parse)]
    listen: Option<SocketAddr>,
    /// The TCP address for health checks and metrics, or `off` [default: 127.0.0.1:8080].
    #[arg(long, value_name = "ADDR|off", value_parser = parse_http)]
    http: Option<Http>,
    /// The TCP address for the HTTP API and the SQS API, or `off`. Beyond loopback they use TLS, and the broker requires
    /// tokens [default: 127.0.0.1:7480 without --listen and --config, otherwise off].
    #[arg(long, value_name = "ADDR|off", value_parser = parse_http)]
    api: Option<Http>,
    /// When the APIs use TLS [default: auto].
    #[arg(long, value_name = "WHEN", value_enum)]
    api_tls: Option<ApiTlsArg>,
    /// Create an API token with this name if no valid token has full rights, and print it once to standard error.
    #[arg(long, value_name = "NAME")]
    first_token: Option<String>,
    /// A cluster member's UDP address for the other members [default: the host of --listen, with the advertised peer
    /// port or else 7401].
    #[arg(long, value_name = "ADDR", value_parser = address::parse)]
    peer_listen: Option<SocketAddr>,
    #[command(flatten)]
    advertise: AdvertiseArgs,
    /// Join a cluster with a token from `millpond cluster invite`. The data directory must be empty. Once it belongs
    /// to that cluster, the token is ignored.
    #[arg(long, value_name = "TOKEN", env = unless_empty("MILLPOND_JOIN"), hide_env_values = true)]
    join: Option<String>,
    /// Form a cluster with the brokers at these peer addresses, or join theirs. Give every member the same list, and
    /// the same --secret-file. It is ignored once the data directory belongs to a cluster.
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    seeds: Vec<String>,
    /// A file with the secret that lets a broker join through --seeds: at least 32 random characters.
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// A file with the API token that gets full rights if the data directory is empty, or if this broker founds a cluster
    /// [default: generate one].
    #[arg(long, value_name = "FILE")]
    first_token_file: Option<PathBuf>,
    /// The origins to which subscriptions may push messages, such as `https://billing.example`. `https://*` allows every
    /// public address [default: none].
    #[arg(long, value_name = "ORIGIN,...", value_delimiter = ',')]
    #[arg(env = unless_empty("MILLPOND_PUSH_ALLOW"), hide_env_values = true)]
    push_allow: Vec<String>,
    #[command(flatten)]
    restore: restore::RestoreFromArgs,
    /// Exit at once when the parent process, which has this ID, ends. For tests that start a broker.
    #[arg(long, value_name = "PID")]
    die_with_parent: Option<i32>,
    /// For tests: stop the broker's time, so that only POST /v1/clock/advance moves it. Needs a single broker on
    /// loopback addresses.
    #[arg(long)]
    manual_clock: bool,
    /// The log format. Set RUST_LOG to choose the log level.
    #[arg(long, value_name = "FORMAT", value_enum, default_value_t)]
    log_format: LogFormat,
}

/// The addresses that a member gives to its cluster. They are saved when it founds or joins one, and cannot change.
#[derive(Debug, Args)]
pub struct AdvertiseArgs {
    /// The address at which clients reach this cluster member [default: the one that it listens on].
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// The address at which the other members reach this one [default: the one that it listens on for them].
    #[arg(long, value_name = "HOST:PORT")]
    peer_advertise: Option<String>,
}

const EXAMPLES: &str = "\
Examples:
  millpond serve
  millpond serve --data /var/lib/millpond --listen :7400 --first-token admin
  millpond serve --listen :7400 --api :7480 --first-token admin
  millpond serve --listen :7400 --advertise b.example \\
         --peer-advertise b.example --join TOKEN
  millpond serve --push-allow https://billing.example
  millpond serve --print-config > millpond.toml
  millpond serve -c millpond.toml --check-config";

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Http {
    At(SocketAddr),
    Off,
}

fn parse_http(text: &str) -> Result<Http, AddressError> {
    if text.trim().eq_ignore_ascii_case("off") {
        return Ok(Http::Off);
    }
    address::parse(text).map(Http::At)
}

#[derive(Copy, Clone, Debug, ValueEnum)]
enum ApiTlsArg {
    /// Unless the address is a loopback address.
    Auto,
    /// On every address.
    Always,
    /// Never, because a proxy in front of the broker ends TLS. Tokens are required.
    Proxy,
    /// Never, because the network is private and trusted.
    Off,
}

/// The address of the APIs on a broker whose user has chosen no addresses.
const API_DEFAULT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7480);

/// How far a misspelled variable may be from the one that is suggested. This covers a missing `_BYTES`.
const EDITS_MAX: usize = 6;

impl AdvertiseArgs {
    /// Overrides the configured addresses with those that were given.
    pub fn apply(&self, builder: &mut BrokerBuilder) {
        let cluster = builder.cluster_mut();
        if self.advertise.is_some() {
            cluster.advertise.clone_from(&self.advertise);
        }
        if self.peer_advertise.is_some() {
            cluster.peer_advertise.clone_from(&self.peer_advertise);
        }
    }
}

impl ServeArgs {
    /// Returns whether a generated token may go to standard error, which for a service is a log that others can read.
    fn prints_first_token(&self) -> bool {
        self.first_token.is_some() || std::io::stderr().is_terminal()
    }

    /// Applies the flags to the loaded settings.
    fn builder(&self, loaded: Loaded) -> Result<BrokerBuilder, Failure> {
        let mut builder = loaded.builder;
        let has_api = self.api.is_some() || loaded.from_variables.contains("api.listen");
        let has_listen = self.listen.is_some() || loaded.from_variables.contains("listen");
        let has_http = loaded.from_variables.contains("http");
        let config = builder.config_mut();
        if let Some(listen) = self.listen {
            config.listen = listen;
        }
        match self.http {
            Some(Http::At(address)) => config.http = Some(address),
            Some(Http::Off) => config.http = None,
            None => config.is_http_optional = !has_http && self.config.is_none(),
        }
        if self.first_token.is_some() {
            config.first_token.clone_from(&self.first_token);
        }
        let api = builder.api_mut();
        match self.api {
            Some(Http::At(address)) => api.listen = Some(address),
            Some(Http::Off) => api.listen = None,
            None if !has_api && !has_listen && self.config.is_none() => {
                api.listen = Some(API_DEFAULT);
                api.is_optional = true;
            }
            None => {}
        }
        api.tls = match self.api_tls {
            Some(ApiTlsArg::Auto) => ApiTls::Auto,
            Some(ApiTlsArg::Always) => ApiTls::Always,
            Some(ApiTlsArg::Proxy) => ApiTls::Proxy,
            Some(ApiTlsArg::Off) => ApiTls::Off,
            None => api.tls,
        };
        if !has_api {
            container::take_port(&mut builder)?;
        }
        if self.peer_listen.is_some() {
            builder.cluster_mut().peer_listen = self.peer_listen;
        }
        if !self.seeds.is_empty() {
            builder.cluster_mut().seeds.clone_from(&self.seeds);
        }
        if let Some(file) = &self.first_token_file {
            builder.cluster_mut().first_token_file = Some(file.clone());
        }
        builder.cluster_mut().saves_first_token = !self.prints_first_token();
        if self.secret_file.is_some() {
            builder.cluster_mut().secret_file.clone_from(&self.secret_file);
        }
        if !self.push_allow.is_empty() {
            let origins = self.push_allow.iter().map(|origin| origin.trim());
            let origins = origins.filter(|origin| !origin.is_empty());
            builder.push_mut().allow = origins.map(str::to_owned).collect();
        }
        let variable = |name: &str| std::env::var(name).ok();
        for warning in builder.traces_mut().apply_environment(variable) {
            tracing::warn!("{warning}");
        }
        self.advertise.apply(&mut builder);
        if let Some(token) = &self.join {
            builder = builder.join(token);
        }
        if self.manual_clock {
            builder = builder.manual_clock()?;
        }
        Ok(builder)
    }
}

/// Loads the settings for a command other than `serve`.
pub fn load(config: Option<&Path>, global: &GlobalArgs) -> Result<BrokerBuilder, Failure> {
    let (loaded, warnings) = load_with_warnings(config, global)?;
    for warning in warnings {
        output::warn(global.output, warning);
    }
    Ok(loaded.builder)
}

/// Reads the configuration file, if there is one, and applies the variables and `--data`.
fn load_with_warnings(
    config: Option<&Path>,
    global: &GlobalArgs,
) -> Result<(Loaded, Vec<String>), Failure> {
    let mut loaded = load_settings(config, std::env::vars_os())?;
    if let Some(data) = &global.data {
        loaded.builder.config_mut().data.clone_from(data);
    }
    let warnings = loaded.unknown_variables.iter().map(|name| {
        // A name that lacks only its first words is closer than any misspelling.
        let ending = name.trim_start_matches("MILLPOND_BROKER");
        let measure = |known: &'static str| (strsim::levenshtein(name, known), known);
        let longer = variable_names().filter(|known| known.ends_with(ending));
        let closest = longer.map(measure).min().or_else(|| {
            let nearest = variable_names().map(measure).min();
            nearest.filter(|(edits, _)| *edits <= EDITS_MAX)
        });
        let hint = closest.map(|(_, known)| format!("; did you mean {known}?"));
        format!(
            "the variable {} names no setting, and is ignored{}",
            name.escape_debug(),
            hint.unwrap_or_default()
        )
    });
    let warnings = warnings.collect();
    Ok((loaded, warnings))
}

/// Starts the broker, prints the ready line, and runs until a stop signal or a failure.
pub async fn run(args: ServeArgs, global: &GlobalArgs) -> Result<(), Failure> {
    if args.check_config || args.print_config {
        service_environment::adopt(args.config.as_deref(), global.output)?;
    }
    args.die_with_parent.map(parent::die_with).transpose()?;
    let mut signals = Signals::listen()?;
    log_to_stderr(args.log_format)?;
    if let Err(warning) = millpond_broker::internal::configured_workers() {
        tracing::warn!("{warning}");
    }
    let (loaded, warnings) = load_with_warnings(args.config.as_deref(), global)?;
    let builder = args.builder(loaded)?.describe_build(build::description());
    if args.check_config {
        return inspect::check(&builder, args.config.as_deref(), warnings, global.output);
    }
    if !args.print_config {
        owner::check_start(builder.config())?;
        container::leave_root(&builder)?;
    }
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    if args.print_config {
        return inspect::print(builder, global.output);
    }
    tokio::select! {
        restored = args.restore.run(&builder) => restored?,
        _ = signals.requested() => return Ok(()),
    }
    let data = builder.config().data.display().to_string();
    let broker = tokio::select! {
        broker = Box::pin(builder.start()) => broker?,
        _ = signals.requested() => return Ok(()),
    };
    if !build::IS_OPTIMIZED {
        tracing::warn!(target: "millpond::build", "{}", build::UNOPTIMIZED_WARNING);
    }
    let token = broker.first_token().filter(|_| args.prints_first_token()).map(str::to_owned);
    let ready = ready_line(&broker, &data, global.output);
    let printed = logging::print(move || {
        // Unlike a line of the log, this one is never dropped.
        if let Some(token) = token {
            output::note(format!("API token, shown only once: {token}"));
        }
        output::line(ready)
    });
    if let Err(failure) = printed.await {
        // Keep running: the line is only a convenience, and `/ready` reports the same.
        tracing::warn!(%failure, "cannot print the ready line to standard output");
    }
    tokio::select! {
        error = broker.failed() => {
            if error.is_repaired_by_restart() {
                tracing::warn!("restarting to fetch an intact copy from another member");
                // The shard has already stopped, so this only hands over and closes the connections.
                let _ = broker.shutdown().await;
                tracing::error!(error = %restart(&BTreeMap::new()), "cannot restart; start the broker again");
            }
            return Err(error.into());
        }
        stop = signals.requested() => tracing::info!(?stop, "shutting down"),
    }
    match shut_down(broker).await?.backup_error {
        Some(cause) => Err(Failure::NoLastBackup(cause)),
        None => Ok(()),
    }
}

fn ready_line(broker: &Broker, data: &str, format: Format) -> String {
    let version = env!("CARGO_PKG_VERSION");
    let listen = broker.listen_addr();
    let http = broker.http_addr();
    match format {
        Format::Json => {
            let mut line = json!({
                "version": version,
                "listen": listen,
                "http": http,
                "api": broker.api_addr(),
                "api_url": broker.api_url(),
                "data": data,
                "pid": std::process::id(),
            });
            if let Some(peer) = broker.peer_addr() {
                line["peer_listen"] = json!(peer);
            }
            line.to_string()
        }
        Format::Human => {
            let http = http.map_or_else(|| "off".to_owned(), |http| format!("on {http}"));
            let peers = broker.peer_addr().map(|peer| format!(", peers on {peer}"));
            let peers = peers.unwrap_or_default();
            let api = broker.api_url().map(|url| format!(", console and api on {url}"));
            let api = api.unwrap_or_default();
            format!(
                "millpond {version} listening on {listen}{peers}, http {http}{api}, data in {data}"
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_is_an_address_or_off() {
        assert_eq!(parse_http("off"), Ok(Http::Off));
        assert!(matches!(parse_http("127.0.0.1:0"), Ok(Http::At(_))));
        assert!(parse_http("nowhere").is_err());
    }
}
