//! `millpond backup`: create, list, verify, prune and restore backups, and undo a purge.

mod undo_purge;

use std::cell::RefCell;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use futures_util::StreamExt;
use indicatif::ProgressBar;
use millpond_broker::internal::backup::{
    Backup, BackupError, Keep, Location, Moment, OLD_PREFIX_NOTE, Pruned, Repository, Source,
    Trust, Uploader, Verifier,
};
use millpond_broker::internal::{add_token_at_restore, restore, verify_backups, versioned_bucket};
use millpond_client::{Client, Error, internal};
use millpond_protocol::call::{BackupBytes, BackupPlan, BeginBackup, EndBackup, ReadBackup};
use millpond_protocol::{ErrorCode, Timestamp, WireError};
use parking_lot::Mutex;
use rustix::fs::{Access, access};
use serde_json::{Value, json};

use self::undo_purge::UndoPurgeArgs;
use crate::admin::confirm::{self, ConfirmArgs};
use crate::admin::period;
use crate::args::{Kinds, lost_messages};
use crate::commands::serve;
use crate::commands::stopping::until_stopped;
use crate::connect;
use crate::failure::Failure;
use crate::global::{GlobalArgs, unless_empty};
use crate::output::table::Table;
use crate::output::{self, Column, Format};
use crate::process::user::OwnerGuard;
use crate::values::{duration, size, text, timestamp};

/// The variable that holds the default location.
const LOCATION_VARIABLE: &str = "MILLPOND_BACKUP";
/// How often progress is reported where standard error is not a terminal.
const NOTE_INTERVAL: Duration = Duration::from_secs(10);
/// How long a finished backup waits for the broker to release its files, which it also does on its own.
const END_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Back up a running broker or cluster, uploading only what is new.
    ///
    /// The data passes through this command, so the directory and the AWS_* variables are those of this machine. After
    /// an interruption, run it again and it continues.
    Create {
        /// The location: file:///DIR or s3://BUCKET/PREFIX.
        #[arg(long, value_name = "URL", env = unless_empty(LOCATION_VARIABLE), hide_env_values = true)]
        to: String,
        /// Include the private keys of the broker's CA, of SQS key pairs and of push secrets, so that clients trust a restored broker.
        #[arg(long)]
        with_keys: bool,
        /// Leave the private keys out, even if the broker has `backup.with_keys` set.
        #[arg(long, visible_alias = "no-keys", conflicts_with = "with_keys")]
        without_keys: bool,
    },
    /// List backups, oldest first.
    List {
        #[command(flatten)]
        from: FromArgs,
        /// Show only this many of the newest.
        #[arg(long, limit())]
        limit: Option<usize>,
    },
    /// Check that the backups can be restored.
    ///
    /// It downloads every object, and runs the checks of a restore in a temporary directory.
    Verify(VerifyArgs),
    /// Delete old backups, and the data that no other backup needs.
    ///
    /// It first reads back what is new, and always keeps the newest backup that has passed that check.
    Prune(PruneArgs),
    /// Restore a backup into the new or empty directory that --data names.
    ///
    /// The result is a single broker's data directory with a new identity. Serve it, or found a cluster on it.
    Restore(RestoreArgs),
    /// Send the unfinished jobs that a purge removed back to their topic.
    ///
    /// It finds the purge in the backups, and returns the jobs with their due times and options. It is safe to repeat,
    /// and continues after an interruption. It also returns the jobs of a deleted topic, once that exists again.
    UndoPurge(UndoPurgeArgs),
}

#[derive(Debug, Args)]
pub struct FromArgs {
    /// The location of the backups: file:///DIR or s3://BUCKET/PREFIX.
    #[arg(long, value_name = "URL", env = unless_empty(LOCATION_VARIABLE), hide_env_values = true)]
    from: String,
}

#[derive(Debug, Args)]
pub struct VerifyArgs {
    #[command(flatten)]
    from: FromArgs,
    /// Verify only the backup with this number.
    #[arg(long, value_name = "NUMBER")]
    backup: Option<u64>,
    /// The directory for temporary files [default: $TMPDIR, or the first of /var/tmp, /tmp and --data that is writable].
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
    /// Only warn of messages that were corrupt on the broker's disk when they were backed up.
    #[arg(long)]
    accept_loss: bool,
    /// Check only the objects. This needs no temporary files, but does not show that a restore succeeds.
    #[arg(long, conflicts_with_all = ["scratch", "accept_loss"])]
    objects_only: bool,
}

