//! A PostgreSQL table used as a queue with `SKIP LOCKED`, a common setup. "default" mode sets `synchronous_commit =
//! off`. "strict" mode syncs commits, as PostgreSQL does when unconfigured.
//!
//! A message is a row. One statement claims a batch of rows, an ack deletes a row, and a retry sets its due time.
//! Publishes, acks and retries that queue up share a statement, and so a commit. A consumer polls at a short interval
//! while it finds nothing. It also polls once its first retry is due, even if it still has claimed rows.

use std::collections::VecDeque;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use tokio::process::Command;
use tokio_postgres::{Client, NoTls, Statement};

use super::make_world_writable;
use crate::child::{Child, free_port};
use crate::gather::Gatherer;
use crate::peer::{Answer, Consumer, Durability, Peer, Producer};

pub struct Postgres {
    child: Child,
    port: u16,
}

impl Peer for Postgres {
    type Producer = Publisher;
    type Consumer = Receiver;

    async fn start(durability: Durability, dir: &Path) -> Result<Self> {
        make_world_writable(dir)?;
        let port = free_port()?;
        let data = dir.join("data");
        let mut command = command_as_postgres(&binary("initdb"));
        command.arg("-D").arg(&data).args(["-A", "trust", "-U", "postgres"]);
        let output = command.output().await?;
        anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let commit = match durability {
            Durability::Default => "synchronous_commit=off",
            Durability::Strict => "synchronous_commit=on",
        };
        let mut command = command_as_postgres(&binary("postgres"));
        command
            .arg("-D")
            .arg(&data)
            .args(["-p", &port.to_string(), "-c", commit])
            // A new table has no statistics, so a prepared statement would otherwise keep scanning all of it.
            .args(["-c", "enable_seqscan=off"])
            .args(["-c", "listen_addresses=127.0.0.1", "-c"])
            .arg(format!("unix_socket_directories={}", dir.display()));
        let child = Child::start(command, dir, port).await?;
        let server = Self { child, port };
        let client = server.connect().await?;
        client.batch_execute(SCHEMA).await?;
        Ok(server)
    }

    fn pids(&self) -> Vec<u32> {
        vec![self.child.pid]
    }

    async fn producer(&self) -> Result<Publisher> {
        let client = self.connect().await?;
        let insert = client.prepare(INSERT).await?;
        Ok(Publisher(Gatherer::start(move |payloads: Vec<Bytes>| {
            let client = Arc::clone(&client);
            let insert = insert.clone();
            async move {
                let bodies: Vec<&[u8]> = payloads.iter().map(Bytes::as_ref).collect();
                client.execute(&insert, &[&bodies]).await?;
                Ok(())
            }
        })))
    }

    async fn consumer(&self, prefetch: u32) -> Result<Receiver> {
        let claimer = self.connect().await?;
        Ok(Receiver {
            claim: claimer.prepare(CLAIM).await?,
            claimer,
            acks: gather_acks(self.connect().await?).await?,
            retries: gather_retries(self.connect().await?).await?,
            prefetch: i64::from(prefetch),
            claimed: VecDeque::new(),
            next_poll: None,
        })
    }

    async fn stop(self) -> Result<()> {
        self.child.stop().await
    }
}

