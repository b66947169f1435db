//! Finds the installed servers, and runs the workloads on each in turn.

pub mod beanstalkd;
#[cfg(feature = "iggy")]
pub mod iggy;
pub mod millpond;
pub mod nats;
pub mod nats_atomic;
pub mod nats_batch;
pub mod postgres;
pub mod rabbitmq;
pub mod redis;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use tempfile::TempDir;

use crate::args::Args;
use crate::load::{Workload, within};
use crate::measure::Sample;
use crate::peer::{Durability, Peer};
use crate::report::Report;

/// Runs one round on every server that is selected and installed.
pub async fn run_all(args: &Args, round: u32, report: &mut Report) -> Result<()> {
    let both = [Durability::Strict, Durability::Default];
    let mut runs = Runs { args, round, report };
    if runs.has_millpond()? {
        runs.run::<millpond::Millpond>("millpond", &[Durability::Strict]).await;
    }
    if runs.has("redis", "redis-server", &["--version"]) {
        runs.run::<redis::Redis>("redis", &both).await;
    }
    nats::choose(&args.nats_server);
    if runs.has("nats", &args.nats_server.display().to_string(), &["--version"]) {
        runs.run::<nats::Nats>("nats", &both).await;
    }
    if runs.has_nats_batch() {
        runs.run::<nats_atomic::Atomic>("nats-batch", &[Durability::Strict]).await;
        runs.run::<nats_batch::Batched<nats::Nats>>("nats-batch", &[Durability::Default]).await;
    }
    if runs.has("beanstalkd", "beanstalkd", &["-v"]) {
        runs.run::<beanstalkd::Beanstalkd>("beanstalkd", &both).await;
    }
    let postgres = postgres::binary("postgres");
    if runs.has("postgres", &postgres.display().to_string(), &["--version"]) {
        runs.run::<postgres::Postgres>("postgres", &both).await;
    }
    if runs.has_rabbitmq() {
        for durability in both {
            runs.run_rabbitmq(durability).await;
        }
    }
    #[cfg(feature = "iggy")]
    if let Some(address) = &args.iggy {
        let how = format!("at {address}, in its own durability");
        runs.report.version("iggy", &how);
        iggy::choose(iggy::Server::Address(address.clone()));
        runs.run::<iggy::Iggy>("iggy", &[Durability::Default]).await;
    } else if runs.has("iggy", &args.iggy_server.display().to_string(), &["--version"]) {
        iggy::choose(iggy::Server::Program(args.iggy_server.clone()));
        runs.run::<iggy::Iggy>("iggy", &both).await;
    }
    Ok(())
}

/// One round of measurements.
pub struct Runs<'a> {
    pub args: &'a Args,
    pub round: u32,
    pub report: &'a mut Report,
}

