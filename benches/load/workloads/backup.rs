//! Measures backups: the publish rate during one, the memory that they need, and the speed of restoring.
//!
//! Each backup and restore runs in a child process, as `millpond backup` would, with a directory as its store.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use millpond_broker::internal::backup::{Location, Moment, Repository, Source, Trust, Uploader};
use millpond_broker::internal::{LostMessages, restore};
use millpond_broker::{Broker, Config};
use millpond_client::{Client, Error, ErrorCode, internal};
use millpond_protocol::WireError;
use millpond_protocol::call::{BackupBytes, BackupPlan, BeginBackup, EndBackup, ReadBackup};
use serde::{Deserialize, Serialize};
use tokio::process::{Child, Command};

use crate::harness::broker::Bench;
use crate::harness::child::{ListenInfo, TUNABLES};
use crate::harness::driver::{self, Load};
use crate::harness::proc_stat::AnonPeak;
use crate::harness::sample::Sample;
use crate::harness::settings::WINDOW_DEEP;
use crate::workloads::publish::{self, Pipeline};

const MESSAGE_BYTES: usize = 1_024;
const OPERATION_FILE: &str = "backup-operation.json";

/// The work of a child process.
#[derive(Serialize, Deserialize)]
enum Operation {
    Create {
        broker: ListenInfo,
        to: PathBuf,
    },
    /// Writes first backups, one after the other, until it is killed.
    Repeat {
        broker: ListenInfo,
        under: PathBuf,
    },
    Restore {
        from: PathBuf,
        data: PathBuf,
    },
}

/// The costs of one backup of the whole store, and of restoring it.
struct Costs {
    create: Duration,
    create_mib: f64,
    broker_mib: f64,
    restore: Duration,
    restore_mib: f64,
    copy: Duration,
}

pub async fn backup_and_restore(bench: &Bench<'_>) -> Result<Sample> {
    let bytes = bench.settings.scale.backup_bytes;
    let messages = bytes / MESSAGE_BYTES as u64;
    let client = bench.connect("bench-publisher").await?;
    let mut pipeline = Pipeline::open(&client, 1, MESSAGE_BYTES, WINDOW_DEEP as usize).await?;
    pipeline.publish(messages / 4).await?;
    let quarter = costs(bench).await?;
    pipeline.publish(messages - messages / 4).await?;
    pipeline.close().await?;
    let whole = costs(bench).await?;

    // The rate without a backup is taken before and after, because the machine's speed drifts.
    let before = publish_to(bench, &client, "before").await?;
    let scratch = tempfile::tempdir_in(bench.settings.dir())?;
    let broker = bench.broker.listen.clone();
    let under = scratch.path().to_owned();
    let mut backups = spawn(scratch.path(), &Operation::Repeat { broker, under })?;
    let during = publish_to(bench, &client, "during").await?;
    ensure!(backups.try_wait()?.is_none(), "the backup failed during the measurement");
    backups.kill().await?;
    let after = publish_to(bench, &client, "after").await?;
    client.close().await?;

    let mb_per_second = |took: Duration| bytes as f64 / 1e6 / took.as_secs_f64();
    Ok(during
        .with("without_per_second", before.per_second().midpoint(after.per_second()))
        .with("create_mb_per_second", mb_per_second(whole.create))
        .with("restore_mb_per_second", mb_per_second(whole.restore))
        .with("restore_of_copy", whole.copy.div_duration_f64(whole.restore))
        .with("create_mib", whole.create_mib)
        .with("restore_mib", whole.restore_mib)
        .with("broker_mib", whole.broker_mib)
        .with("quarter_create_mib", quarter.create_mib)
        .with("quarter_restore_mib", quarter.restore_mib)
        .with("quarter_broker_mib", quarter.broker_mib))
}

