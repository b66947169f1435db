//! The top-level command line and one module per command. Each command defines its own options.

pub mod alerts;
pub mod apply;
pub mod backup;
pub mod bench;
pub mod bulk;
pub mod chaos;
pub mod cluster;
pub mod completions;
#[cfg(test)]
mod conventions;
pub mod dead_letters;
pub mod demo;
pub mod doctor;
pub mod export;
pub mod help;
pub mod job;
pub mod log;
pub mod man;
pub mod message;
pub mod outbox;
pub mod peek;
mod polling;
pub mod receive;
pub mod schedule;
pub mod send;
pub mod serve;
pub mod stats;
pub mod status;
pub mod stopping;
pub mod subscription;
pub mod task;
pub mod token;
pub mod topic;

use std::ffi::OsString;

use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use millpond_broker::internal::unquote;
use millpond_client::Offset;

use self::job::by_id::LineWithId;
use crate::admin::doubts;
use crate::args::{spelling, verbs};
use crate::global::GlobalArgs;

/// Millpond, a durable message queue with retries: the broker and its client commands.
#[derive(Debug, Parser)]
#[command(name = "millpond", version = env!("MILLPOND_VERSION"), after_help = EXIT_CODES)]
pub struct Cli {
    #[command(flatten)]
    pub global: GlobalArgs,
    #[command(subcommand)]
    pub command: Command,
    // The names of a subscription that stands where the command takes only a topic.
    #[arg(skip)]
    pub misplaced: Option<(String, String)>,
    // Warnings about the command line.
    #[arg(skip)]
    pub warnings: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    // The variants without a doc comment take their help text from their argument structs.
    Serve(serve::ServeArgs),
    Send(send::SendArgs),
    Receive(receive::ReceiveArgs),
    #[command(flatten)]
    Request(RequestCommand),
    Doctor(doctor::DoctorArgs),
    Apply(apply::ApplyArgs),
    /// Found, inspect and change a replicated cluster.
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Back up a running broker to a directory or to object storage, and restore it.
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Publish the rows that applications insert into a PostgreSQL table.
    #[command(subcommand)]
    Outbox(outbox::OutboxCommand),
    Demo(demo::DemoArgs),
    Bench(bench::BenchArgs),
    Chaos(chaos::ChaosArgs),
    /// Verify, print or salvage the log of a broker that is not running.
    #[command(subcommand)]
    Log(log::LogCommand),
    /// Print a completion script for a shell.
    Completions(completions::CompletionsArgs),
    /// Generate man pages.
    Man(man::ManArgs),
}

/// Commands that send requests over one connection and print the responses.
#[derive(Debug, Subcommand)]
pub enum RequestCommand {
    /// Create, inspect, update and delete topics.
    #[command(subcommand)]
    Topic(topic::TopicCommand),
    /// Create, inspect, update and delete subscriptions.
    #[command(subcommand)]
    Subscription(subscription::SubscriptionCommand),
    /// Inspect, pause and limit tasks, and list, send, retry and cancel their jobs.
    #[command(subcommand)]
    Task(task::TaskCommand),
    /// Show, retry, cancel or reschedule one job, given its ID.
    #[command(subcommand)]
    Job(job::JobCommand),
    #[command(skip)]
    WithId(LineWithId),
    /// Inspect, export, redrive and purge dead letters.
    #[command(subcommand)]
    DeadLetters(dead_letters::DeadLettersCommand),
    /// Find and explain messages, list finished ones, and cancel, reschedule or rerun them.
    #[command(subcommand)]
    Message(message::MessageCommand),
    /// Follow and stop bulk actions, which change many messages or dead letters.
    ///
    /// For the jobs of your tasks, see `millpond task` and `millpond job`.
    #[command(subcommand)]
    Bulk(bulk::BulkCommand),
    /// Publish messages at the times of a cron expression, or at an interval.
    #[command(subcommand)]
    Schedule(schedule::ScheduleCommand),
    /// Show messages of a topic without consuming them.
    Peek(peek::PeekArgs),
    /// Create, list and revoke API tokens.
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Show the state of the broker: topics, subscriptions, log and disk.
    Status(status::StatusArgs),
    Stats(stats::StatsArgs),
    /// Test the webhook to which the broker posts its problems.
    #[command(subcommand)]
    Alerts(alerts::AlertsCommand),
    Export(export::ExportArgs),
}

