//! The entry point of a child process: runs a broker or a sink until stdin closes.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use millpond_broker::{Broker, Config};
use tokio::io::{AsyncReadExt, stdin};

use crate::args::Args;
use crate::baselines::quic;
use crate::harness::child::{LARGE_BUDGET_BYTES, ListenInfo, Role};

pub async fn serve(role: Role, args: &Args) -> Result<()> {
    let dir = args.dir.as_deref().context("--child requires --dir")?;
    match role {
        Role::Broker | Role::LargeBroker | Role::ApiBroker => broker(role, dir, args.mtu).await,
        Role::BackupOperation => Box::pin(crate::workloads::backup::run_operation(dir)).await,
        Role::QuinnSink | Role::ProgramSink => sink(role, dir, args.mtu).await,
    }
}

/// Runs a broker as `millpond serve` does, but on free ports and without health checks.
async fn broker(role: Role, dir: &Path, mtu: u16) -> Result<()> {
    let mut config = Config {
        data: dir.to_owned(),
        listen: ([127, 0, 0, 1], 0).into(),
        http: None,
        ..Config::default()
    };
    config.quic.max_mtu = mtu;
    if role == Role::LargeBroker {
        config.memory.budget_bytes = LARGE_BUDGET_BYTES;
    }
    let mut builder = Broker::builder(config);
    builder.api_mut().listen = (role == Role::ApiBroker).then(|| ([127, 0, 0, 1], 0).into());
    let broker = builder.start().await?;
    let ca = dir.join("bench-ca.pem");
    std::fs::write(&ca, broker.ca_pem()?)?;
    announce(&ListenInfo { address: broker.listen_addr(), ca, api: broker.api_addr() })?;
    tokio::select! {
        error = broker.failed() => return Err(error.into()),
        () = stdin_closed() => {}
    }
    tokio::time::timeout(STOP_MAX, broker.shutdown()).await??;
    Ok(())
}

async fn sink(role: Role, dir: &Path, mtu: u16) -> Result<()> {
    let (endpoint, pem) = quic::server(role, mtu)?;
    let ca = dir.join("sink-ca.pem");
    std::fs::write(&ca, pem)?;
    announce(&ListenInfo { address: endpoint.local_addr()?, ca, api: None })?;
    tokio::select! {
        () = quic::accept(&endpoint, dir) => {}
        () = stdin_closed() => {}
    }
    endpoint.close(0_u32.into(), b"");
    Ok(())
}

fn announce(listen: &ListenInfo) -> Result<()> {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{}", serde_json::to_string(listen)?)?;
    out.flush()?;
    Ok(())
}

/// Waits until the parent closes the pipe or exits. The parent never writes to it.
async fn stdin_closed() {
    let mut byte = [0; 1];
    while matches!(stdin().read(&mut byte).await, Ok(1..)) {}
}

const STOP_MAX: Duration = Duration::from_secs(15);