impl Postgres {
    async fn connect(&self) -> Result<Arc<Client>> {
        let settings = format!("host=127.0.0.1 port={} user=postgres", self.port);
        let mut tries = 0;
        let (client, connection) = loop {
            match tokio_postgres::connect(&settings, NoTls).await {
                Ok(pair) => break pair,
                Err(error) if tries == TRIES_MAX => return Err(error.into()),
                Err(_) => tries += 1,
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        // The connection ends when the server does, and the next query reports that.
        tokio::spawn(async move { connection.await.ok() });
        Ok(Arc::new(client))
    }
}

/// Returns one of PostgreSQL's programs: the one on the `PATH`, or else that of the newest version that Debian installed.
pub fn binary(name: &str) -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let versions = std::fs::read_dir(VERSIONS).into_iter().flatten().flatten();
    let mut debian: Vec<_> = versions.map(|version| version.path().join("bin")).collect();
    debian.sort();
    let directories = std::env::split_paths(&path).chain(debian.into_iter().rev());
    let mut programs = directories.map(|directory| directory.join(name));
    let found = programs.find(|program| program.exists());
    found.unwrap_or_else(|| name.into())
}

/// Builds a command that switches to the `postgres` user if this process is root, because PostgreSQL refuses to run as
/// root.
fn command_as_postgres(program: &Path) -> Command {
    if std::fs::metadata("/proc/self").is_ok_and(|own| own.uid() != 0) {
        return Command::new(program);
    }
    let mut command = Command::new("setpriv");
    command.args(["--reuid=postgres", "--regid=postgres", "--clear-groups"]).arg(program);
    command
}

async fn gather_acks(client: Arc<Client>) -> Result<Gatherer<i64>> {
    let delete = client.prepare(DELETE).await?;
    Ok(Gatherer::start(move |ids: Vec<i64>| {
        let client = Arc::clone(&client);
        let delete = delete.clone();
        async move {
            client.execute(&delete, &[&ids]).await?;
            Ok(())
        }
    }))
}

async fn gather_retries(client: Arc<Client>) -> Result<Gatherer<(i64, f64)>> {
    let reschedule = client.prepare(RESCHEDULE).await?;
    Ok(Gatherer::start(move |retries: Vec<(i64, f64)>| {
        let client = Arc::clone(&client);
        let reschedule = reschedule.clone();
        let (ids, seconds): (Vec<_>, Vec<_>) = retries.into_iter().unzip();
        async move {
            client.execute(&reschedule, &[&ids, &seconds]).await?;
            Ok(())
        }
    }))
}

pub struct Publisher(Gatherer<Bytes>);

impl Producer for Publisher {
    async fn send(&mut self, payload: Bytes) -> Result<Answer> {
        self.0.push(payload).await
    }
}

pub struct Receiver {
    claimer: Arc<Client>,
    claim: Statement,
    acks: Gatherer<i64>,
    /// A row's ID, and its delay in seconds.
    retries: Gatherer<(i64, f64)>,
    prefetch: i64,
    claimed: VecDeque<Job>,
    /// When to poll for due retries. `None` until the first retry.
    next_poll: Option<Instant>,
}

pub struct Job {
    id: i64,
    body: Vec<u8>,
}

impl Receiver {
    /// Claims due rows up to the prefetch limit, and puts them at the front of the buffer.
    async fn fetch_due(&mut self) -> Result<()> {
        let capacity = self.prefetch - self.claimed.len() as i64;
        let rows = self.claimer.query(&self.claim, &[&capacity]).await?;
        for row in rows.iter().rev() {
            self.claimed.push_front(Job { id: row.get(0), body: row.get(1) });
        }
        self.next_poll = self.next_poll.map(|_| Instant::now() + POLL_INTERVAL);
        Ok(())
    }
}

impl Consumer for Receiver {
    type Delivery = Job;

    async fn next(&mut self) -> Result<Job> {
        loop {
            if self.claimed.is_empty() || self.next_poll.is_some_and(|at| at <= Instant::now()) {
                self.fetch_due().await?;
            }
            if let Some(row) = self.claimed.pop_front() {
                return Ok(row);
            }
            tokio::time::sleep(IDLE_POLL_INTERVAL).await;
        }
    }

    fn payload(delivery: &Job) -> &[u8] {
        &delivery.body
    }

    async fn ack(&mut self, delivery: Job) -> Result<Answer> {
        self.acks.push(delivery.id).await
    }

    async fn retry(&mut self, delivery: Job, wait: Duration) -> Result<Option<Answer>> {
        self.next_poll = self.next_poll.or(Some(Instant::now() + wait));
        let retry = (delivery.id, wait.as_secs_f64());
        self.retries.push(retry).await.map(Some)
    }
}

/// Contains one directory per installed version.
const VERSIONS: &str = "/usr/lib/postgresql";
const SCHEMA: &str = "
    CREATE TABLE peers (
        id bigserial PRIMARY KEY,
        body bytea NOT NULL,
        due timestamptz NOT NULL DEFAULT now()
    );
    CREATE INDEX peers_due ON peers (due, id);";
const INSERT: &str = "INSERT INTO peers (body) SELECT unnest($1::bytea[])";
const DELETE: &str = "DELETE FROM peers WHERE id = ANY($1)";
/// Claims rows for 30 s. `now()` is constant within a statement, so the index scan stops at the last due row.
const CLAIM: &str = "
    UPDATE peers SET due = clock_timestamp() + interval '30 s'
    WHERE id IN (
        SELECT id FROM peers WHERE due <= now()
        ORDER BY due, id LIMIT $1 FOR UPDATE SKIP LOCKED
    )
    RETURNING id, body";
const RESCHEDULE: &str = "
    UPDATE peers SET due = clock_timestamp() + seconds * interval '1 s'
    FROM unnest($1::bigint[], $2::float8[]) AS retry (id, seconds) WHERE peers.id = retry.id";
const TRIES_MAX: u32 = 500;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(1);