#[derive(Debug, Args)]
pub struct PruneArgs {
    #[command(flatten)]
    from: FromArgs,
    /// The number of backups to keep, or how far back from the newest every moment must stay restorable, such as 7d.
    #[arg(long, value_name = "N|DURATION", value_parser = parse_keep)]
    keep: Keep,
    /// Give up the data that the broker has lost, so that this and later prunes may delete the backups that have it.
    #[arg(long)]
    accept_loss: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

#[derive(Debug, Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    from: FromArgs,
    /// Restore the state at this time, which may lie between two backups [default: the newest backup].
    #[arg(long, value_name = "TIME", value_parser = period::parse)]
    at: Option<Timestamp>,
    /// Restore the backup with this number.
    #[arg(long, value_name = "NUMBER", conflicts_with = "at")]
    backup: Option<u64>,
    /// The broker's TOML configuration file, for its data directory, memory budget and segment size.
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Also give full rights to the API token in this file, in case you have none of the backup's tokens.
    #[arg(long, value_name = "FILE")]
    admin_token_file: Option<PathBuf>,
    /// Restore even if some messages were corrupt on the broker's disk when they were backed up.
    #[arg(long)]
    accept_loss: bool,
}

/// The choice of whether a backup has the private keys.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Keys {
    With,
    Without,
    /// The broker's `backup.with_keys` decides.
    AsConfigured,
}

/// Runs a backup command. A stop signal cancels it, which leaves nothing that the next run cannot deal with.
pub async fn run(command: BackupCommand, global: &GlobalArgs) -> Result<(), Failure> {
    until_stopped(Box::pin(dispatch(command, global))).await
}

async fn dispatch(command: BackupCommand, global: &GlobalArgs) -> Result<(), Failure> {
    let format = global.output;
    match command {
        BackupCommand::Create { to, with_keys, without_keys } => {
            let keys = match (with_keys, without_keys) {
                (true, _) => Keys::With,
                (_, true) => Keys::Without,
                _ => Keys::AsConfigured,
            };
            Box::pin(create(&location("--to", &to)?, keys, global)).await
        }
        BackupCommand::List { from, limit } => list(&from.open()?, limit, format).await,
        BackupCommand::Verify(args) => Box::pin(verify(args, global)).await,
        BackupCommand::Prune(args) => Box::pin(prune(args, format)).await,
        BackupCommand::Restore(args) => Box::pin(run_restore(args, global)).await,
        BackupCommand::UndoPurge(args) => Box::pin(undo_purge::run(&args, global)).await,
    }
}

async fn create(location: &Location, keys: Keys, global: &GlobalArgs) -> Result<(), Failure> {
    let repository = Repository::create(location)?;
    let client = connect::connect(global).await?;
    let failure = RefCell::new(None);
    let remote = Remote { client: &client, keys, failure: &failure };
    let meter = Meter::new(global.output, "backing up", size::format);
    let uploader = Uploader::new(&repository, remote).with_keys(keys == Keys::With);
    let created = uploader.create(Trust::Listing, &|done, total| meter.set(done, total)).await;
    drop(meter);
    client.close().await?;
    let created = match (created, failure.take()) {
        (Err(BackupError::Source(_)), Some(error)) => return Err(error.into()),
        (created, _) => created?,
    };
    for warning in &created.warnings {
        output::warn(global.output, warning);
    }
    let backup = &created.backup;
    if created.follows_keys && !backup.has_keys() && keys == Keys::AsConfigured {
        let text = "this backup has no private keys, unlike the one before it; to include them, pass --with-keys with a token \
                    that has neither an expiry nor a publish rate";
        output::warn(global.output, text);
    }
    if global.output == Format::Json {
        let mut json = to_json(backup);
        json["uploaded_bytes"] = created.uploaded_bytes.into();
        return output::json(&json);
    }
    output::line(format!(
        "created backup {} {} private keys as of {}: {}, of which {} was uploaded",
        backup.number,
        if backup.has_keys() { "with" } else { "without" },
        timestamp::rfc3339(backup.time),
        size::format(backup.bytes()),
        size::format(created.uploaded_bytes)
    ))
}

