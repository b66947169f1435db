//! Parses the command line.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Parser, ValueEnum};

/// Compare Millpond with other queues under the same load on one machine.
#[derive(Debug, Parser)]
#[command(name = "millpond-peers")]
pub struct Args {
    /// Measure for about 1 s each instead of 4 s.
    #[arg(long)]
    pub quick: bool,
    /// Number of times to repeat every measurement.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=20))]
    pub rounds: u32,
    /// Measure only these servers. Ratios are reported only if millpond is among them.
    #[arg(long, value_delimiter = ',', value_name = "NAME", value_parser = PossibleValuesParser::new(SERVERS))]
    pub only: Vec<String>,
    /// Measure clusters of three nodes instead of single servers: millpond, nats, nats-batch and rabbitmq.
    #[arg(long)]
    pub clusters: bool,
    /// Measure SQS-compatible servers instead: millpond and fauxqs.
    #[arg(long, conflicts_with_all = ["clusters", "html"])]
    pub sqs: bool,
    /// The fauxqs executable to start. It listens on all addresses, so run this in a network namespace of its own.
    #[arg(long, value_name = "FILE", value_parser = program, requires = "sqs")]
    pub fauxqs: Option<PathBuf>,
    /// The millpond executable to start.
    #[arg(long, default_value = "millpond", value_name = "FILE", value_parser = program)]
    pub millpond: PathBuf,
    /// Number of times to kill Millpond's leader, to pause it, and to transfer its leadership.
    #[arg(long, default_value_t = 20, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=1_000), requires = "clusters")]
    pub failovers: u32,
    /// The nats-server executable to start.
    #[arg(long, default_value = "nats-server", value_name = "FILE", value_parser = program)]
    pub nats_server: PathBuf,
    /// The iggy-server executable to start.
    #[cfg(feature = "iggy")]
    #[arg(long, default_value = "iggy-server", value_name = "FILE", value_parser = program)]
    pub iggy_server: PathBuf,
    /// Measure the Iggy server at this address instead of starting one. Logs in with IGGY_ROOT_USERNAME and
    /// IGGY_ROOT_PASSWORD, or as Iggy's default user.
    #[cfg(feature = "iggy")]
    #[arg(long, value_name = "ADDRESS", conflicts_with = "iggy_server")]
    pub iggy: Option<String>,
    /// Directory for the servers' data. It must be on a disk, and accessible to the users that the servers run as.
    #[arg(long, default_value = "/var/tmp", value_name = "DIR")]
    pub dir: PathBuf,
    /// The format of the report on standard output. Progress goes to standard error.
    #[arg(long, value_enum, default_value_t = Output::Text, value_name = "FORMAT")]
    pub output: Output,
    /// Also write the full results to this JSON file.
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Also write charts of the results to this HTML file.
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
}

#[derive(Copy, Clone, Debug, ValueEnum)]
pub enum Output {
    Text,
    Json,
}

impl Args {
    pub fn is_wanted(&self, name: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|only| only == name)
    }

    /// Returns the duration of one measurement.
    pub fn time(&self) -> Duration {
        Duration::from_secs(if self.quick { 1 } else { 4 })
    }
}

/// Makes a path absolute, because a server starts in its own directory. A plain name is left for the `PATH` lookup.
fn program(file: &str) -> std::io::Result<PathBuf> {
    if file.contains('/') { std::path::absolute(file) } else { Ok(file.into()) }
}

/// The servers that this build can measure.
const SERVERS: &[&str] = &[
    "millpond",
    "redis",
    "nats",
    "nats-batch",
    "rabbitmq",
    "beanstalkd",
    "postgres",
    #[cfg(feature = "iggy")]
    "iggy",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relative_server_path_is_made_absolute() {
        let chosen = |args: &[&str]| Args::parse_from(args).nats_server;
        assert!(chosen(&["peers", "--nats-server", "./nats-server"]).is_absolute());
        assert_eq!(chosen(&["peers"]), PathBuf::from("nats-server"));
    }
}
