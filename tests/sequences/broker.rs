//! A broker with a manual clock in a process of its own, so that it can be killed.
//!
//! The process is this test program again, running only [`serve`]. Each line of its input is a number of seconds by which
//! to move the clock, and it responds once it is at rest. It shuts down gracefully at the end of its input.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use millpond_broker::EmbeddedBroker;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use crate::PATIENCE;

const SETTINGS_VARIABLE: &str = "MILLPOND_SEQUENCES_BROKER";
const AT_REST: &str = "at rest";
/// So little memory for the tables that seeks, purges, deletions, sorting and jobs take steps of four messages.
const TABLE_BYTES: u64 = 4 << 10;

#[derive(Serialize, Deserialize)]
pub struct Settings {
    pub directory: PathBuf,
    pub api: SocketAddr,
    pub push_origin: String,
    pub variant: Variant,
}

#[derive(Copy, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Variant {
    pub has_small_steps: bool,
}

pub struct Process {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Process {
    pub async fn start(settings: &Settings) -> Result<Self> {
        let mut child = Command::new(std::env::current_exe()?)
            .args(["broker::serve", "--exact", "--ignored", "--nocapture"])
            .env(SETTINGS_VARIABLE, serde_json::to_string(settings)?)
            .env("TMPDIR", &settings.directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let lines = BufReader::new(child.stdout.take().context("no output")?).lines();
        let mut process = Self { child, lines };
        process.advance(0).await?;
        Ok(process)
    }

    /// Moves the clock, and waits until the broker has nothing left to do.
    pub async fn advance(&mut self, seconds: u64) -> Result<()> {
        let input = self.child.stdin.as_mut().context("no input")?;
        input.write_all(format!("{seconds}\n").as_bytes()).await?;
        loop {
            match timeout(PATIENCE, self.lines.next_line()).await {
                Ok(Ok(Some(line))) if line.ends_with(AT_REST) => return Ok(()),
                Ok(Ok(Some(_))) => {}
                Ok(_) => bail!("the broker crashes"),
                Err(_) => bail!("the broker does not come to rest"),
            }
        }
    }

    pub async fn kill(&mut self) -> Result<()> {
        Ok(self.child.kill().await?)
    }

    pub async fn shut_down(&mut self) -> Result<()> {
        let status = timeout(PATIENCE, self.child.wait()).await??;
        ensure!(status.success(), "the broker fails to shut down: {status}");
        Ok(())
    }
}

#[tokio::test]
#[ignore = "the entry point of the broker's process, which the other tests start"]
async fn serve() -> Result<()> {
    let Ok(settings) = std::env::var(SETTINGS_VARIABLE) else {
        return Ok(());
    };
    let settings: Settings = serde_json::from_str(&settings)?;
    let started = EmbeddedBroker::start_with_builder(|mut builder| {
        let config = builder.config_mut();
        config.data = settings.directory.join("data");
        config.shutdown_grace_ms = 0;
        // Recovery then reads both a snapshot and a log, and a start has little to preallocate.
        config.log.segment_bytes = 1 << 20;
        config.log.snapshot_every_bytes = 1 << 20;
        config.disk.reserve_bytes = 1 << 20;
        config.disk.soft_bytes = config.disk.hard_bytes;
        builder.api_mut().listen = Some(settings.api);
        builder.push_mut().allow = vec![settings.push_origin];
        if settings.variant.has_small_steps {
            builder.table_bytes(TABLE_BYTES).manual_clock()
        } else {
            builder.manual_clock()
        }
    });
    let broker = Box::pin(started).await?;
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Some(seconds) = lines.next_line().await? {
        broker.advance(Duration::from_secs(seconds.parse()?)).await?;
        std::io::Write::write_all(&mut std::io::stdout(), format!("{AT_REST}\n").as_bytes())?;
    }
    Ok(broker.shutdown().await?)
}