impl Runs<'_> {
    /// Returns `true` if a server is selected and installed, and records its version in the report.
    pub fn has(&mut self, name: &'static str, program: &str, version: &[&str]) -> bool {
        self.version(name, || first_line(program, version)).is_some()
    }

    /// Returns `true` if Millpond is selected. Fails if it cannot run, because the other figures would have no reference.
    pub fn has_millpond(&mut self) -> Result<bool> {
        let program = self.args.millpond.display().to_string();
        millpond::choose(&self.args.millpond);
        let is_found = self.has("millpond", &program, &["--version"]);
        anyhow::ensure!(
            is_found || !self.args.is_wanted("millpond"),
            "cannot run {program}; name a release build of millpond with --millpond"
        );
        Ok(is_found)
    }

    pub fn has_nats_batch(&mut self) -> bool {
        let program = self.args.nats_server.display().to_string();
        let version = self.version("nats-batch", || first_line(&program, &["--version"]));
        version.is_some_and(|version| nats_batch::is_supported(&version))
    }

    pub fn has_rabbitmq(&mut self) -> bool {
        self.version("rabbitmq", rabbitmq::version).is_some()
    }

    /// Returns the version of a server that is selected and installed, and records it in the report.
    fn version(
        &mut self,
        name: &'static str,
        find: impl FnOnce() -> Option<String>,
    ) -> Option<String> {
        if !self.args.is_wanted(name) {
            return None;
        }
        let version = find();
        self.report.version(name, version.as_deref().unwrap_or("not installed"));
        version
    }

    async fn run<P: Peer>(&mut self, name: &'static str, durabilities: &[Durability]) {
        if !self.args.is_wanted(name) {
            return;
        }
        for &durability in durabilities {
            for workload in Workload::ALL {
                let sample = self.measure_once::<P>(durability, workload).await;
                tokio::time::sleep(DISK_PAUSE).await;
                self.record(name, durability, workload, sample);
            }
        }
    }

    async fn run_rabbitmq(&mut self, durability: Durability) {
        let samples = Box::pin(self.measure_rabbitmq(durability)).await;
        let samples = samples.unwrap_or_else(|error| {
            let failed = |workload| (workload, Err(anyhow!("{error:#}")));
            Workload::ALL.map(failed).into()
        });
        for (workload, sample) in samples {
            self.record("rabbitmq", durability, workload, sample);
        }
    }

    /// RabbitMQ starts slowly, so one server runs all workloads, each on a new queue.
    async fn measure_rabbitmq(
        &self,
        durability: Durability,
    ) -> Result<BTreeMap<Workload, Result<Option<Sample>>>> {
        let dir = temporary_dir(self.args)?;
        let starting = rabbitmq::RabbitMq::start(durability, dir.path());
        let peer = within("start", START_MAX, starting).await?;
        let mut workloads = Workload::ALL;
        let mut samples = BTreeMap::new();
        // The published memory is that of the steady load, which therefore gets the fresh server.
        workloads.sort_by_key(|&workload| workload != Workload::EndToEnd);
        for workload in workloads {
            samples.insert(workload, workload.measure(&peer, self.args.time()).await);
            within("replace its queue", START_MAX, peer.replace_queue()).await?;
            tokio::time::sleep(DISK_PAUSE).await;
        }
        within("stop", STOP_MAX, peer.stop()).await?;
        Ok(samples)
    }

    /// Prints a result as progress, and adds it to the report.
    pub fn record(
        &mut self,
        name: &'static str,
        durability: Durability,
        workload: Workload,
        sample: Result<Option<Sample>>,
    ) {
        let sample = sample.map_err(|error| format!("{error:#}"));
        eprintln!("{}", progress_line(self.round, name, durability, workload, &sample));
        self.report.add(name, durability, workload, sample);
    }

    /// Runs one workload on a fresh server in a temporary directory.
    async fn measure_once<P: Peer>(
        &self,
        durability: Durability,
        workload: Workload,
    ) -> Result<Option<Sample>> {
        let dir = temporary_dir(self.args)?;
        let peer = within("start", START_MAX, P::start(durability, dir.path())).await?;
        let sample = workload.measure(&peer, self.args.time()).await;
        let stopped = within("stop", STOP_MAX, peer.stop()).await;
        let sample = sample?;
        stopped?;
        Ok(sample)
    }
}

/// Returns the first line that a program prints, if it runs and succeeds.
fn first_line(program: &str, args: &[&str]) -> Option<String> {
    let output = Command::new(program).args(args).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let line = text.lines().next().unwrap_or_default().trim();
    output.status.success().then(|| line.to_owned())
}

/// Creates a directory for a server's data. Its path is absolute, because a server starts inside it.
pub fn temporary_dir(args: &Args) -> Result<TempDir> {
    tempfile::Builder::new()
        .prefix("millpond-peers-")
        .tempdir_in(std::path::absolute(&args.dir)?)
        .with_context(|| format!("cannot create a directory in {}", args.dir.display()))
}

fn progress_line(
    round: u32,
    name: &str,
    durability: Durability,
    workload: Workload,
    sample: &Result<Option<Sample>, String>,
) -> String {
    let head = format!("round {round}: {name} {durability:?} {}", workload.name());
    match sample {
        Ok(Some(sample)) => format!(
            "{head}: {:.0} /s, p50 {:.0} us, p99 {:.0} us",
            sample.per_second,
            sample.p50_us.unwrap_or(0.0),
            sample.p99_us.unwrap_or(0.0)
        ),
        Ok(None) => format!("{head}: not supported"),
        Err(error) => format!("{head} failed: {error}"),
    }
}

/// Lets a server that runs as another user write to `dir`.
fn make_world_writable(dir: &Path) -> Result<()> {
    use std::os::unix::fs::PermissionsExt;
    std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o777))?;
    Ok(())
}

/// A pause after a measurement's directory is removed. On a disk that discards freed blocks, syncs would wait behind
/// the discards.
pub const DISK_PAUSE: Duration = Duration::from_millis(500);
/// Time limit for starting a server and creating its queue.
const START_MAX: Duration = Duration::from_secs(60);
/// Time limit for stopping a server, gracefully or by force.
pub const STOP_MAX: Duration = Duration::from_secs(40);
