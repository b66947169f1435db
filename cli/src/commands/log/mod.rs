//! `millpond log`: offline tools for the log of a stopped broker. They lock the directory, so that no broker can start
//! meanwhile.

mod cut;
mod dump;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use millpond_broker::internal::{CutAt, Position};
use millpond_wal::storage::{DirStorage, Mapping};
use millpond_wal::{Finding, FindingKind, IndexRange, Options, Severity, VerifyReport};
use serde_json::{Value, json};

use crate::args::{DryRunArgs, Kinds};
use crate::failure::Failure;
use crate::global::GlobalArgs;
use crate::output::{self, Format};
use crate::process::user::OwnerGuard;

#[derive(Debug, Subcommand)]
pub enum LogCommand {
    /// Read the whole log and check every checksum. Exits with 4 if anything is corrupt or unreadable.
    Verify(DirArgs),
    /// Print every record in the log.
    ///
    /// Scripts may rely on the `kind` of a record. Its `detail` is for people, and can differ between versions.
    Dump(DumpArgs),
    /// List the corrupt entries after the latest snapshot, or accept their loss so that the broker takes writes again.
    ///
    /// That loss cannot be accepted on a cluster member, which would then differ from the others.
    Salvage {
        #[command(flatten)]
        dir: DirArgs,
        /// Record the loss, so that the broker skips the corrupt entries at startup. Nothing is deleted.
        #[arg(long)]
        accept_loss: bool,
        /// Instead, give up this record, which crashes the broker, and all later ones. They are saved in the data directory.
        #[arg(long, value_name = "RECORD")]
        cut_at: Option<Position>,
        /// Instead, go back to the state before a start whose clock was far ahead. Later messages are saved in the data directory.
        #[arg(long, conflicts_with = "cut_at")]
        undo_clock_step: bool,
        #[command(flatten)]
        preview: DryRunArgs,
    },
}

#[derive(Debug, Args)]
pub struct DirArgs {
    /// The broker's data directory [default: the one that --data names].
    dir: Option<PathBuf>,
}

impl DirArgs {
    fn path<'a>(&'a self, global: &'a GlobalArgs) -> Result<&'a Path, Failure> {
        let given = self.dir.as_deref().or(global.data.as_deref());
        given.ok_or_else(|| {
            Failure::Conflict(
                "name the broker's data directory, as DIR or with --data DIR".to_owned(),
            )
        })
    }
}

#[derive(Debug, Args)]
pub struct DumpArgs {
    #[command(flatten)]
    dir: DirArgs,
    /// Start at this log index.
    #[arg(long, value_name = "INDEX", default_value_t = 0, hide_default_value = true)]
    from: u64,
    /// Print at most N entries [default: all].
    #[arg(long, limit())]
    limit: Option<u64>,
}

/// The kind of broker that a log belongs to. It decides the remedy for corruption.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Owner {
    SingleBroker,
    Member,
}

/// Runs a `log` subcommand.
pub fn run(command: &LogCommand, global: &GlobalArgs) -> Result<(), Failure> {
    let format = global.output;
    match command {
        LogCommand::Verify(dir) => verify(dir.path(global)?, format),
        LogCommand::Dump(args) => dump::run(args, &open(args.dir.path(global)?)?, format),
        LogCommand::Salvage { dir, accept_loss, cut_at, undo_clock_step, preview } => {
            let dir = dir.path(global)?;
            let accepts = *accept_loss && !preview.dry_run;
            let _owner = accepts.then(|| OwnerGuard::new(dir, format));
            let undo = undo_clock_step.then_some(CutAt::ClockStep);
            match cut_at.map(CutAt::Record).or(undo) {
                Some(at) if accepts => cut::accept(dir, at, format),
                Some(at) => cut::preview(dir, at, format),
                None if preview.dry_run => dry_run(dir, format),
                None if accepts => accept(dir, format),
                None => list_losses(dir, format),
            }
        }
    }
}

/// Opens the log, given either a data directory or the log directory inside it. Creates neither.
fn open(dir: &Path) -> Result<DirStorage, Failure> {
    let within = dir.join(millpond_broker::internal::LOG_FOLDER);
    let path = if within.is_dir() { &within } else { dir };
    std::fs::read_dir(path).map_err(|error| Failure::Read { path: path.to_owned(), error })?;
    Ok(DirStorage::open(path, Mapping::Off)?)
}

/// Verifies the log, and finds out whose it is.
fn inspect(dir: &Path) -> Result<(VerifyReport, Owner), Failure> {
    let storage = open(dir)?;
    let report = millpond_wal::verify(&storage)?;
    let owner =
        if millpond_wal::is_replica(&storage)? { Owner::Member } else { Owner::SingleBroker };
    Ok((report, owner))
}

fn verify(dir: &Path, format: Format) -> Result<(), Failure> {
    let (report, owner) = inspect(dir)?;
    match format {
        Format::Json => output::json(&to_json(&report, owner))?,
        Format::Human => print_report(&report, owner)?,
    }
    if millpond_wal::has_open_end(&open(dir)?)? {
        output::warn(
            format,
            "the log was not closed by a graceful shutdown, so its end cannot be checked: if the disk has replaced its \
             last entries with zeros, they look as if they had never been written",
        );
    }
    let damage = report.findings.iter().filter(|found| is_corruption(found));
    match damage.count() {
        0 => Ok(()),
        count => Err(Failure::Corrupt { count }),
    }
}

/// Returns false for a torn write. A power failure leaves those behind, and their data was never acknowledged.
const fn is_corruption(finding: &Finding) -> bool {
    !matches!(finding.what, FindingKind::Torn { .. } | FindingKind::TornRecord { .. })
}