/// The entry point of a child process: runs the operation that is described in `dir`.
pub async fn run_operation(dir: &Path) -> Result<()> {
    match serde_json::from_slice(&std::fs::read(dir.join(OPERATION_FILE))?)? {
        Operation::Create { broker, to } => create(&broker, to).await,
        Operation::Repeat { broker, under } => {
            for number in 0_u64.. {
                create(&broker, under.join(number.to_string())).await?;
            }
            Ok(())
        }
        Operation::Restore { from, data } => {
            let repository = Repository::open(&Location::Directory(from))?;
            let selected = repository.select(Moment::Newest).await?;
            let builder = Broker::builder(Config { data, ..Config::default() });
            Box::pin(restore(builder, &repository, &selected, LostMessages::Refuse, &|_, _| ()))
                .await?;
            Ok(())
        }
    }
}

async fn costs(bench: &Bench<'_>) -> Result<Costs> {
    let scratch = tempfile::tempdir_in(bench.settings.dir())?;
    let path = |name| scratch.path().join(name);
    bench.broker.wait_until_quiet().await?;
    let broker_peak = AnonPeak::watch(bench.broker.pid);
    let broker = bench.broker.listen.clone();
    let to = path("backups");
    let (create, create_mib) = run(scratch.path(), &Operation::Create { broker, to }).await?;
    let broker_mib = mib(broker_peak.finish());

    // Both read from the page cache, and both end with their files on the disk.
    let from = path("backups");
    let data = path("restored");
    let (restore, restore_mib) = run(scratch.path(), &Operation::Restore { from, data }).await?;
    let began = Instant::now();
    let mut copy = Command::new("sh");
    copy.args(["-c", "cp -r --reflink=never restored copy && sync --file-system copy"]);
    let status = copy.current_dir(scratch.path()).status().await?;
    ensure!(status.success(), "copying the restored files exited with {status}");
    Ok(Costs { create, create_mib, broker_mib, restore, restore_mib, copy: began.elapsed() })
}

async fn publish_to(bench: &Bench<'_>, client: &Client, topic: &str) -> Result<Sample> {
    let producers = publish::open_producers(client, topic, 1).await?;
    let pipeline =
        Pipeline::with_producers(producers, publish::message(MESSAGE_BYTES), WINDOW_DEEP as usize);
    driver::measure(bench.settings.timing, MESSAGE_BYTES, pipeline, bench.server()).await
}

/// Runs an operation to its end, and returns its duration and its peak memory in MiB.
async fn run(dir: &Path, operation: &Operation) -> Result<(Duration, f64)> {
    let began = Instant::now();
    let mut child = spawn(dir, operation)?;
    let peak = AnonPeak::watch(child.id().context("the child process exited immediately")?);
    let status = child.wait().await?;
    let took = began.elapsed();
    ensure!(status.success(), "the backup's process exited with {status}");
    Ok((took, mib(peak.finish())))
}

fn spawn(dir: &Path, operation: &Operation) -> Result<Child> {
    std::fs::write(dir.join(OPERATION_FILE), serde_json::to_vec(operation)?)?;
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["--child", "backup-operation", "--dir"]).arg(dir);
    Ok(command.env_remove(TUNABLES).kill_on_drop(true).spawn()?)
}

async fn create(broker: &ListenInfo, to: PathBuf) -> Result<()> {
    let repository = Repository::create(&Location::Directory(to))?;
    let builder = Client::builder().ca_file(&broker.ca);
    let client = builder.connect(&broker.address.to_string()).await?;
    let uploader = Uploader::new(&repository, Remote(client));
    Box::pin(uploader.create(Trust::Listing, &|_, _| ())).await?;
    Ok(())
}

struct Remote(Client);

impl Source for Remote {
    async fn begin(&self, call: BeginBackup) -> Result<BackupPlan, WireError> {
        internal::call(&self.0, &call).await.map_err(|error| to_wire(&error))
    }

    async fn read(&self, call: ReadBackup) -> Result<BackupBytes, WireError> {
        internal::call(&self.0, &call).await.map_err(|error| to_wire(&error))
    }

    async fn end(&self, capture: u64) {
        let _ = internal::call(&self.0, &EndBackup { capture }).await;
    }
}

fn to_wire(error: &Error) -> WireError {
    WireError::new(error.code().unwrap_or(ErrorCode::Busy), error.to_string())
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
