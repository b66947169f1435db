//! One broker of a development cluster, as a child process.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use millpond_broker::internal::variable_names;
use millpond_drill::local::{BrokerFlags, Process, Signal, millpond};

use super::directory::Slot;
use crate::failure::{ClusterError, CommandExit, Failure};
use crate::values::text;

/// How long a broker may take to shut down before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// This variable only permits pushes, so it makes no broker act in place of another.
const PUSH_ALLOW: &str = "MILLPOND_PUSH_ALLOW";

/// A running broker. Dropping it kills the process.
pub struct BrokerProcess {
    pub slot: Slot,
    pub process: Process,
}

impl BrokerProcess {
    /// Starts a broker and waits for its ready line.
    ///
    /// Call it on the main thread: the kernel kills the broker when the thread that started it ends.
    pub async fn start(
        slot: Slot,
        config: Option<&Path>,
        join_token: Option<&str>,
    ) -> Result<Self, Failure> {
        let process = spawn(&slot, config, join_token)
            .map_err(|error| Failure::System { what: "cannot start a broker", error })?;
        let mut broker = Self { slot, process };
        if broker.process.first_line().await.is_some() {
            return Ok(broker);
        }
        broker.exited().await;
        Err(Failure::Cluster(ClusterError::DevStart {
            address: broker.slot.address,
            cause: broker.slot.last_logged(),
        }))
    }

    /// Waits until the broker has exited, and describes how. Cancel-safe.
    pub async fn exited(&mut self) -> String {
        match self.process.exited().await.map(CommandExit::of) {
            Ok(exit @ CommandExit::Code(1..)) => format!("{exit}: {}", self.slot.last_logged()),
            Ok(exit) => exit.to_string(),
            Err(error) => error.to_string(),
        }
    }

    /// Shuts the broker down, or kills it if that takes too long.
    pub async fn stop(&mut self) {
        let _ = self.process.stop(STOP_TIMEOUT).await;
    }

    /// Kills the broker, and waits until it is gone.
    pub async fn kill(&mut self) {
        let _ = self.process.kill().await;
    }

    pub fn signal(&self, signal: Signal) {
        // It may have exited already.
        let _ = self.process.signal(signal);
    }
}

/// Returns the shell command that starts the member in `slot`.
pub fn command_line(slot: &Slot, config: Option<&Path>) -> String {
    let config = config.map(|file| std::path::absolute(file).unwrap_or_else(|_| file.to_owned()));
    let words = serve_arguments(slot, config.as_deref()).into_iter();
    let words: Vec<_> = words.map(text::shell_word).collect();
    let unset: Vec<_> = ignored_variables().map(|name| format!("-u {name}")).collect();
    if unset.is_empty() {
        format!("millpond {}", words.join(" "))
    } else {
        format!("env {} millpond {}", unset.join(" "), words.join(" "))
    }
}

/// Returns the names of the broker settings in this process's environment. They describe another broker, with its own
/// backup location and alerts, so no member gets them. The data directory is left out, because it stands for `--data`.
pub fn ignored_variables() -> impl Iterator<Item = &'static str> {
    let is_set = |name: &&str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    variable_names().filter(|name| *name != "MILLPOND_BROKER_DATA").filter(is_set)
}

fn spawn(slot: &Slot, config: Option<&Path>, join_token: Option<&str>) -> io::Result<Process> {
    let mut command = millpond(std::env::current_exe()?);
    let origins = std::env::var_os(PUSH_ALLOW).filter(|_| slot.has_real_traffic);
    command
        .args(serve_arguments(slot, config))
        .args(["--advertise", &slot.address.to_string()])
        .args(["--peer-advertise", &slot.peer_advertise.to_string()])
        .args(["--die-with-parent", &std::process::id().to_string()])
        // Other users can read a command line, but not the environment. An empty value counts as unset.
        .env("MILLPOND_JOIN", join_token.unwrap_or_default())
        .envs(slot.log_filter.map(|filter| ("RUST_LOG", filter)))
        .envs(origins.map(|origins| (PUSH_ALLOW, origins)))
        .envs((!slot.has_real_traffic).then_some(("OTEL_SDK_DISABLED", "true")))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        // A Ctrl-C on the terminal must reach only this process, because a broker exits at once on a second signal.
        .process_group(0);
    Process::spawn_logging(&mut command, &slot.log)
}

fn serve_arguments(slot: &Slot, config: Option<&Path>) -> Vec<OsString> {
    let flags = BrokerFlags {
        data: slot.data.clone(),
        config: config.map(Path::to_owned).unwrap_or_default(),
        address: slot.address.to_string(),
        peer: slot.peer_address.to_string(),
        http: slot.http.to_string(),
        api: slot.api.to_string(),
    };
    flags.serve_arguments()
}