async fn list(
    repository: &Repository,
    count: Option<usize>,
    format: Format,
) -> Result<(), Failure> {
    /// The rows that are printed together, so that their columns align.
    const ROWS_MAX: usize = 100;
    let numbers = repository.numbers().await?;
    let numbers = &numbers[numbers.len().saturating_sub(count.unwrap_or(usize::MAX))..];
    if numbers.is_empty() && format == Format::Human {
        return output::line("no backups");
    }
    warn_of_hold(repository, format).await;
    let columns = [
        Column::Right("BACKUP"),
        Column::Left("TIME"),
        Column::Right("SIZE"),
        Column::Left("KEYS"),
    ];
    let mut table = Table::new(&columns);
    let mut count = 0;
    let mut pages = pin!(
        repository
            .backups(numbers)
            .map(|backup| backup.map(|backup| (to_json(&backup), to_row(&backup))))
            .chunks(ROWS_MAX)
    );
    while let Some(page) = pages.next().await {
        let mut rows = Vec::new();
        for backup in page {
            match backup {
                Ok((json, _)) if format == Format::Json => output::json(&json)?,
                Ok((_, row)) => rows.push(row),
                // The other backups are most wanted when one is broken.
                Err(error) if error.is_corruption() => {
                    output::warn(format, error.to_string());
                    count += 1;
                }
                Err(error) => return Err(error.into()),
            }
        }
        // The exit code covers every backup, including those that are not printed.
        output::ignore_closed(output::rows(&mut table, rows))?;
    }
    problems(count)
}

async fn verify(args: VerifyArgs, global: &GlobalArgs) -> Result<(), Failure> {
    let format = global.output;
    let repository = args.from.open()?;
    let meter = Meter::new(format, "verifying", size::format);
    let progress = |done, total| meter.set(done, total);
    let verified = if args.objects_only {
        repository.verify(args.backup, &progress).await?
    } else {
        let scratch = args.scratch.unwrap_or_else(|| default_scratch(global.data.as_deref()));
        let lost = lost_messages(args.accept_loss);
        verify_backups(&repository, args.backup, &scratch, lost, &progress).await?
    };
    drop(meter);
    for warning in &verified.warnings {
        output::warn(format, warning);
    }
    if format == Format::Json {
        output::json(&json!({
            "backups": verified.backups,
            "objects": verified.objects,
            "bytes": verified.bytes,
            "restored": verified.restored,
            "problem_count": verified.problem_count,
            "problems": verified.problems,
        }))?;
    } else {
        output::fields(&[
            ("backups", verified.backups.to_string()),
            ("intact objects", format!("{} ({})", verified.objects, size::format(verified.bytes))),
            ("test restores", verified.restored.to_string()),
            ("problems", verified.problem_count.to_string()),
        ])?;
        verified.problems.iter().try_for_each(output::line)?;
    }
    problems(verified.problem_count)
}

async fn prune(args: PruneArgs, format: Format) -> Result<(), Failure> {
    let repository = args.from.open()?;
    let (old, kept) = repository.plan_prune(args.keep).await?;
    // The operator cannot have accepted a loss that is found while this command asks or prunes.
    let hold_warning = match repository.hold().await {
        Ok(Some(hold)) if !old.is_empty() && !args.accept_loss => {
            return Err(BackupError::Held(hold).into());
        }
        // Nothing else could end a hold that is corrupt.
        Err(error @ BackupError::Corrupt { .. }) if args.accept_loss => Some(error.to_string()),
        hold => hold?.map(|hold| hold.to_string()),
    };
    let accepts_loss = args.accept_loss && hold_warning.is_some();
    let counts = format!("{} of the {} backups", old.len(), old.len() + kept.len());
    let newest = kept.last().copied().unwrap_or_default();
    let is_versioned = repository.is_versioned(newest).await;
    if is_versioned {
        let notice = versioned_bucket();
        output::warn(format, format!("{}; {}", notice.problem, notice.remedy));
    }
    if let Some(warning) = hold_warning {
        output::warn(format, warning);
    }
    if args.confirm.is_dry_run() {
        let object = json!({"removed_backups": old.len(), "kept_backups": kept.len(), "versioned": is_versioned});
        return output::dry_run(format, &format!("delete {counts}"), object);
    }
    if !old.is_empty() && args.confirm.asks(format) {
        confirm::ask(&format!("Delete the oldest {counts}?")).await?;
    }
    let verified = if old.is_empty() { None } else { newest_verified(&repository, format).await? };
    let meter = Meter::new(format, "pruning; backups read", |count| count.to_string());
    let progress = |done, total| meter.set(done, total);
    let pruned = if accepts_loss {
        Box::pin(repository.prune_accepting_loss(&kept, verified, &progress)).await?
    } else {
        Box::pin(repository.prune(&kept, verified, &progress)).await?
    };
    drop(meter);
    if let Some(number) = pruned.spared {
        output::warn(format, format!("backup {number} was kept, because no later one is verified"));
    }
    print_pruned(pruned, is_versioned, format)
}

