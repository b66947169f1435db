//! `millpond outbox`: the table in which applications send messages within their transactions, and its relay.

mod failed;
mod relay;
mod status;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use millpond_outbox::{Admin, Database, Remedy, Table};
use serde_json::json;

use crate::commands::stopping::until_stopped;
use crate::failure::Failure;
use crate::global::{GlobalArgs, unless_empty};
use crate::output::{self, Format};

#[derive(Debug, Subcommand)]
pub enum OutboxCommand {
    /// Print the SQL that creates the table.
    Schema(TableArgs),
    Relay(relay::RelayArgs),
    /// Show the backlog, the age of its oldest row, and the rows that could not be sent.
    Status(status::StatusArgs),
    /// Clear the errors of failed rows, so that the relay sends them.
    Retry(failed::FailedArgs),
    /// Delete failed rows.
    Discard(failed::FailedArgs),
}

#[derive(Debug, Args)]
pub struct TableArgs {
    /// The table, as TABLE or SCHEMA.TABLE, without quotes. Case matters.
    #[arg(long, value_name = "NAME", env = unless_empty("MILLPOND_OUTBOX_TABLE"), default_value = "millpond_outbox")]
    table: Table,
}

#[derive(Debug, Args)]
struct DatabaseArgs {
    /// The database, as a postgres:// URL or as name=value pairs. Other users can see a command line, so prefer the
    /// variable or a file.
    #[arg(long, value_name = "URL", env = unless_empty(URL_VARIABLE), hide_env_values = true)]
    database_url: Option<String>,
    /// A file that holds the database's URL. Overrides MILLPOND_DATABASE_URL, but not --database-url.
    #[arg(long, value_name = "FILE", env = unless_empty("MILLPOND_DATABASE_URL_FILE"))]
    database_url_file: Option<PathBuf>,
    #[command(flatten)]
    name: TableArgs,
}

pub async fn run(command: OutboxCommand, global: &GlobalArgs) -> Result<(), Failure> {
    let format = global.output;
    match command {
        OutboxCommand::Schema(TableArgs { table }) => match format {
            Format::Json => {
                output::json(&json!({"table": table.to_string(), "sql": table.schema()}))
            }
            Format::Human => output::line(table.schema()),
        },
        OutboxCommand::Relay(args) => Box::pin(relay::run(&args, global)).await,
        OutboxCommand::Status(args) => until_stopped(status::run(&args, format)).await,
        OutboxCommand::Retry(args) => {
            until_stopped(failed::run(Remedy::Retry, &args, format)).await
        }
        OutboxCommand::Discard(args) => {
            until_stopped(failed::run(Remedy::Discard, &args, format)).await
        }
    }
}

impl DatabaseArgs {
    const fn table(&self) -> &Table {
        &self.name.table
    }

    async fn connect(&self, format: Format) -> Result<Admin, Failure> {
        let admin = Admin::connect(&self.database()?, self.table().clone()).await?;
        if let Some(warning) = admin.warning() {
            output::warn(format, warning);
        }
        Ok(admin)
    }

    /// Parses the URL. The order of precedence is `--database-url`, the file, then the variable.
    fn database(&self) -> Result<Database, Failure> {
        let is_from_environment = self.database_url == std::env::var(URL_VARIABLE).ok();
        let given = self.database_url.as_ref();
        match (given, &self.database_url_file) {
            (Some(url), file) if file.is_none() || !is_from_environment => {
                Ok(Database::parse(url)?)
            }
            // The message would show the path.
            (_, Some(path)) if path.to_string_lossy().contains("://") => {
                let text = "--database-url-file takes the path of a file; give a URL in MILLPOND_DATABASE_URL";
                Err(Failure::Conflict(text.to_owned()))
            }
            (_, Some(path)) => Ok(Database::from_file(path)?),
            (_, None) => {
                let text = "no database is named; set MILLPOND_DATABASE_URL, or pass --database-url-file FILE";
                Err(Failure::Conflict(text.to_owned()))
            }
        }
    }
}

const URL_VARIABLE: &str = "MILLPOND_DATABASE_URL";