/// Parses a command line, whose first word is the program.
pub fn parse(words: impl IntoIterator<Item = impl Into<OsString>>) -> Result<Cli, clap::Error> {
    let words: Vec<OsString> = words.into_iter().map(Into::into).collect();
    let mut command = help::command();
    let (matches, with_id) = match spelling::matches(&mut command, &words) {
        Ok(matches) => (matches, None),
        Err(error) => {
            let line = LineWithId::find(definition(), &words).filter(|_| error.use_stderr());
            let line = line.ok_or_else(|| help::full(&error, &words).unwrap_or(error))?;
            // The rest of the line is checked before the ID is looked up.
            let sample = line.at("topic", "subscription", Offset(0));
            (spelling::matches(&mut command, &sample)?, Some(line))
        }
    };
    let mut cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command))?;
    if matches.value_source("server") == Some(ValueSource::DefaultValue) {
        cli.global.fall_back_on_url();
    }
    if cli.global.names_another_host() {
        let is_inherited = |name| matches.value_source(name) == Some(ValueSource::EnvVariable);
        let had_token = cli.global.has_token();
        cli.global.token.take_if(|_| is_inherited("token"));
        cli.global.token_file.take_if(|_| is_inherited("token_file"));
        if had_token && !cli.global.has_token() {
            let text = "the token from the environment is not sent, because --server names another host than \
                        MILLPOND_SERVER; give that broker's token with --token or --token-file";
            cli.warnings.push(text.to_owned());
        }
    }
    // The image sets MILLPOND_DATA, which must not hide the directory that its user has chosen.
    if matches.value_source("data") != Some(ValueSource::CommandLine)
        && let Ok(data) = std::env::var("MILLPOND_BROKER_DATA")
        && !unquote(&data).is_empty()
    {
        cli.global.data = Some(unquote(&data).into());
    }
    cli.misplaced = spelling::misplaced_subscription(&matches);
    cli.warnings.extend(doubts::of_options(&command, &matches));
    if let Some(line) = with_id {
        cli.command = Command::Request(RequestCommand::WithId(line));
    }
    Ok(cli)
}

/// Returns the tree of commands, without the examples that [`help::command`] adds.
fn definition() -> clap::Command {
    verbs::with_synonyms(Cli::command())
}

const EXIT_CODES: &str = "\
Exit codes:
  0    success
  1    permanent failure, such as an unknown topic or an invalid file
  2    invalid command line
  3    the broker is unreachable, busy or did not respond: retry later
  4    corrupt data was found, or `chaos` saw a guarantee broken
  5    partial success; the output says how much was done
  6    outcome unknown, as the response was lost: check before you retry
  129  stopped by SIGHUP; `serve` and `receive` exit gracefully with 0
  130  stopped by Ctrl-C; `serve` exits gracefully with 0
  131  stopped by Ctrl-\\; `serve` exits gracefully with 0
  143  stopped by SIGTERM; `serve` and `receive` exit gracefully with 0