fn to_json(report: &VerifyReport, owner: Owner) -> Value {
    json!({
        "store_id": hex::encode(report.store),
        "cluster_member": owner == Owner::Member,
        "recovery_epoch": report.epoch,
        "segments": report.segments,
        "entries": report.entries,
        "records": report.records,
        "first_index": report.range.map(|range| range.first.0),
        "last_index": report.range.map(|range| range.last.0),
        "snapshot_index": report.snapshot.map(|index| index.0),
        "good": report.findings.iter().all(|found| !is_corruption(found)),
        "findings": report.findings.iter().map(|found| finding_json(found, owner)).collect::<Value>(),
    })
}

fn finding_json(finding: &Finding, owner: Owner) -> Value {
    json!({
        "file": finding.file,
        "what": finding.what.to_string(),
        "first_byte": finding.bytes.as_ref().map(|bytes| bytes.start),
        "end_byte": finding.bytes.as_ref().map(|bytes| bytes.end),
        "harm": harm_name(finding.harm),
        "advice": advice(finding.harm, owner),
        "damage": is_corruption(finding),
    })
}

fn print_report(report: &VerifyReport, owner: Owner) -> Result<(), Failure> {
    let none = || "none".to_owned();
    output::fields(&[
        ("store", hex::encode(report.store)),
        ("epoch", report.epoch.to_string()),
        ("segments", report.segments.to_string()),
        ("entries", report.entries.to_string()),
        ("records", report.records.to_string()),
        ("range", report.range.map_or_else(none, |r| r.to_string())),
        ("snapshot", report.snapshot.map_or_else(none, |at| format!("at {at}"))),
    ])?;
    output::line("")?;
    if report.findings.is_empty() {
        return output::line("no problems found");
    }
    report.findings.iter().try_for_each(|found| {
        let harm = advice(found.harm, owner);
        output::line(format!("{}: {}: {harm}", found.file, describe(found)))
    })
}

fn describe(finding: &Finding) -> String {
    match &finding.bytes {
        Some(bytes) => format!("{} (bytes {} to {})", finding.what, bytes.start, bytes.end),
        None => finding.what.to_string(),
    }
}

/// Returns the value of the JSON key `harm`.
const fn harm_name(harm: Severity) -> &'static str {
    match harm {
        Severity::None => "none",
        Severity::Bodies => "bodies",
        Severity::State => "state",
        Severity::Start => "start",
    }
}

/// Describes the effect of a finding and what to do about it.
const fn advice(harm: Severity, owner: Owner) -> &'static str {
    match harm {
        Severity::None => "no data is lost: a redundant copy or the next startup repairs it",
        _ if matches!(owner, Owner::Member) => {
            "a running member that finds this fetches a copy from another member; if it cannot start, run `millpond \
             cluster remove`, empty this directory, and join again with a new invitation"
        }
        Severity::Bodies => "some messages are lost; the broker still serves all others",
        Severity::State => {
            "the broker will refuse writes: restore a backup, or accept the loss with `millpond log salvage`"
        }
        Severity::Start => {
            "the broker cannot start from this disk: restore a backup, or copy the directory to another disk, \
             filling unreadable blocks with zeros, and verify the copy"
        }
    }
}

/// Lists the findings that prevent writes or startup, without changing anything.
fn list_losses(dir: &Path, format: Format) -> Result<(), Failure> {
    let (report, owner) = inspect(dir)?;
    let mut losses = report.findings;
    losses.retain(|finding| finding.harm >= Severity::State);
    match format {
        Format::Json => output::json(&json!({
            "accepted": false,
            "losses": losses.iter().map(|loss| finding_json(loss, owner)).collect::<Value>(),
        }))?,
        Format::Human if losses.is_empty() => output::line("nothing to salvage")?,
        Format::Human => {
            for loss in &losses {
                output::line(format!("{}: {}", loss.file, describe(loss)))?;
            }
            // An unreadable block may become readable again, and a member must not differ from the others, so accepting
            // the loss is not offered in those cases.
            if owner == Owner::Member || losses.iter().any(|loss| loss.harm == Severity::Start) {
                output::line(advice(Severity::Start, owner))?;
            } else {
                output::line(format!(
                    "to continue without these entries, run: millpond log salvage {} --accept-loss",
                    dir.display()
                ))?;
            }
        }
    }
    match losses.len() {
        0 => Ok(()),
        count => Err(Failure::Corrupt { count }),
    }
}

/// Prints the losses that [`accept`] would record.
fn dry_run(dir: &Path, format: Format) -> Result<(), Failure> {
    let lost = millpond_wal::salvage_preview(&open(dir)?)?;
    let ranges: Vec<String> = lost.iter().map(ToString::to_string).collect();
    let action = if lost.is_empty() {
        "change nothing, because there is nothing to salvage".to_owned()
    } else {
        format!("accept the loss of entries {}", ranges.join(", "))
    };
    let losses: Value = lost.iter().map(range_json).collect();
    output::dry_run(format, &action, json!({"accepted": false, "losses": losses}))
}

fn accept(dir: &Path, format: Format) -> Result<(), Failure> {
    let lost = millpond_wal::salvage_accept_loss(&open(dir)?, &Options::default())?;
    match format {
        Format::Json => output::json(&json!({
            "accepted": true,
            "losses": lost.iter().map(range_json).collect::<Value>(),
        })),
        Format::Human if lost.is_empty() => output::line("nothing to salvage"),
        Format::Human => {
            for range in &lost {
                output::line(format!("accepted the loss of entries {range}"))?;
            }
            output::line(
                "the broker will skip these entries at startup: intact messages keep their offsets, lost ones are \
                 reported as corrupt, and settings and acks stored only in these entries are lost",
            )
        }
    }
}

fn range_json(range: &IndexRange) -> Value {
    json!({"first_index": range.first.0, "last_index": range.last.0})
}