/// Returns the backup that a prune must keep, and warns if that is not the newest.
async fn newest_verified(repository: &Repository, format: Format) -> Result<Option<u64>, Failure> {
    let meter = Meter::new(format, "verifying", size::format);
    let progress = |done, total| meter.set(done, total);
    let mut verifier = Verifier::new(repository);
    let verified = Box::pin(verifier.newest_verified(&progress)).await?;
    drop(meter);
    if let Some(failure) = verifier.failure() {
        let text = format!(
            "backup {} cannot be restored ({}); run `millpond backup create`, which uploads what is missing, or starts afresh at most once an hour",
            failure.number, failure.problem
        );
        output::warn(format, text);
    }
    Ok(verified)
}

async fn warn_of_hold(repository: &Repository, format: Format) {
    if let Ok(Some(hold)) = repository.hold().await {
        output::warn(format, hold.to_string());
    }
}

fn print_pruned(pruned: Pruned, is_versioned: bool, format: Format) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(&json!({
            "removed_backups": pruned.removed_backups,
            "kept_backups": pruned.kept_backups,
            "removed_objects": pruned.removed_objects,
            "removed_bytes": pruned.removed_bytes,
            "versioned": is_versioned,
            "dry_run": false,
        }));
    }
    let done = if is_versioned { "marked as deleted" } else { "deleted" };
    output::line(format!(
        "{done} {} of the {} backups, and {} of data",
        pruned.removed_backups,
        pruned.removed_backups + pruned.kept_backups,
        size::format(pruned.removed_bytes)
    ))
}

async fn run_restore(args: RestoreArgs, global: &GlobalArgs) -> Result<(), Failure> {
    if global.data.is_none() && args.config.is_none() {
        return Err(Failure::Conflict(
            "name the directory to restore into with --data DIR".to_owned(),
        ));
    }
    let mut builder = serve::load(args.config.as_deref(), global)?;
    if let Some(file) = &args.admin_token_file {
        add_token_at_restore(&mut builder, file)?;
    }
    let data = builder.config().data.clone();
    let _owner = OwnerGuard::new(&data, global.output);
    let repository = args.from.open()?;
    period::announce(&[("at", args.at)], global.output);
    let moment = args.at.map(Moment::At).or(args.backup.map(Moment::Backup));
    let advised = |error: BackupError| error.with_older_backup("--backup NUMBER");
    let selected = repository.select(moment.unwrap_or(Moment::Newest)).await.map_err(advised)?;
    let lost = lost_messages(args.accept_loss);
    let meter = Meter::new(global.output, "restoring and verifying", size::format);
    let restored =
        restore(builder, &repository, &selected, lost, &|done, total| meter.set(done, total))
            .await
            .map_err(advised)?;
    drop(meter);
    for warning in &restored.warnings {
        output::warn(global.output, warning);
    }
    let base = &selected.base;
    let time = timestamp::rfc3339(selected.time);
    if global.output == Format::Json {
        return output::json(&json!({
            "backup": base.number,
            "time": time,
            "index": restored.index,
            "data": data.display().to_string(),
            "store_id": hex::encode(restored.store_id),
            "has_keys": base.has_keys(),
            "note": OLD_PREFIX_NOTE,
        }));
    }
    let keys = if base.has_keys() {
        ""
    } else {
        "\nThe backup has no private keys, so clients need the new tls/ca.pem, and new SQS key pairs."
    };
    let data = text::shell_word(&data);
    output::line(format!(
        "restored the state as of {time} from backup {}{keys}\n{OLD_PREFIX_NOTE}\nServe it, or found a cluster on it:\n  \
         millpond serve --data {data}\n  millpond cluster init --data {data}",
        base.number
    ))
}

/// A broker at the other end of a connection.
struct Remote<'a> {
    client: &'a Client,
    keys: Keys,
    /// The last error in the client's own terms, which decide the exit code.
    failure: &'a RefCell<Option<Error>>,
}