Values:
  durations  500ms, 10s, 5m, 2h30m
  sizes      4096, 10MiB, 1.5GB
  times      2026-01-31T09:30:00Z, '10m ago'";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        super::parse(std::iter::once("millpond").chain(line.split(' ')))
    }

    #[test]
    fn the_clap_definition_is_consistent() {
        definition().debug_assert();
    }

    #[test]
    fn serve_send_and_receive_keep_their_long_help() {
        let cli = Cli::command();
        for name in ["serve", "send", "receive"] {
            let command = cli.find_subcommand(name).unwrap();
            assert!(command.get_long_about().is_some(), "{name}");
        }
    }

    #[test]
    fn common_options_work_before_and_after_the_command() {
        let before = parse("--output json --server h:1 status").unwrap();
        let after = parse("status --output json --server h:1").unwrap();
        assert_eq!(before.global.output, Format::Json);
        assert_eq!(after.global.output, Format::Json);
        assert_eq!(after.global.server, "h:1");
    }

    #[test]
    fn invalid_command_lines_are_rejected() {
        for line in [
            "send orders",
            "send orders text --file f",
            "send orders text --first-sequence 1",
            "send orders text --producer-id p --first-sequence 0",
            "send orders text --header novalue",
            "receive orders work --ack --nack",
            "receive orders work --exec true --ack",
            "receive orders work --concurrency 2",
            "receive orders work --limit 0",
            "receive orders work --timeout 0",
            "receive orders work --from latest",
            "subscription create orders work --backoff-list 1s --backoff-max 2s",
            "subscription create orders work --mode heap",
            "subscription update orders work",
            "topic update orders",
            "topic create orders --max-bytes plenty",
            "dead-letters redrive orders work --all --offset 3",
            "dead-letters redrive orders work --rate 5",
            "dead-letters purge orders work",
            "dead-letters purge orders work --offset 1 --all",
            "dead-letters resend orders work",
            "message cancel orders work",
            "message cancel orders work --code 5",
            "message cancel orders work --offset 1 --state ready",
            "message dead-letter orders --all",
            "message reschedule orders --all",
            "message reschedule orders --all --in 1h --at 2026-01-31T09:30:00Z",
            "peek orders --limit many",
            "task limit charge",
            "task limit charge --max-in-flight 0",
            "task limit charge --max-in-flight 1 --burst 5",
            "task pause charge --new",
            "task cancel charge --state dead",
            "task remove-jobs charge",
            "task remove-jobs charge --state ready",
            "task send charge --new",
            "task jobs charge --since 14",
            "job retry 7",
            "job cancel 7",
            "job show charge",
            "message reschedule abf94b00-0000-8001-8000-00000000002c",
            "dead-letters redrive abf94b00-0000-8001-8000-00000000002c --offset 1",
            "subscription seek abf94b00-0000-8001-8000-00000000002c",
            "task list --queue a/b/c",
            "schedule create report orders text",
            "schedule create report orders --every 1h --cron @daily",
            "schedule create report orders --every 1h --tz UTC",
            "schedule create report orders --every 1h --priority 10",
            "peek orders --last 3 --from 1",
            "status --interval 1s",
            "status --watch --interval 10ms",
            "completions no-such-shell",
            "apply",
            "apply -f f --force",
            "apply -f f --check --prune",
            "bench --size 7",
            "bench --duration 11m",
            "bench --topic-prefix a/b",
            "chaos --rounds 0",
            "chaos --rounds 2 --duration 1s",
            "chaos --duration 1h",
            "chaos --faults flood",
            "cluster remove",
            "backup prune --from file:///b --keep 0",
            "backup restore --from file:///b --at @1 --backup 1",
            "outbox retry",
            "outbox discard --id 1 --all",
            "outbox schema --table a.b.c",
            "outbox relay --poll-interval 0",
            "cluster dev --port 0",
            "cluster dev --port 65514",
        ] {
            assert!(parse(line).is_err(), "{line} must be refused");
        }
    }

    #[test]
    fn valid_command_lines_are_accepted() {
        for line in [
            "serve --config f --data d --listen 127.0.0.1:0 --http off",
            "topic create orders --retention 7d --max-bytes 10GiB --max-messages 5 --on-limit dead-letter",
            "topic update orders --max-bytes none --on-limit refuse_publish",
            "topic delete orders --force",
            "subscription create orders work --mode queue --max-attempts 3 --max-deliveries 9 --lease 10s --backoff-initial 1s --backoff-multiplier 1.5 --backoff-max 1m --jitter none --dead-letter dead --from earliest",
            "subscription create orders work --mode stream --backoff-list 1s,5s,1m --from 10",
            "subscription seek orders work 2026-01-31T09:30:00Z",
            "subscription pause orders work",
            "send orders a b --producer-id p --first-sequence 7 --delay 1s --ttl 1h --header a=b --header c=d=e --key k",
            "send orders -",
            "send orders --file -",
            "receive orders work --limit 3 --timeout 2s --nack --create --from latest",
            "receive orders work --exec cat --concurrency 4",
            "dead-letters redrive orders work --offset 1 --offset 2 --rate 10/s --wait",
            "dead-letters redrive orders work --reason max_attempts --to-topic",
            "dead-letters cancel 5",
            "dead-letters purge orders work --all",
            "peek orders --from 3 --limit 4",
            "token new ci",
            "token list",
            "token revoke ci",
            "status",
            "cluster init --data d1 --advertise 127.0.0.1:7400 --peer-advertise 127.0.0.1:7401",
            "serve --data d2 --listen 127.0.0.1:7410 --peer-listen 127.0.0.1:7411 --http 127.0.0.1:8081 --join t",
            "cluster recover --config f --accept-loss",
            "cluster transfer",
            "cluster remove 127.0.0.1:7410 --yes",
            "log verify d",
            "log dump d",
            "log salvage d --accept-loss",
        ] {
            let parsed = parse(line);
            assert!(parsed.is_ok(), "{line}: {}", parsed.unwrap_err());
        }
    }
}