impl Remote<'_> {
    fn failed(&self, error: Error) -> WireError {
        let wire = WireError::new(error.code().unwrap_or(ErrorCode::Busy), error.to_string());
        self.failure.replace(Some(error));
        wire
    }
}

impl Source for Remote<'_> {
    async fn begin(&self, call: BeginBackup) -> Result<BackupPlan, WireError> {
        let plan = internal::call(self.client, &call).await;
        let mut plan = plan.map_err(|error| self.failed(error))?;
        if self.keys == Keys::Without {
            plan.keys.clear();
        }
        Ok(plan)
    }

    async fn read(&self, call: ReadBackup) -> Result<BackupBytes, WireError> {
        let read = internal::call(self.client, &call).await;
        read.map_err(|error| self.failed(error))
    }

    async fn end(&self, capture: u64) {
        let call = EndBackup { capture };
        let _ = tokio::time::timeout(END_TIMEOUT, internal::call(self.client, &call)).await;
    }
}

/// Shows progress: as a bar on a terminal, and otherwise as an occasional line, for the log of a scheduled job.
struct Meter {
    bar: ProgressBar,
    doing: &'static str,
    unit: fn(u64) -> String,
    /// When the last line was written, if lines are wanted.
    noted: Option<Mutex<Instant>>,
}

impl Meter {
    fn new(format: Format, doing: &'static str, unit: fn(u64) -> String) -> Self {
        let wants_lines = format == Format::Human && !io::stderr().is_terminal();
        Self {
            bar: output::progress::bar(format, 1, doing),
            doing,
            unit,
            noted: wants_lines.then(|| Mutex::new(Instant::now())),
        }
    }

    fn set(&self, done: u64, total: u64) {
        let message = format!("{}: {} of {}", self.doing, (self.unit)(done), (self.unit)(total));
        if let Some(mut noted) = self.noted.as_ref().map(Mutex::lock)
            && noted.elapsed() >= NOTE_INTERVAL
        {
            *noted = Instant::now();
            output::note(&message);
        }
        self.bar.set_length(total);
        self.bar.set_position(done);
        self.bar.set_message(message);
    }
}

impl FromArgs {
    fn open(&self) -> Result<Repository, Failure> {
        Ok(Repository::open(&location("--from", &self.from)?)?)
    }
}

/// Parses a location here and not in clap, whose error would repeat a secret that the URL may hold.
fn location(flag: &str, url: &str) -> Result<Location, Failure> {
    url.parse().map_err(|problem| Failure::Conflict(format!("{flag} {problem}")))
}

/// Returns the directory for large temporary files. `/tmp` is often in memory, and in a container with a read-only root
/// only the data directory is writable.
fn default_scratch(data: Option<&Path>) -> PathBuf {
    if let Some(path) = std::env::var_os("TMPDIR").filter(|path| !path.is_empty()) {
        return path.into();
    }
    let usual = ["/var/tmp", "/tmp"].map(Path::new);
    let mut choices = usual.into_iter().chain(data);
    let writable = choices.find(|path| access(*path, Access::WRITE_OK).is_ok());
    writable.unwrap_or(usual[0]).to_owned()
}

fn problems(count: usize) -> Result<(), Failure> {
    match count {
        0 => Ok(()),
        count => Err(Failure::CorruptBackups { count }),
    }
}

fn to_json(backup: &Backup) -> Value {
    json!({
        "number": backup.number,
        "time": timestamp::rfc3339(backup.time),
        "bytes": backup.bytes(),
        "index": backup.index,
        "store_id": backup.store_id,
        "has_keys": backup.has_keys(),
        "losses": backup.losses,
    })
}

fn to_row(backup: &Backup) -> Vec<String> {
    let keys = if backup.has_keys() { "yes" } else { "no" };
    // The time is exact, so that it can be passed to `restore --at`.
    let time = timestamp::rfc3339(backup.time);
    vec![backup.number.to_string(), time, size::format(backup.bytes()), keys.to_owned()]
}

fn parse_keep(text: &str) -> Result<Keep, String> {
    let keep = match text.trim().parse() {
        Ok(count) => (count > 0).then_some(Keep::Newest(count)),
        Err(_) => duration::parse(text).ok().filter(|period| !period.is_zero()).map(Keep::Period),
    };
    keep.ok_or_else(|| "expected a number of backups from 1, or a duration such as 7d".to_owned())
}
